"""Under `threefold up`, the console and the plan outlive the database, and `up` continues with its successor."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.support import forked
from tests.support.command_line import last_line, place, threefold
from tests.support.console import request
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Polls
from threefold.host.init.create import create_home, ports_with
from threefold.settings.home import Home

__all__ = ["place"]  # a fixture


class _Running:
    """A command with --json, whose output is in a file."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process = process
        self.output = output
        self._seen = 0

    def says(self, text: str) -> dict[str, Any]:
        """The next line that contains the text."""
        for _ in Polls(text, output=self.output.read_text):
            ended = self.process.poll() is not None
            lines = self.output.read_text().split("\n")[:-1]
            for number in range(self._seen, len(lines)):
                if text in lines[number]:
                    self._seen = number + 1
                    return dict(json.loads(lines[number]))
            assert not ended, "\n".join(lines[-20:])
        raise AssertionError

    def result(self) -> dict[str, Any]:
        return self.says('{"type": "result"')

    def interrupt(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(HANG_S)


@contextmanager
def _run(place: Path, *arguments: str, **environment: str) -> Iterator[_Running]:
    output = place / "output"
    with output.open("w") as file:
        command = [sys.executable, "-m", "threefold", *arguments, "--json"]
        running = _Running(forked.Popen(command, stdout=file, env=os.environ | environment), output)
    try:
        yield running
    finally:
        running.interrupt()


def _kill(home: Home, name: str) -> None:
    os.kill(int(home.pid_file(name).read_text()), signal.SIGKILL)


def _page(link: str) -> str:
    for _ in Polls(f"page at {link}"):
        with suppress(OSError):
            if (answer := asyncio.run(request(link))).status == 200:
                return answer.text
    raise AssertionError


def _sql(home: Home, port: int, statement: str) -> list[Any]:
    with psycopg.connect(make_conninfo(home.superuser_conninfo(), port=port), autocommit=True) as connection:
        done = connection.execute(statement.encode())
        return [row[0] for row in done] if done.description else []


def _processes_of(folder: Path) -> list[list[str]]:
    commands = (each.info["cmdline"] or [] for each in psutil.process_iter(["cmdline"]))
    return [each for each in commands if str(folder) in " ".join(each)]


@pytest.mark.slow
def test_the_console_and_the_plan_outlive_the_database(place: Path) -> None:
    created = create_home(place / "crm", ports=ports_with(free_port(10)))
    home, ports = Home.at(created.folder), created.ports
    config = f"--config={home.config}"
    with socket.create_server(("127.0.0.1", ports.console)), _run(place, "up", str(home.folder)) as up:
        up.says("the console uses another port")
        link = up.result()["console"]["operator_link"]
        plan = last_line(threefold("plan", "link", config, "--json"))["url"]
        _sql(home, ports.primary, "CREATE TABLE notes AS SELECT 'saved'")
        for name in ("console", "crm", "protect"):
            _kill(home, name)
        _sql(home, ports.primary, "INSERT INTO notes VALUES ('waited')")

        _kill(home, "primary")
        assert "--recover" in up.says("PostgreSQL ended")["text"]
        assert "crm" in _page(f"{link}/s/crm")
        assert _page(plan)
        assert threefold("failover", "--here", "--yes", config).returncode == 0
        up.says("PostgreSQL runs again, at site recovery")
        assert _sql(home, ports.recovery, "TABLE notes") == ["saved", "waited"]

        _kill(home, "primary")
        up.says("PostgreSQL ended")
        assert "console" in last_line(threefold("down", str(home.folder), "--json"))["stopped"]
        assert up.process.wait(HANG_S) == 1
        assert "PostgreSQL ended" in up.says('{"type": "error"')["error"]
        assert up.output.read_text().count(link.rpartition("/")[2]) == 1  # only the result has the secret
    for _ in Polls("end of all processes", output=lambda: str(_processes_of(home.folder))):
        if not _processes_of(home.folder):
            break


@pytest.mark.slow
def test_up_continues_after_a_recovery_and_starts_the_active_site(place: Path) -> None:
    created = create_home(place / "crm", ports=ports_with(free_port(10)))
    home, ports = Home.at(created.folder), created.ports
    config = f"--config={home.config}"
    with _run(place, "up", str(home.folder), THREEFOLD_IMAGE="1") as up:
        assert up.result()["console"] == {
            "url": f"http://127.0.0.1:{ports.console}",
            "operator_link": None,  # a container's output is a log
            "viewer_link": None,
        }
        _sql(home, ports.primary, "CREATE TABLE notes AS SELECT 'saved'")
        _kill(home, "primary")
        up.says("PostgreSQL ended")
        shutil.rmtree(home.primary.rename(place / "lost"), ignore_errors=True)
        target = [f"--into={home.primary}", "--start", f"--port={ports.primary}", "--production"]
        assert threefold("recover", config, *target).returncode == 0
        up.says("the CRM is stopped")
        up.says("PostgreSQL runs again, at site this-machine")
        assert _sql(home, ports.primary, "SHOW synchronous_standby_names") == ["ANY 1 (threefold)"]

        assert threefold("failover", "--here", "--yes", config).returncode == 0  # the old primary still runs
        up.says("PostgreSQL runs again, at site recovery")
        assert up.interrupt() == 0
    assert _processes_of(home.folder) == []
    with _run(place, "up", str(home.folder)) as up:
        assert up.result()["primary"]["port"] == ports.recovery
        assert _sql(home, ports.recovery, "INSERT INTO notes VALUES ('new') RETURNING *") == ["new"]


@pytest.mark.slow
def test_the_demo_keeps_running_for_the_console_and_leaves_nothing(place: Path) -> None:
    with _run(place, "demo", "--keep-running") as demo:
        assert demo.result()["exact"]
        facts = demo.result()
        folder = Path(facts["primary"]["password_file"]).parents[1]
        config, page = f"--config={folder}/threefold.toml", f"{facts['console']['operator_link']}/s/crm"
        for _ in Polls("protected state", output=lambda: threefold("status", config).stdout):
            if ": protected:" in threefold("status", config).stdout:
                break
        for _ in Polls("mass change", output=lambda: _page(page)):
            if "crm.accounts" in _page(page):
                break
        assert demo.interrupt() == 0
    assert not folder.exists()
    assert _processes_of(folder) == []
