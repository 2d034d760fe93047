"""The audit trail: which user saw or did what. Changes to records are in the data log; this covers everything else.

An event that belongs to a change, such as an enrolment or a revocation, is written in its transaction, by `add`. Other
events, such as a record that was shown or a failed sign-in, are buffered for a second and written in a batch that does
not wait for two stores. So showing a page costs no commit. A process that dies loses at most one second of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg.types.json import Jsonb

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import log_event
from threefold_crm.model.permissions import SYSTEM, Actor
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql.crm_database import Database

_FLUSH_INTERVAL_SECONDS: Final = 1.0
_MAX_BUFFERED: Final = 20_000  # after a long outage of the database the oldest are dropped
_INSERT: Final = """
    INSERT INTO edge.audit (what, user_id, device_id, kind, record_id, address, detail)
    VALUES (%s, %s, %s, %s, %s, %s, %s)"""

_TRIM_INTERVAL_SECONDS: Final = 3600.0
_TRIM_BATCH: Final = 5_000
_OLD: Final = """
    SELECT audit_days FROM crm.settings WHERE EXISTS (
        SELECT FROM edge.audit WHERE at < now() - make_interval(days => audit_days))"""
_TRIM: Final = """
    DELETE FROM edge.audit WHERE id IN (
        SELECT a.id FROM edge.audit a, crm.settings WHERE a.at < now() - make_interval(days => audit_days)
        ORDER BY a.at LIMIT %s FOR UPDATE OF a SKIP LOCKED)"""


@dataclass(frozen=True, slots=True)
class AuditEvent:
    what: str
    actor: Actor | None = None
    kind: str = ""
    record: UUID | None = None
    address: str = ""
    detail: Mapping[str, str] = field(default_factory=dict)

    def values(self) -> tuple[Any, ...]:
        user, device = (self.actor.user, self.actor.device) if self.actor else (None, None)
        detail = {name: value.replace("\0", "") for name, value in self.detail.items()}
        return self.what, user, device, self.kind, self.record, self.address, Jsonb(detail)


async def add(connection: Connection, note: AuditEvent) -> None:
    """Write an entry in the current transaction."""
    await connection.execute(_INSERT, note.values())


class AuditBuffer:
    """Buffers entries until `run` writes them."""

    def __init__(self, database: Database, clock: Clock) -> None:
        self._database = database
        self._clock = clock
        self._buffer: list[AuditEvent] = []
        self._trimmed = float("-inf")

    def note(self, note: AuditEvent) -> None:
        """Buffer an entry. It never fails and never waits."""
        if len(self._buffer) >= _MAX_BUFFERED:
            log_event("audit notes were lost", level="error", count=len(self._buffer) // 2)
            del self._buffer[: len(self._buffer) // 2]
        self._buffer.append(note)

    async def run(self) -> None:
        while True:
            await self._clock.sleep(_FLUSH_INTERVAL_SECONDS)
            try:
                await self.flush()
                if self._clock.monotonic() - self._trimmed > _TRIM_INTERVAL_SECONDS:
                    await self.trim()
                    self._trimmed = self._clock.monotonic()
            except (psycopg.Error, ThreefoldError, OSError) as error:
                log_event(
                    "audit notes wait for the database",
                    level="warning",
                    held=len(self._buffer),
                    error=type(error).__name__,
                )

    async def flush(self) -> None:
        """Write the buffered entries. If that fails, they stay buffered."""
        batch = self._buffer[:]
        if not batch:
            return
        async with self._database.write(SYSTEM) as tx:
            await tx.connection.execute("SET LOCAL synchronous_commit = off")
            async with tx.connection.cursor() as cursor:
                await cursor.executemany(_INSERT, [note.values() for note in batch])
        del self._buffer[: len(batch)]

    async def trim(self) -> int:
        """Delete entries older than the retention period, if administrators set one. Returns how many were deleted.

        Each deletion is recorded as an entry. The database refuses to delete younger entries (010-audit.sql).
        """
        deleted = 0
        while True:
            async with self._database.read() as connection:
                row = await (await connection.execute(_OLD)).fetchone()
            if row is None:
                return deleted
            async with self._database.write(SYSTEM) as tx:
                many = (await tx.connection.execute(_TRIM, [_TRIM_BATCH])).rowcount
                if not many:  # another process is deleting them
                    return deleted
                note = AuditEvent("trimmed", SYSTEM, detail={"entries": str(many), "days": str(row["audit_days"])})
                await add(tx.connection, note)
            deleted += many


async def entries(
    connection: Connection,
    *,
    before: int | None = None,
    user: UUID | None = None,
    what: str = "",
    record: UUID | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    limit: int = 100,
) -> list[Row]:
    """The entries from ``since`` until before ``until``, newest first.

    For an entry about a device, ``about`` is the name of the device and ``owner`` that of its user. An entry's id is
    assigned less than an hour after its time, because no transaction lasts longer. So the dates also limit the ids,
    and the query is one scan of the primary key.
    """
    cursor = await connection.execute(
        """
        SELECT a.*, u.full_name AS name, d.name AS device, o.name AS about, w.full_name AS owner
        FROM edge.audit a LEFT JOIN crm.users u ON u.id = a.user_id LEFT JOIN edge.devices d ON d.id = a.device_id
        LEFT JOIN edge.devices o ON a.kind = 'devices' AND o.id = a.record_id LEFT JOIN crm.users w ON w.id = o.user_id
        WHERE (%(before)s::bigint IS NULL OR a.id < %(before)s) AND (%(user)s::uuid IS NULL OR a.user_id = %(user)s)
          AND (%(what)s = '' OR a.what = %(what)s) AND (%(record)s::uuid IS NULL OR a.record_id = %(record)s)
          AND (%(since)s::timestamptz IS NULL OR a.at >= %(since)s AND a.id >= (
              SELECT coalesce((SELECT id FROM edge.audit WHERE at < %(since)s::timestamptz - interval '1 hour'
                               ORDER BY at DESC, id DESC LIMIT 1), 0)))
          AND (%(until)s::timestamptz IS NULL OR a.at < %(until)s AND a.id <= (
              SELECT coalesce((SELECT id FROM edge.audit WHERE at > %(until)s::timestamptz + interval '1 hour'
                               ORDER BY at, id LIMIT 1), 9223372036854775807)))
        ORDER BY a.id DESC LIMIT %(limit)s""",
        {
            "before": before,
            "user": user,
            "what": what,
            "record": record,
            "since": since,
            "until": until,
            "limit": limit,
        },
    )
    return await cursor.fetchall()
