"""`up --recover` does not choose between histories, says how a person does, and continues unfinished files."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from tests.support import forked
from tests.support.command_line import last_line, place, threefold
from tests.support.ports import free_port
from tests.support.waiting import HANG_S
from threefold.settings.home import Home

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


@pytest.mark.slow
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


@pytest.mark.slow
def test_up_continues_the_files_of_a_recovery(place: Path) -> None:
    threefold("init", "crm", "--port", str(free_port(10)), cwd=place)
    home, uploads = Home.at(place / "crm"), place / "app/uploads"
    uploads.mkdir(parents=True)
    (uploads / "offer").write_text("signed")
    with home.config.open("a") as settings:
        settings.write(f'\n[[files]]\nname = "uploads"\npath = "{uploads}"\n')
    with _running("up", str(home.folder)):
        pass
    shutil.rmtree(home.primary)
    shutil.rmtree(uploads.parent)
    obstacles = uploads.parent, home.primary.with_name("primary.files")
    for each in obstacles:
        each.touch()
    assert "not all files" in last_line(threefold("up", str(home.folder), "--recover", "--json"))["error"]

    for each in obstacles:
        each.unlink()
    with _running("up", str(home.folder), "--recover"):
        assert (uploads / "offer").read_text() == "signed"
