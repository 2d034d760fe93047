"""docs/howto/try-it-out.md: start a system, stop stores, destroy and recover it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import UP, Terminal, terminal
from tests.support.ports import free_port
from tests.support.processes import until
from threefold.settings.home import Home

PAGE = "docs/howto/try-it-out.md"


@pytest.mark.slow
async def test_the_demo_prints_what_the_page_shows() -> None:
    async with terminal() as shell:
        await Guide(f"{PAGE}#1-watch-the-demo", shell, {"make demo": "threefold demo"}).run(within=900)


@pytest.mark.slow
async def test_the_trial_system_survives_each_failure() -> None:
    """The guide compares each command's output with the page."""
    async with terminal() as shell:
        (shell.home / ".venv").symlink_to(sys.prefix)
        guide = Guide(PAGE, shell, {"init evening": f"init evening --port {free_port(10)}", '" &': '"'})
        guide.skip_to(". .venv")  # the test above
        await guide.to("threefold up")
        home = Home.at(shell.home / "evening")
        guide.words["5440"] = str(home.primary_port)
        up = await guide.start(UP)
        await guide.to("threefold status")
        await guide.repeat()

        killed = _pid(home, "S3")
        await guide.run()
        await up.says("S3 runs again")
        assert _pid(home, "S3") != killed
        await guide.to("threefold status")
        await guide.repeat()  # S3 is paused
        await guide.run()  # S2 as well
        waiting = await guide.start("")
        await until(lambda: _commit_waits(shell), "a commit that waits")
        await shell.run("threefold status")
        assert waiting.code is None  # one store is not sufficient
        await guide.run()  # both continue
        assert await waiting.ended() == 0
        assert "INSERT 0 1" in waiting.output

        await guide.run()  # kills PostgreSQL
        await up.says("PostgreSQL ended")
        await guide.to("threefold down")
        await guide.run()
        assert await up.ended() == 1
        await guide.run(code=3)
        up = await guide.start(UP)
        await guide.run()  # every row is there

        deleted = await guide.run()
        assert "DELETE 3" in deleted
        guide.words["2026-12-26 16:09:25.277023+00"] = deleted.splitlines()[0]
        await guide.rest()
        assert await up.ended() == 0


def _pid(home: Home, name: str) -> int:
    return int(Path(home.pid_file(name)).read_text())


async def _commit_waits(shell: Terminal) -> bool:
    waits = "SELECT wait_event FROM pg_stat_activity WHERE application_name = 'psql'"
    return "SyncRep" in (await shell.run(f'psql -c "{waits}"')).output
