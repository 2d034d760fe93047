"""Clients that commit continuously and record acknowledged changes, and the check that none of them was lost."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

import psycopg

from tests.support.invariant import check_invariant
from tests.support.waiting import HANG_S, Failed, delay, until

if TYPE_CHECKING:
    from tests.support.sites.protect_process import Site


class CommitClients:
    """Several connections that commit continuously and record each acknowledgement."""

    TABLE = "CREATE TABLE IF NOT EXISTS saved (who int, number int, what text, PRIMARY KEY (who, number))"

    def __init__(self, site: Site, size: int = 4, *, level: str = "on", pause: float = 0.08) -> None:
        self._site = site
        self._level = level
        self._pause = pause
        self.tried: set[tuple[int, int]] = set()
        self.acked: set[tuple[int, int]] = set()
        self.times: list[tuple[float, float]] = []  # (time of the acknowledgement, duration)
        self._may = asyncio.Event()
        self._may.set()
        self._tasks = [asyncio.create_task(self._work(who)) for who in range(size)]
        self._busy = dict.fromkeys(range(size), False)

    async def _work(self, who: int) -> None:
        loop = asyncio.get_running_loop()
        number = 0
        while True:
            # Read-only: the server was just made the standby of the other site.
            with suppress(
                psycopg.OperationalError, psycopg.errors.UndefinedTable, psycopg.errors.ReadOnlySqlTransaction
            ):
                dsn = self._site.primary.dsn(connect_timeout="5")
                async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
                    warned: list[str] = []
                    connection.add_notice_handler(lambda notice, warned=warned: warned.append(str(notice)))
                    await connection.execute(f"SET synchronous_commit = {self._level}")
                    while True:
                        await self._may.wait()
                        number += 1
                        self.tried.add((who, number))
                        self._busy[who] = True
                        began = loop.time()
                        await connection.execute(
                            "INSERT INTO saved VALUES (%s, %s, %s)", (who, number, os.urandom(100).hex())
                        )
                        self._busy[who] = False
                        if not warned:
                            self.acked.add((who, number))
                            self.times.append((loop.time(), loop.time() - began))
                        await delay(self._pause)
            self._busy[who] = False
            await delay(0.1)

    def pause(self) -> None:
        self._may.clear()

    async def quiet(self) -> None:
        """Pauses, and waits for the commits that are under way."""
        self.pause()
        await until(lambda: not any(self._busy.values()), "end of the running commits")

    def resume(self) -> None:
        self._may.set()

    async def progress(self, more: int = 20, within: float = HANG_S) -> None:
        """Waits until that many more commits are acknowledged."""
        before = len(self.acked)
        said = self._site.processes
        await until(
            lambda: len(self.acked) >= before + more,
            f"{more} more commits",
            within,
            lambda: "\n".join(each.output[-1500:] for each in said[-2:]),
        )

    async def stop(self) -> None:
        """Stops the connections, between two commits if possible."""
        self.pause()
        with suppress(Failed):
            await until(lambda: not any(self._busy.values()), "quiet", 1)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def check_commits(self) -> None:
        """Checks that every acknowledged change exists, and no change that was never sent."""
        # Copied before the query, whose result may lack changes that are acknowledged while it runs.
        acked = set(self.acked)
        rows = {(who, number) for who, number in await self._site.primary.sql("SELECT who, number FROM saved")}
        lost = acked - rows
        check_invariant(
            not lost, f"{len(lost)} of {len(acked)} acknowledged changes are lost, such as {sorted(lost)[:5]}"
        )
        check_invariant(rows <= self.tried, "there are changes that no client has sent")


@asynccontextmanager
async def commit_clients(here: Site, size: int = 4, **more: Any) -> AsyncIterator[CommitClients]:
    await here.primary.sql(CommitClients.TABLE)
    working = CommitClients(here, size, **more)
    try:
        yield working
    finally:
        await working.stop()
