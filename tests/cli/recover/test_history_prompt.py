"""`recover` asks between histories that nothing has decided, and the stores keep both until then."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support import forked
from tests.support.sites.diverged import FILES, diverged, stop_protection
from tests.support.sites.protect_process import Site, until
from threefold.recover.folder.marker import editing_marker

_KEEP_NOTHING = '[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n'


async def _file_of(here: Site, name: str, *options: str) -> str:
    await here.done("recover", "--into", here.home / name, "--isolated", *options)
    return (here.home / f"{name}.files/docs/offer").read_text()


async def _on_terminal(here: Site, into: Path, typed: bytes | None) -> tuple[int, str]:
    """Answer the question, or interrupt it if ``typed`` is None. Returns the exit code and the screen."""
    ours, theirs = os.openpty()
    os.set_blocking(ours, False)
    command = [sys.executable, "-m", "threefold", "recover", "--isolated", f"--into={into}", f"--config={here.config}"]
    process = forked.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=os.environ | here.environment())
    shown = bytearray()

    def screen() -> str:
        with suppress(BlockingIOError):
            shown.extend(os.read(ours, 2**16))
        return shown.decode(errors="replace")

    try:
        await until(lambda: "Type 1 or 2" in screen(), "the question", output=screen)
        if typed is None:
            process.send_signal(signal.SIGINT)
        else:
            os.write(ours, typed)
        await until(lambda: screen() and process.poll() is not None, "the command's end", output=screen)
        return process.returncode, screen()
    finally:
        process.kill()
        os.close(ours)
        os.close(theirs)


@pytest.mark.slow
async def test_a_person_chooses_between_histories_that_prune_has_kept() -> None:
    async with diverged() as (here, _):
        here.configure(more=FILES + _KEEP_NOTHING)
        for verb in ("snapshot", "prune", "prune"):
            await here.done(verb)
        error = await here.refused("recover", "--into", here.home / "asked")
        assert (error["exit_code"], list(here.home.glob("asked*"))) == (3, [])
        first, second = error["histories"]
        assert [(each["number"], each["commits"]) for each in (first, second)] == [(1, 2), (2, 1)]
        assert first["first"] < first["last"] <= second["last"]
        assert first["host"] == second["host"] == socket.gethostname()
        assert await _file_of(here, "second", "--history", "2") == "other"

        await stop_protection(here)
        here.destroy_primary()
        (here.home / "docs/offer").unlink()
        assert (await here.recover("--history", "1"))["history"] == 1
        assert await here.primary.sql("SELECT text FROM notes") == [("night",), ("morning",), ("noon",)]
        assert (here.home / "docs/offer").read_text() == "noon"

        protecting = await here.protect()  # its succession decides
        await protecting.wait_for_output("snapshot taken")
        assert await _file_of(here, "again") == "noon"


@pytest.mark.slow
async def test_the_question_targets_and_decisions() -> None:
    async with diverged() as (here, morning):
        into = here.home / "asked"
        assert (await _on_terminal(here, into, None))[0] == 130
        assert (await _on_terminal(here, into, b"\x04"))[0] == 3
        assert not into.exists()
        code, screen = await _on_terminal(here, into, b"\n7\n1\n")
        assert (code, screen.count("Type 1 or 2")) == (0, 3), screen
        with editing_marker(into) as marker:
            marker.finished = False  # as an interruption leaves it
        assert "not all files" in (await here.refused("recover", "--into", into, "--isolated"))["error"]
        shutil.rmtree(here.home / "asked.files")  # it was in the way, so only the files remain
        assert (await here.refused("recover", "--into", into, "--history", "2"))["exit_code"] == 3
        assert await _file_of(here, "asked") == "noon"

        assert await _file_of(here, "time", "--to", morning) == "morning"
        assert await _file_of(here, "point", "--history", "1", "--to", "name:mark") == "morning"
        assert await _file_of(here, "single", "--history", "1", "--from", "S2") == "noon"
        for options in (("2", "--to", morning), ("3",), ("1", "--snapshot", "x")):
            assert (await here.refused("recover", "--into", here.home / "no", "--history", *options))["exit_code"] == 2

        await here.done("eject", "--store", "S1", "--to", here.home / "out")
        assert (here.home / "out/files/docs/offer").read_text() == "other"
        assert (here.home / "out/earlier/0/files/docs/offer").read_text() == "noon"

        status = await here.status_when(lambda status: status["losses"])
        await here.done("status", "--accept-loss", str(status["losses"][0]["id"]))
        assert await _file_of(here, "decided") == "other"
        assert (await here.refused("recover", "--into", here.home / "no", "--history", "1"))["exit_code"] == 2
