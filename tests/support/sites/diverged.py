"""A site whose machine was rolled back, so that the stores have two undecided histories with different files."""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime

from tests.support.sites.protect_process import Site, site
from tests.support.waiting import until

FILES = '[[files]]\nname = "docs"\npath = "docs"\n'
_WAITS = {"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)", "autovacuum": "off"}


async def save(here: Site, text: str) -> None:
    """Overwrite the one file, and commit a row with the same text."""
    (here.home / "docs/offer").write_text(text)
    await here.primary.sql("INSERT INTO notes VALUES (%s)", (text,))


async def stop_protection(here: Site) -> None:
    """End every process of Threefold but the stores."""
    for process in here.processes:
        process.signal(signal.SIGTERM)
    for process in here.processes:
        await process.ended()


@asynccontextmanager
async def diverged() -> AsyncIterator[tuple[Site, str]]:
    """Yield the site, and a time between the two saves that only history 1 has.

    History 1 has saved "night", "morning" and "noon". History 2 has saved "night" and "other", and is protected.
    Each has a restore point "mark" before its last save.
    """
    async with site(wal_segment_size=2**20, settings=_WAITS) as here:
        server, image = here.primary.server, here.primary.folder / "image"
        (here.home / "docs").mkdir()
        here.configure(more=FILES)
        await here.protect()
        here.run("files", "run", log="files")
        await here.primary.sql("CREATE TABLE notes (text text)")
        await save(here, "night")
        await here.done("snapshot")
        await server.stop("fast")
        shutil.copytree(server.data_dir, image)
        await server.start()
        await save(here, "morning")
        ((morning, _),) = await here.primary.sql("SELECT clock_timestamp()::text, pg_create_restore_point('mark')")
        await save(here, "noon")
        await stop_protection(here)
        second = int(datetime.fromisoformat(morning).timestamp())  # a server's start is known only to the second
        await until(lambda: int(time.time()) > second, "a start that is clearly after the morning")

        await server.stop("immediate")
        shutil.rmtree(server.data_dir)
        image.rename(server.data_dir)
        (here.home / "docs/offer").write_text("night")
        await server.start()
        protecting = await here.protect()
        here.run("files", "run", log="files")
        await protecting.wait_for_output("snapshot taken")
        await here.primary.sql("SELECT pg_create_restore_point('mark')")
        await save(here, "other")
        await here.status_when(lambda status: status["losses"] and status["losses"][0]["command"])
        yield here, morning
