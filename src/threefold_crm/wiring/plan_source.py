"""The CRM's database as `threefold plan` uses it (features/plan/crm_source.py)."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Hashable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from threefold.features.plan.plan_copies import Json, ServerPosition
from threefold.features.plan.stored_plan import ExportReading
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold_crm.datalog.change_hub import publish_once
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.incidents.filed_timeline import file_entries
from threefold_crm.readiness.readiness_export import Estimates, export
from threefold_crm.request_context import Connection
from threefold_crm.sql.crm_database import Database

_POSITION: Final = """
    SELECT (SELECT system_identifier FROM pg_control_system()) AS system, NOT standby AS primary,
        CASE WHEN standby THEN (SELECT greatest(timeline_id, 1) FROM pg_control_checkpoint())
             ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END AS timeline,
        (CASE WHEN standby THEN coalesce(pg_last_wal_replay_lsn(), '0/0') ELSE pg_current_wal_lsn() END
            - '0/0'::pg_lsn)::bigint AS lsn
    FROM pg_is_in_recovery() AS standby"""
# Not the WAL position: a commit becomes visible later than it is written, when two stores have it.
_CHANGE_MARK: Final = "SELECT pg_current_snapshot()::text || pg_postmaster_start_time() AS mark"
_CONNECTIONS: Final = 2
_CONNECT_TIMEOUT_S: Final = 2.0


class CrmDatabase:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._estimates: Estimates = {}

    @property
    def writer(self) -> Hashable | None:
        found = self._database.watch.found
        return (found.writer.address, found.writer.system, found.writer.timeline) if found and found.writer else None

    async def change_mark(self) -> Hashable:
        async with self._reading() as connection:
            return str((await (await connection.execute(_CHANGE_MARK)).fetchall())[0]["mark"])

    async def read(self) -> ExportReading:
        async with self._reading() as connection:
            before = await _position(connection)
            async with connection.transaction():
                await connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                exported = await export(connection, self._estimates)
            # As a reader of the stores gets it back, so that the two compare equal.
            return ExportReading(json.loads(json.dumps(exported)), before, await _position(connection))

    async def file(self, entries: Sequence[Json]) -> int:
        with _tables_required():
            async with self._database.write(SYSTEM, "filed by threefold plan serve") as tx:
                count = await file_entries(tx, entries)
        if count:
            await publish_once(self._database, tx.changed)
        return count

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[Connection]:
        watch = self._database.watch
        if (watch.found or await watch.check()).reader is None:
            hint = "if it should run, check [crm] dsn and password in the settings"
            raise Unavailable("the database does not answer", hint=hint)
        with _tables_required():
            async with self._database.read() as connection:
                yield connection


@asynccontextmanager
async def open_crm_database(dsn: str, password: str | None, clock: Clock) -> AsyncIterator[CrmDatabase]:
    # A database that is away is expected, and reported once.
    logging.getLogger("psycopg.pool").setLevel(logging.ERROR)  # noqa: TID251
    conninfo = make_conninfo(dsn, password=password, application_name="threefold plan")
    async with Database(conninfo, clock, size=_CONNECTIONS, wait=_CONNECT_TIMEOUT_S) as database:
        monitor = asyncio.create_task(database.watch.run())
        try:
            yield CrmDatabase(database)
        finally:
            await cancel_and_wait(monitor)


async def _position(connection: Connection) -> ServerPosition:
    return ServerPosition(**(await (await connection.execute(_POSITION)).fetchall())[0])


@contextmanager
def _tables_required() -> Iterator[None]:
    try:
        yield
    except psycopg.ProgrammingError as error:
        raise Unavailable(
            f"the database lacks the CRM's tables of this version ({error.diag.message_primary})",
            hint="`threefold crm serve` creates them; check [crm] dsn in the settings",
        ) from None
