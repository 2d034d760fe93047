"""Runs `threefold records` as a process on a protected site, with the methods of `Engine`."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import psycopg

from tests.support.processes import Process
from tests.support.sites.protect_process import Site, site
from tests.support.undo.engine import Choice, Report, connect


class WholeCommand:
    def __init__(self, here: Site, client: psycopg.Connection) -> None:
        self.site = here
        self.client = client
        self._moment = ""
        self._transaction = ""

    def schema_changed(self) -> None:
        """Each command reads the catalog."""

    @asynccontextmanager
    async def recording(self, choice: Choice | None = None) -> AsyncIterator[None]:
        """Runs the block in one transaction, and notes its id."""
        with self.client.transaction():
            query = "SELECT to_json(now()), pg_current_xact_id()::text"
            self._moment, self._transaction = self.client.execute(query).fetchone()
            yield

    async def write(self, choice: Choice, *, apply: bool = True) -> Report:
        if choice.restore:
            words = ["restore", choice.table, *choice.keys, "--to", self._moment]
            if apply:
                words += ["--confirm", (await self.write(choice, apply=False))["code"]]
        else:
            words = ["undo", self._transaction, *(f"--key={key}" for key in choice.keys)]
            words += [f"--table={choice.table}"] * bool(choice.table) + ["--remove-created"] * choice.remove_created
        words += ["--apply"] * apply + ["--json", "--config", self.site.config]
        log = self.site.home / f"records-{len(self.site.processes)}.log"
        environment = self.site.environment() | {"THREEFOLD_RECORDS__AUDIT": str(self.site.home / "audit.jsonl")}
        process = Process(["-m", "threefold", "records", *words], log, environment)
        self.site.processes.append(process)
        assert await process.ended() == 0, process.output[-1000:]
        lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
        return next(line for line in lines if line.get("type") == "result")


@asynccontextmanager
async def protected_site(major: int) -> AsyncIterator[WholeCommand]:
    async with site(major, wal_segment_size=2**20) as here:
        await here.protect()
        await here.done("snapshot")
        with closing(connect(here.primary)) as client:
            yield WholeCommand(here, client)
