"""docs/tutorial/first-evening.md: start a system, stop stores, destroy the database, recover it, go back in time."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import UP, Terminal, terminal
from tests.support.ports import free_port
from tests.support.processes import until
from threefold.assembly.local.home import Home


@pytest.mark.long
async def test_a_first_evening() -> None:
    async with terminal() as shell:
        (shell.home / ".venv").symlink_to(sys.prefix)
        guide = Guide(
            "docs/tutorial/first-evening.md",
            shell,
            {
                "make demo": "true",  # tests/system/acceptance runs it
                "threefold init evening": f"threefold init evening --port {free_port(10)}",
            },
        )
        await guide.to("threefold init")
        assert "Recovery passphrase:" in await guide.run()
        home = Home.at(shell.home / "evening")
        guide.words["5440"] = str(home.primary_port)
        up = await guide.start(UP)
        await guide.to("psql")
        assert "INSERT 0 1" in await guide.run()
        insert = f"psql -h 127.0.0.1 -p {home.primary_port} -U postgres -c \"INSERT INTO notes VALUES ('more')\""

        await guide.to("kill -9 $(cat evening/run/S3.pid)")
        killed = _pid(home, "S3")
        await guide.run()
        await up.says("S3 runs again")
        assert _pid(home, "S3") != killed
        await guide.run()  # S3 is paused
        assert (await shell.run(insert)).code == 0
        await _status(shell, "degraded")
        await guide.run()  # S2 as well
        waiting = await shell.start(f"echo now; {insert}", "now")
        await shell.run("threefold status")
        assert waiting.code is None  # one store is not sufficient
        await guide.run()  # both continue
        assert await waiting.ended() == 0

        await guide.to("kill -9 $(cat evening/run/primary.pid)")
        await guide.run()
        assert await up.ended() == 1
        await guide.to("threefold up evening --recover")
        assert (await shell.run("threefold up evening")).code == 3
        up = await guide.start(UP)
        assert re.search(r"saved(\n.*more){2}", await guide.run())

        deleted = await guide.run()
        assert "DELETE 3" in deleted
        (moment,) = re.findall(r"\d{4}-\d\d-\d\d \S+", deleted)
        guide.words["2026-11-22 10:15:00.123+00"] = moment
        await guide.to("psql")
        assert "(3 rows)" in await guide.run()
        await guide.rest()
        assert (await shell.run("threefold down")).code == 0
        assert await up.ended() == 0


def _pid(home: Home, name: str) -> int:
    return int(Path(home.pid_file(name)).read_text())


async def _status(shell: Terminal, word: str) -> None:
    """Until `threefold status` says it."""

    async def says() -> bool:
        return word in (await shell.run("threefold status")).output

    await until(says, f"{word!r} from `threefold status`")
