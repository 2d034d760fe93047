"""A protected site with a snapshot, for tests of `threefold records` through its service and its command line."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import psycopg

from tests.support.processes import Process
from tests.support.sites.protect_process import Site, site
from threefold.features.undo.records_results import Author, RestoreRequest, UndoRequest
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_wiring import open_records
from threefold.kernel.output.progress import NoProgress

SETTINGS = '[records]\nwork_dir = "work"\nlock_timeout = "1500ms"\n'
AUTHOR = Author("Tess")
SILENT = NoProgress()


@dataclass
class RecordsSite:
    site: Site
    records: RecordsService

    async def sql(self, query, params=None):
        return await self.site.primary.sql(query, params)

    async def connect(self):
        return await psycopg.AsyncConnection.connect(self.site.primary.dsn())

    async def commit(self, statements):
        """Runs one transaction, and returns its id."""
        async with await self.connect() as connection:
            await connection.execute(statements)
            return await transaction_id(connection)

    async def now(self):
        return (await self.sql("SELECT clock_timestamp()"))[0][0]

    async def undo(self, transaction, author=AUTHOR, *, apply=True, **options):
        return await self.records.undo(SILENT, UndoRequest(transaction, apply=apply, **options), author)

    async def restore(self, table, key, to):
        report = await self.records.restore(SILENT, request := RestoreRequest(table, (str(key),), to, True), AUTHOR)
        return (
            report
            if report.applied
            else await self.records.restore(SILENT, replace(request, confirm=report.code), AUTHOR)
        )

    def start(self, *arguments, **environment):
        here = self.site
        words = ["-m", "threefold", "records", *map(str, arguments), "--config", here.config]
        process = Process(words, here.home / f"records-{len(here.processes)}.log", here.environment() | environment)
        here.processes.append(process)
        return process

    async def json(self, *arguments, **environment):
        """The command's result or error, with the names of its steps."""
        process = self.start(*arguments, "--json", **environment)
        code = await process.ended()
        lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
        assert lines[-1].get("exit_code", 0) == code, process.output
        return lines[-1] | {"steps": {line["step"] for line in lines if line["type"] == "progress"}}

    def copies(self):
        return sorted((self.site.home / "work").glob("*"))


async def transaction_id(connection):
    cursor = connection.cursor(row_factory=psycopg.rows.scalar_row)
    return int(await (await cursor.execute("SELECT pg_current_xact_id()::text")).fetchone())


def counts(report):
    return {table.table: {str(name): number for name, number in table.counts().items()} for table in report.tables}


@asynccontextmanager
async def records_site(major=18, *, more="", prepare=None, **options):
    """``prepare``: called with the site before the snapshot."""
    async with site(major, **options) as here:
        here.configure(more=SETTINGS + more)
        await here.protect()
        if prepare:
            await prepare(here)
        await here.done("snapshot")
        async with here.parts() as parts, open_records(parts) as records:
            yield RecordsSite(here, records)
