"""Tests of the command line as users and scripts see it: messages, exit codes and JSON, never a traceback."""

from __future__ import annotations

import json
import os
import pty
import shutil
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest
import typer
from typer.core import TyperGroup

from tests.support import forked
from tests.support.command_line import last_line, place, threefold
from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Polls, midday_zone
from threefold.cli.main import make_app, run
from threefold.host.init.create import create_home, ports_with
from threefold.kernel.crypto.wrapped_keys import Passphrase, unwrap
from threefold.settings.home import Home
from threefold.settings.master_keys import keyring_from

__all__ = ["place"]  # a fixture


def verbs(group: TyperGroup, *before: str) -> Iterator[tuple[str, ...]]:
    """Returns all commands, as the words to type."""
    for name, command in group.commands.items():
        if isinstance(command, TyperGroup):
            yield from verbs(command, *before, name)
        else:
            yield (*before, name)


def test_every_verb_has_help_with_an_example(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Runs in this process, because thirty processes would take half a minute."""
    everything = typer.main.get_command(make_app())
    assert isinstance(everything, TyperGroup)
    monkeypatch.setenv("COLUMNS", "120")
    found = list(verbs(everything))
    assert len(found) > 30
    for verb in found:
        monkeypatch.setattr(sys, "argv", ["threefold", *verb, "--help"])
        with pytest.raises(SystemExit) as end:
            run()
        assert end.value.code == 0, verb
        assert "Example" in capsys.readouterr().out, verb


@pytest.mark.parametrize(
    ("arguments", "code", "error", "hint"),
    [
        (["lst"], 2, "no such command 'lst'", "threefold --help"),
        (["status", "--jsn"], 2, "no such option: --jsn", "threefold status --help"),
        (["status"], 2, "threefold.toml not found", "threefold init"),
        (["recover", "--to", "yesterday"], 2, "not a recovery target", "latest"),
        (["service", "install"], 2, "either NAME or --all", "threefold service install crm"),
    ],
)
def test_user_errors_have_a_message_and_a_hint(
    tmp_path: Path, arguments: list[str], code: int, error: str, hint: str
) -> None:
    done = threefold(*arguments, cwd=tmp_path)
    assert done.returncode == code
    assert done.stdout == ""
    said, advised = done.stderr.replace("\n", " ").split("hint: ")
    assert said.startswith("error: ")
    assert error in said
    assert hint in advised
    machine = threefold(*arguments, "--json", cwd=tmp_path)
    assert (machine.returncode, machine.stderr) == (code, "")
    answer = last_line(machine)
    assert (answer["type"], answer["exit_code"]) == ("error", code)
    assert error in answer["error"]


def test_unexpected_error_has_a_message_and_a_traceback_only_on_request(tmp_path: Path) -> None:
    (tmp_path / "threefold.toml").mkdir()  # the settings do not expect this error
    assert "Traceback" not in threefold("status", cwd=tmp_path).stderr
    assert "Traceback" in threefold("--debug", "status", cwd=tmp_path).stderr


def test_init_creates_everything_or_nothing_and_shows_the_passphrase_once(tmp_path: Path) -> None:
    done = threefold("init", "crm", "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    passphrase = last_line(done)["passphrase"]
    home = Home.at(tmp_path / "crm")
    assert passphrase not in "".join(
        path.read_text() for path in home.folder.rglob("*") if path.suffix in {".toml", ".wrapped"}
    )
    unwrapped = unwrap((home.folder / "keys/master.wrapped").read_bytes(), Passphrase(passphrase))
    assert unwrapped.key_id == keyring_from(home.settings).key_id
    for secret in [*(home.folder / "secrets").iterdir(), *(home.folder / "keys").iterdir()]:
        assert stat.S_IMODE(secret.stat().st_mode) == 0o600, secret
    assert home.settings.warnings() == []

    before = sorted(tmp_path.rglob("*"))
    again = threefold("init", "crm", cwd=tmp_path)
    assert again.returncode == 3
    assert "is not empty" in again.stderr
    assert sorted(tmp_path.rglob("*")) == before


def test_init_accepts_a_passphrase_and_does_not_print_it(tmp_path: Path) -> None:
    (tmp_path / "phrase").write_text("correct horse battery\n")
    done = threefold("init", "crm", "--passphrase-file", "phrase", cwd=tmp_path)
    assert done.returncode == 0
    assert "correct horse" not in done.stdout + done.stderr
    unwrap((tmp_path / "crm/keys/master.wrapped").read_bytes(), Passphrase("correct horse battery"))
    short = threefold("init", "other", cwd=tmp_path, THREEFOLD_PASSPHRASE="short")
    assert short.returncode == 2
    assert not (tmp_path / "other").exists()


@pytest.mark.usefixtures("quick_passphrases")
def test_two_stores_with_one_location_are_refused(tmp_path: Path) -> None:
    create_home(tmp_path / "crm")
    config = tmp_path / "crm/threefold.toml"
    ports = [line.split(":")[-1].rstrip('"') for line in config.read_text().splitlines() if line.startswith("endpoint")]
    config.write_text(config.read_text().replace(ports[1], ports[0]))
    done = threefold("status", "--config", str(config))
    assert done.returncode == 2
    assert "S1 and S2 have the same location" in done.stderr


@pytest.mark.slow
def test_up_starts_and_stops_all_processes(place: Path) -> None:
    """Also opens the wrapped master key with the passphrase after the master key was erased.

    No other test may need the default ports: `init` does not reserve them, so two folders would get the same.
    """
    made = last_line(threefold("init", "crm", "--json", cwd=place))
    home = place / "crm"
    for empty in ("run", "log"):  # as after a copy that skips empty folders
        (home / empty).rmdir()
    up = forked.Popen(
        [sys.executable, "-m", "threefold", "up", str(home), "--json"],
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TZ": midday_zone()},
    )
    assert up.stdout is not None
    try:
        answer = next(found for line in up.stdout if (found := json.loads(line))["type"] in {"result", "error"})
        assert answer["type"] == "result", answer
        config = str(home / "threefold.toml")
        status = _status(Home.at(home))
        assert status["leader"]["state"] == "streaming"
        assert len(status["snapshots"]) == 1
        checked = threefold("check", "--config", config)
        assert (checked.returncode, "Files outside the database" in checked.stdout) == (0, True)

        second = threefold("up", str(home))
        assert second.returncode == 3
        assert "is already running" in second.stderr

        (home / "run").rename(place / "run")
        for _ in Polls("new pid files"):
            if len(list(home.glob("run/*.pid"))) >= 8:
                break

        _lose_stores(Home.at(home), "S3")
        _lose_stores(Home.at(home), "S1", "S2", "S3")

        (home / "keys/master.key").unlink()
        assert threefold("list", "--config", config).returncode == 2
        found = threefold("list", "--json", "--config", config, THREEFOLD_PASSPHRASE=made["passphrase"])
        assert found.returncode == 0, found.stdout
        assert last_line(found)["log"]["timeline"] == 1
        wrong = threefold("list", "--config", config, THREEFOLD_PASSPHRASE="not the passphrase")
        assert wrong.returncode == 2
        assert "does not open the master key" in wrong.stderr
        pids = [int(file.read_text()) for file in (home / "run").iterdir()]
        assert len(pids) == 8
        down = last_line(threefold("down", "--json", cwd=place))  # finds the only folder
        assert sorted(down["stopped"]) == ["S1", "S2", "S3", "alerts", "console", "crm", "primary", "protect"]
        assert last_line(threefold("down", str(home), "--json"))["stopped"] == []
    finally:
        up.send_signal(signal.SIGINT)
        rest, _ = up.communicate(timeout=60)
    assert up.returncode == 0
    lines = [json.loads(line) for line in rest.splitlines()]
    assert lines[-1]["type"] == "result"
    notes = [line["text"] for line in lines if line["type"] == "note"]
    assert len([text for text in notes if text.startswith("S3 ") and "was killed by SIGKILL" in text]) == 2
    assert len([text for text in notes if text.startswith("S3 runs again")]) == 2
    assert not any(psutil.pid_exists(pid) for pid in pids)
    assert list((home / "run").iterdir()) == []


def _lose_stores(home: Home, *names: str) -> None:
    """Kills storage servers at the same time. `up` must restart them, and a commit must succeed."""
    killed = {name: int(home.pid_file(name).read_text()) for name in names}
    for pid in killed.values():
        os.kill(pid, signal.SIGKILL)
    with psycopg.connect(home.superuser_conninfo(), autocommit=True) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS notes (text text)")  # returns when two stores have it
    for _ in Polls("restart of the stores"):
        if all(int(home.pid_file(name).read_text()) != pid for name, pid in killed.items()):
            break
    _until_all_vote(home)


def _until_all_vote(home: Home) -> None:
    for _ in Polls("three voting stores", output=lambda: str(_leader(home))):
        if [store["state"] for store in _leader(home)["stores"]] == ["voting"] * 3:
            return


@pytest.mark.slow
def test_up_ends_with_its_terminal_and_refuses_a_used_port(place: Path) -> None:
    home = Home.at(create_home(place / "crm", ports=ports_with(free_port(10))).folder)
    assert home.settings.crm is not None
    with socket.create_server(("127.0.0.1", int(home.settings.crm.listen.rpartition(":")[2]))):
        refused = threefold("up", str(home.folder))
    assert (refused.returncode, refused.stdout) == (3, "")
    assert (
        f"port {home.settings.crm.listen.rpartition(':')[2]}, where the CRM has to listen, is in use" in refused.stderr
    )
    assert list((home.folder / "run").iterdir()) == []

    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(sys.executable, [sys.executable, "-m", "threefold", "up", str(home.folder)])
    up = psutil.Process(pid)
    said = b""
    while b"starting PostgreSQL" not in said:
        said += os.read(terminal, 1000)
    started = up.children(recursive=True)
    assert len(started) >= 4  # three stores and the supervisor
    os.close(terminal)
    _, status = os.waitpid(pid, 0)
    assert not os.WIFSIGNALED(status)
    assert psutil.wait_procs(started, timeout=HANG_S)[1] == []
    assert list((home.folder / "run").iterdir()) == []


@pytest.mark.slow
def test_up_reports_a_killed_process_and_stops_the_others(place: Path) -> None:
    threefold("init", "crm", "--port", str(free_port(10)), cwd=place)
    home = Home.at(place / "crm")
    home.config.write_text(home.config.read_text().partition("[console]")[0])  # as an earlier release wrote it
    with _up(home) as (up, _):
        for victim in ("S2", "crm"):  # S2 is waiting for its restart when everything is stopped
            os.kill(int(home.pid_file(victim).read_text()), signal.SIGKILL)
        rest, _ = up.communicate(timeout=60)
        assert up.returncode == 1
        assert "crm ended with code -9" in json.loads(rest.splitlines()[-1])["error"]
        assert list((home.folder / "run").iterdir()) == []
        assert _processes_of(home.folder) == []


@pytest.mark.slow
def test_up_restores_a_lost_primary_and_a_lost_store_on_request(place: Path) -> None:
    threefold("init", "crm", "--port", str(free_port(10)), cwd=place)
    home = Home.at(place / "crm")
    with _up(home, "--stop-on-failure") as (up, answer):
        assert answer["type"] == "result", answer
        with psycopg.connect(home.superuser_conninfo(), autocommit=True) as connection:
            connection.execute("CREATE TABLE notes (text text)")
            connection.execute("INSERT INTO notes VALUES ('saved')")
        os.kill(int(home.pid_file("primary").read_text()), signal.SIGKILL)
        shutil.rmtree(home.primary, ignore_errors=True)
        up.communicate(timeout=60)
        assert up.returncode == 1
    shutil.rmtree(home.primary, ignore_errors=True)  # files that it wrote while it was killed
    shutil.rmtree(home.storage("S3"))
    missing = threefold("up", str(home.folder))
    assert missing.returncode == 2
    assert "--new-store S3" in missing.stderr
    with _up(home, "--new-store", "S3") as (up, answer):
        assert answer["type"] == "error"
        assert "holds nothing, and the stores hold the database" in answer["error"]
        assert "--recover" in answer["hint"]
        assert up.wait(60) == 3
    assert not home.primary.exists()
    assert not home.storage("S3").exists()
    with _up(home, "--recover", "--new-store", "S3") as (_, answer):
        assert answer["type"] == "result", answer
        with psycopg.connect(home.superuser_conninfo()) as connection:
            assert connection.execute("TABLE notes").fetchall() == [("saved",)]
            assert connection.execute("SHOW hot_standby").fetchone() == ("on",)
            assert connection.execute("SHOW restore_command").fetchone() == ("",)
            assert connection.execute("SHOW recovery_target_timeline").fetchone() == ("latest",)
        assert not home.pid_file("recover").exists()
        _until_all_vote(home)
        leader = _leader(home)
        # One epoch after the recovery, and another one when the new store became a member.
        assert (leader["state"], leader["epoch"], leader["timeline"]) == ("streaming", 3, 2)


def _status(home: Home) -> dict[str, Any]:
    """A status for which the stores have answered in time."""
    for _ in Polls("answer of the stores"):
        status = last_line(threefold("status", "--json", "--config", str(home.config)))
        if status["leader"] and not status["trouble"]:
            break
    return status


def _leader(home: Home) -> dict[str, Any]:
    return dict(_status(home)["leader"])


@contextmanager
def _up(home: Home, *options: str) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """Starts `threefold up`. Returns the process and its first output."""
    command = [sys.executable, "-m", "threefold", "up", str(home.folder), "--json", *options]
    up = forked.Popen(command, stdout=subprocess.PIPE, text=True)
    assert up.stdout is not None
    try:
        yield up, next(found for line in up.stdout if (found := json.loads(line))["type"] in {"result", "error"})
    finally:
        up.send_signal(signal.SIGINT)
        up.communicate(timeout=60)


@pytest.mark.slow
def test_demo_loses_nothing(place: Path) -> None:
    done = threefold("demo", "--json", "--seed", "7", "--dir", str(place / "demo"))
    outcome = last_line(done)
    check_invariant((outcome.get("latest") or {}).get("lost_changes", 0) == 0, done.stdout[-2000:])
    assert done.returncode == 0, done.stdout[-2000:]
    assert outcome["exact"]
    assert outcome["latest"]["acked"] > 100
    assert outcome["crm"]["queue"]  # an employee with a new device saw it in the recovered database
    assert outcome["contacts_back"] == outcome["contacts_deleted"] == 16_000
    assert _processes_of(place) == []


def _processes_of(folder: Path) -> list[psutil.Process]:
    """Returns the processes whose command line names the folder."""
    return [
        process
        for process in psutil.process_iter(["cmdline"])
        if str(folder) in " ".join(process.info["cmdline"] or [])
    ]
