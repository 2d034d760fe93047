"""A folder with its own database: `up --recover` does not choose between histories, and a copy can be detached."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from tests.support import forked
from tests.support.command_line import last_line, place, threefold
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Polls
from threefold.assembly.bootstrap.components import primary_of
from threefold.engine.production.server_marks import ServerMarks
from threefold.setup.home import Home

__all__ = ["place"]  # a fixture


@contextmanager
def _running(*arguments: str) -> Iterator[None]:
    up = forked.Popen([sys.executable, "-m", "threefold", *arguments, "--json"], stdout=subprocess.PIPE, text=True)
    try:
        answer = next(found for line in up.stdout if (found := json.loads(line))["type"] in {"result", "error"})
        assert answer["type"] == "result", answer
        yield
    finally:
        up.send_signal(signal.SIGINT)
        up.communicate(timeout=HANG_S)


@pytest.mark.extra
def test_up_recovers_the_chosen_history(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    threefold("init", "crm", "--port", str(free_port(10)), cwd=place)
    home, image = Home.at(place / "crm"), place / "image"

    def save(statement: str) -> None:
        with _running("up", str(home.folder)), psycopg.connect(home.superuser_conninfo()) as connection:
            connection.execute(statement)

    save("CREATE TABLE notes (text text)")
    subprocess.run(["cp", "-a", home.primary, image], check=True)
    save("INSERT INTO notes VALUES ('real')")
    shutil.rmtree(home.primary)
    image.rename(home.primary)
    save("INSERT INTO notes VALUES ('other')")
    shutil.rmtree(home.primary)

    error = last_line(threefold("up", str(home.folder), "--recover", "--json"))
    assert error["exit_code"] == 3, error
    assert "THREEFOLD_HISTORY=NUMBER" in error["hint"]
    monkeypatch.setenv("THREEFOLD_HISTORY", "1")
    with _running("up", str(home.folder), "--recover"), psycopg.connect(home.superuser_conninfo()) as connection:
        assert connection.execute("TABLE notes").fetchall() == [("real",)]


@pytest.mark.extra
def test_down_detaches_only_a_copy_and_its_database_then_saves_alone(place: Path) -> None:
    threefold("init", "crm", "--port", str(free_port(10)), cwd=place)
    home = Home.at(place / "crm")
    detach = ("down", str(home.folder), "--release", "--drop-slot", "--json")
    with _running("up", str(home.folder)), psycopg.connect(home.superuser_conninfo(), autocommit=True) as connection:
        assert last_line(threefold(*detach))["exit_code"] == 2
        mark = ServerMarks(primary_of(home.settings).slot).copy(1)
        connection.execute("SELECT pg_create_physical_replication_slot(%s)", (mark,))
    assert "--release --drop-slot" in last_line(threefold("up", str(home.folder), "--json"))["hint"]

    start = shlex.split(last_line(threefold(*detach))["start"])
    server = subprocess.Popen(start, user=home.primary.stat().st_uid, cwd="/", stderr=subprocess.DEVNULL)
    try:
        for _ in Polls("detached server"):
            with suppress(psycopg.OperationalError), psycopg.connect(home.superuser_conninfo()) as connection:
                assert connection.execute("SHOW synchronous_standby_names").fetchone() == ("",)
                assert connection.execute("SELECT slot_name FROM pg_replication_slots").fetchall() == [(mark,)]
                break
    finally:
        server.send_signal(signal.SIGINT)
        server.wait(HANG_S)
