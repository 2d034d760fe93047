"""A server that fails leaves its error for `threefold status`, until it starts or is stopped."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, cluster
from tests.support.processes import VERB, Process
from tests.support.sites.guarded import guarded
from tests.support.sites.lost_site import machine
from tests.support.sites.settings_text import GOOD, store_sections
from tests.support.waiting import until
from threefold.host.up.supervised_child import running_pid
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.protect.guard.guard_wiring import start_marks
from threefold.protect.reports.start_marks import StartMarks
from threefold.settings.home_folder import HomeFolder
from threefold.settings.sections.sections import load


def _fail(marks: StartMarks, error: Exception) -> None:
    with pytest.raises(type(error)), marks.keeping_failure("threefold"):
        raise error


def _messages(marks: StartMarks) -> list[str]:
    return [each.message for each in marks.failures(SystemClock())]


def test_an_unexpected_error_is_kept_without_its_text(tmp_path: Path) -> None:
    marks = StartMarks(tmp_path, "crm", tmp_path / "guard")
    _fail(marks, ValueError("password=secret"))
    assert _messages(marks) == ["unexpected error: ValueError"]
    assert _messages(StartMarks(tmp_path, "other", tmp_path / "guard")) == []
    with marks.keeping_failure("threefold"):
        pass
    assert _messages(marks) == []


def test_a_service_keeps_its_error_in_its_runtime_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runtime = tmp_path / "run" / "threefold-protect@crm"
    runtime.mkdir(parents=True)
    marks = StartMarks(tmp_path, "crm", tmp_path / "read-only" / "guard")
    with monkeypatch.context() as in_service:
        in_service.setenv("RUNTIME_DIRECTORY", str(runtime))
        _fail(marks, BadInput("invalid key"))
    monkeypatch.setattr("threefold.protect.reports.start_marks._RUN", runtime.parent)
    assert _messages(marks) == ["invalid key"]


@pytest.mark.slow
async def test_the_status_begins_with_the_errors_of_the_servers_that_do_not_start() -> None:
    async with guarded(max_wait="forever") as system:
        here = system.here
        for process in (system.agent, system.protect):
            process.signal(signal.SIGTERM)
            await process.ended(120)
        key = here.home / "master.key"
        key.rename(here.home / "away")
        errors = [await here.refused("protect"), await here.refused("files", "run")]
        (here.home / "away").rename(key)

        status = await here.status_when(lambda status: "failed" in status["reasons"][0]["text"])
        first, *others = status["reasons"]
        assert (first["text"], first["hint"]) == (
            f"the protection service failed: {errors[0]['error']}",
            errors[0]["hint"],
        )
        (agent,) = (each for each in others if f"threefold_files failed: {errors[1]['error']}" in each["text"])
        assert agent["hint"] == errors[1]["hint"]
        assert not any("stopped" in each["text"] for each in status["reasons"])
        assert status["nobody_can_save"]

        system.protect = await here.protect("--wait")
        system.start_agent()
        await here.status_when(lambda status: status["protection"] == "protected")
        system.protect.signal(signal.SIGTERM)
        await system.protect.ended(120)
        await here.status_when(lambda status: any("was stopped" in each["text"] for each in status["reasons"]))


@pytest.mark.slow
async def test_after_ctrl_c_before_a_restart_the_status_says_how_to_start_again(tmp_path: Path) -> None:
    async with machine(tmp_path) as here, cluster(18, settings={"fsync": "on"}) as primary:
        home = HomeFolder(await here.init(primary))
        marks = start_marks(load(home.config))
        key = home.folder / "keys" / "master.key"
        admin = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
        async with here.up(home.folder, "--admin", admin) as up:
            key.rename(tmp_path / "away")
            os.kill(running_pid(home.pid_file("protect")), signal.SIGKILL)
            await until(lambda: _messages(marks), "a failed start")
            up.signal(signal.SIGINT)
            await up.ended()
        (tmp_path / "away").rename(key)
        status = here.start("status", "--config", home.config)
        await status.ended()
        assert "master.key" not in status.output
        assert "hint: threefold up" in status.output


@pytest.mark.slow
async def test_ctrl_c_removes_the_error_of_one_of_several_systems(tmp_path: Path) -> None:
    port = free_port()
    text = GOOD.format(system="", stores=store_sections()).replace("db.example", f"127.0.0.1 port={port}")
    text = text.replace("provider =", f'endpoint = "http://127.0.0.1:{port}"\nprovider =')
    (tmp_path / "crm.toml").write_text(text)  # its key file is missing
    marks = start_marks(load(tmp_path / "crm.toml"))
    environment = {"THREEFOLD_SYSTEMS_DIR": str(tmp_path), "THREEFOLD_METRICS_LISTEN": "off"}
    protect = Process(["-c", VERB, "protect", "--all"], tmp_path / "log", environment)
    try:
        await until(lambda: _messages(marks), "a failed start", output=lambda: protect.output)
        protect.signal(signal.SIGINT)
        assert await protect.ended() == 0
    finally:
        protect.kill()
    assert _messages(marks) == []
