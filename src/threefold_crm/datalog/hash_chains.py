"""Verifies the data log: no entry was changed, removed or inserted, and the records match their log.

All hashes are calculated here from the stored data; the database's own functions are not used. For each record, the
entries are undone from the current state back to the creation (record_versions.py). Every hash, every value and the
digest of the creation must match. After an erasure the contents are missing, but the hashes and all later values must
still match.

Limit: the check cannot detect that a record was removed together with its whole log. To detect that, compare the counts
`entries` and `records` of two reports, or compare with the copies in the stores or the data of a feed reader.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.output.progress import NoProgress, Progress
from threefold_crm.datalog import record_versions
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Connection, Row

_BATCH = 2_000
_TRIGGERS = ("log_insert", "log_update", "log_delete", "stamped")
_MAX_BROKEN = 100
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

_SILENT: Progress = NoProgress()


@dataclass(frozen=True, slots=True)
class BrokenRecord:
    kind: str
    id: UUID
    problem: str


@dataclass(slots=True)
class DataLogReport:
    """The result of a verification. ``wrong``: the number of invalid records. ``broken``: the first hundred of them."""

    records: int = 0
    entries: int = 0
    erased: int = 0  # entries without contents
    wrong: int = 0
    broken: list[BrokenRecord] = field(default_factory=list)

    @property
    def sound(self) -> bool:
        return self.wrong == 0


async def verify(connection: Connection, progress: Progress = _SILENT) -> DataLogReport:
    """Verify the logs of all records in one snapshot. The connection must not be in a transaction."""
    report = DataLogReport()
    async with connection.transaction():
        await connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        await connection.execute("SET LOCAL timezone = 'UTC'; SET LOCAL statement_timeout = 0")
        for kind in await _kinds(connection):
            columns = await _columns(connection, kind)
            progress.step(kind, f"reading the history of {kind}", unit="records")
            async for id_, row, entries in _records(connection, kind):
                report.records += 1
                report.entries += len(entries)
                report.erased += sum(entry["salt"] is None for entry in entries)
                if problem := problem_of(id_, kind, columns, row, entries):
                    report.wrong += 1
                    if len(report.broken) < _MAX_BROKEN:
                        report.broken.append(BrokenRecord(kind, id_, problem))
                progress.advance(1)
    return report


def problem_of(
    id_: UUID, kind: str, columns: Sequence[str], row: record_versions.Values | None, entries: Sequence[Row]
) -> str:
    """The first problem of one record, or an empty string.

    ``entries``: oldest first, with ``changes`` as the text that PostgreSQL returns.
    """
    if not entries:
        return "the record has no log"
    before, previous = b"", 0
    for entry in entries:
        version = entry["version"]
        if version != previous + 1:
            return f"the log skips from version {previous} to {version}"
        recreated = version > 1 and entries[version - 2]["op"] == "delete"
        if (entry["op"] == "create") != (version == 1 or recreated):
            return f"version {version} is a {entry['op']}, which is not possible at this point"
        if hash_of(before, id_, entry) != entry["hash"] or entry["kind"] != kind:
            return f"version {version} of the log was changed"
        if (entry["salt"] is None or entry["op"] == "create") != (entry["changes"] is None):
            return f"the contents of version {version} were removed or added"
        if entry["changes"] is not None and digest_of(entry["salt"], entry["changes"]) != entry["digest"]:
            return f"the contents of version {version} were changed"
        before, previous = entry["hash"], version
    return _state_problem(columns, row, entries)


def _state_problem(columns: Sequence[str], row: record_versions.Values | None, entries: Sequence[Row]) -> str:
    """The first version at which the record does not match its log, as a message, or an empty string."""
    newest_first = [{**entry, "changes": _decoded(entry["changes"])} for entry in reversed(entries)]
    try:
        if row is None and newest_first[0]["op"] == "delete" and newest_first[0]["salt"] is None:
            return ""  # erased
        state = record_versions.last_state(columns, row, newest_first)
        for entry in newest_first:
            if entry["op"] != "create":
                state = record_versions.walk_back(state, entry)
            elif state["version"] != entry["version"]:
                return f"the record has version {state['version']}, but its log has {entry['version']}"
            elif entry["salt"] is None:
                return ""
            elif all(
                digest_of(entry["salt"], text) != entry["digest"] for text in record_versions.created_texts(state)
            ):
                return "the record does not match its creation: it was changed without a log entry"
            else:
                state = {**dict.fromkeys(columns), "version": entry["version"] - 1}
    except NotFound:
        return ""  # the earlier versions are erased
    except Damaged as error:
        return error.message
    return ""


def _decoded(text: str | None) -> Any:
    return None if text is None else json.loads(text)


def digest_of(salt: bytes, text: str) -> bytes:
    return hashlib.sha256(salt + text.encode()).digest()


def hash_of(before: bytes, id_: UUID, entry: Row) -> bytes:
    """The same calculation as `crm.log_hash` in 002-data-log.sql."""
    at = (entry["at"] - _EPOCH) // _MICROSECOND
    parts = (entry["kind"], entry["op"], at, entry["actor"], entry["device"], entry["reason"])
    header = "\n".join("" if part is None else str(part) for part in parts)
    version = entry["version"].to_bytes(4, "big")
    return hashlib.sha256(
        before + id_.bytes + version + hashlib.sha256(header.encode()).digest() + entry["digest"]
    ).digest()


_MICROSECOND = datetime.resolution


async def _kinds(connection: Connection) -> list[str]:
    """The tables with an active data log. Raises Damaged if the triggers of a table are missing or disabled."""
    found = await connection.execute(
        "SELECT tgrelid::regclass::text AS name, count(*) FILTER (WHERE tgenabled IN ('O', 'A')) AS active"
        " FROM pg_trigger WHERE tgname = ANY(%s) GROUP BY 1 ORDER BY 1",
        (list(_TRIGGERS),),
    )
    active = {row["name"].removeprefix("crm."): row["active"] for row in await found.fetchall()}
    unlogged = [name for name in {**dict.fromkeys(RECORD_TYPES, 0), **active} if active.get(name, 0) < len(_TRIGGERS)]
    if unlogged:
        raise Damaged(
            f"the data log of crm.{min(unlogged)} is off", hint="its triggers were disabled or removed; restore them"
        )
    return sorted(active)


async def _columns(connection: Connection, kind: str) -> list[str]:
    found = await connection.execute(
        "SELECT attname::text AS name FROM pg_attribute WHERE attrelid = %s::regclass AND attnum > 0"
        " AND NOT attisdropped ORDER BY attnum",
        (f"crm.{kind}",),
    )
    return [row["name"] for row in await found.fetchall()]


async def _records(
    connection: Connection, kind: str
) -> AsyncIterator[tuple[UUID, record_versions.Values | None, list[Row]]]:
    """Yield each record with its log entries, oldest first. One query joins the table and the log by record id."""
    statement = sql.SQL(
        "SELECT coalesce(l.record_id, t.id) AS id, row_to_json(t)::text AS row, l.kind, l.version, l.op, l.at, l.actor,"
        " l.device, l.reason, l.changes::text AS changes, l.salt, l.digest, l.hash"
        " FROM (SELECT * FROM crm.log WHERE kind = {}) l FULL JOIN {} t ON t.id = l.record_id ORDER BY 1, l.version"
    ).format(sql.Literal(kind), sql.Identifier("crm", kind))
    async with connection.cursor(name="proof") as cursor:
        cursor.itersize = _BATCH
        await cursor.execute(statement)
        id_: UUID | None = None
        row: record_versions.Values | None = None
        entries: list[Row] = []
        async for found in cursor:
            if found["id"] != id_:
                if id_ is not None:
                    yield id_, row, entries
                id_, entries = found["id"], []
                row = None if found["row"] is None else json.loads(found["row"])
            if found["version"] is not None:
                entries.append(found)
        if id_ is not None:
            yield id_, row, entries
