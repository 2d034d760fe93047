"""The state of a copy. It is kept in the copy's database, so it commits with the data and is recovered with it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from threefold.kernel.sql_text import literal
from threefold.source.session import Session

# The reasons for which a table is pending: its rows may differ from those of the source.
NOT_LOADED: Final = "not loaded"
MIGRATED: Final = "changed by a migration"
UNVERIFIED: Final = "not compared since the restart of the copy's server"
DIFFERS: Final = "differs from the source"

# Every recovery and every promoted standby has a new timeline.
_SERVER: Final = """CASE WHEN pg_is_in_recovery() THEN 'standby'
ELSE (pg_control_system()).system_identifier || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) END"""
_TABLES: Final = """
CREATE SCHEMA threefold_source;
CREATE TABLE threefold_source.state (
  slot text PRIMARY KEY, server text NOT NULL, started_at timestamptz NOT NULL DEFAULT pg_postmaster_start_time(),
  promoted bool NOT NULL DEFAULT false,
  fingerprint text NOT NULL DEFAULT '', equivalents jsonb NOT NULL DEFAULT '{}',
  problem text NOT NULL DEFAULT '', statement text NOT NULL DEFAULT '', complete_at float8);
CREATE TABLE threefold_source.tables (
  source_oid oid PRIMARY KEY, local_oid oid NOT NULL, columns jsonb NOT NULL, shape text NOT NULL,
  storage text[] NOT NULL, copied bool NOT NULL, pending text NOT NULL, version bigint NOT NULL DEFAULT 0,
  compared_at timestamptz);
CREATE TABLE threefold_source.unapplied (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, source_oid oid NOT NULL, name text NOT NULL,
  change jsonb NOT NULL);
"""


@dataclass(frozen=True, slots=True)
class CopyState:
    slot: str  # also the name of the subscription; each new copy has another
    recovered: bool  # this is not the server on which the copy was made
    restarted: bool  # and `record_restart` has not run since: the server may have started from an older disk
    promoted: bool
    fingerprint: str  # of the source's schema when the copy last had the same
    problem: str  # why `statement` of a schema change fails
    statement: str
    complete_at: float | None  # the stores had all commits up to this time of the source's clock


@dataclass(frozen=True, slots=True)
class TrackedTable:
    """A table of the copy and its table on the source. The OIDs identify both across renames."""

    source_oid: int
    local_oid: int
    name: str  # qualified and quoted
    columns: dict[str, int]  # the source's attnum by the copy's attnum
    shape: str  # as in `catalog.Table`, at the last change of the schema
    storage: list[str]
    copied: bool
    pending: str
    version: int  # counts how often the table became pending
    compared_s: float | None  # seconds since its rows were equal to the source's


async def create(copy: Session, slot: str) -> None:
    await copy.rows(f"{_TABLES} INSERT INTO threefold_source.state VALUES ({literal(slot)}, {_SERVER})")


async def read(copy: Session) -> CopyState | None:
    """None: the database is not a copy."""
    if await copy.value("SELECT to_regclass('threefold_source.state')") is None:
        return None
    columns = (
        f"slot, server <> {_SERVER} AS recovered, started_at <> pg_postmaster_start_time() AS restarted, "
        "promoted, fingerprint, problem, statement, complete_at"
    )
    return CopyState(*await copy.row(f"SELECT {columns} FROM threefold_source.state"))


async def update(copy: Session, **values: Any) -> None:
    """Writes only if a value changes, so that an idle copy sends nothing to the stores."""
    texts = {name: literal(value if isinstance(value, str) else json.dumps(value)) for name, value in values.items()}
    changes = ", ".join(f"{name} = {text}" for name, text in texts.items())
    differs = " OR ".join(f"{name} IS DISTINCT FROM {text}" for name, text in texts.items())
    await copy.rows(f"UPDATE threefold_source.state SET {changes} WHERE {differs}")


async def tables(copy: Session) -> list[TrackedTable]:
    rows = await copy.rows(
        "SELECT source_oid, local_oid, local_oid::regclass::text AS name, columns, shape, storage, copied, pending, "
        "version, extract(epoch FROM now() - compared_at)::float8 AS compared_s "
        "FROM threefold_source.tables JOIN pg_class c ON c.oid = local_oid ORDER BY name"
    )
    return [TrackedTable(*row) for row in rows]


async def mark_pending(copy: Session, local_oid: int, reason: str) -> None:
    """Mark a table and its partitions."""
    await copy.rows(
        "UPDATE threefold_source.tables SET version = version + 1, "
        f"pending = CASE pending WHEN {literal(NOT_LOADED)} THEN pending ELSE {literal(reason)} END "
        f"WHERE copied AND (local_oid = {local_oid} OR local_oid IN (SELECT relid FROM pg_partition_tree({local_oid})))"
    )


async def record_restart(copy: Session, *, verified: bool) -> None:
    """``verified``: the copy is known to have all that it confirmed. Otherwise every table becomes pending."""
    await copy.rows(
        "WITH restart AS (UPDATE threefold_source.state SET started_at = pg_postmaster_start_time()) "
        "UPDATE threefold_source.tables SET version = version + 1, "
        f"pending = coalesce(nullif(pending, ''), {literal(UNVERIFIED)}) WHERE copied AND NOT {verified}"
    )


async def is_unchanged(copy: Session, table: TrackedTable) -> bool:
    query = f"SELECT version FROM threefold_source.tables WHERE source_oid = {table.source_oid}"
    return bool(await copy.value(query) == table.version)


async def mark_equal(copy: Session, table: TrackedTable) -> None:
    """Has no effect if the table became pending again after ``table`` was read."""
    await copy.rows(
        "WITH equal AS (UPDATE threefold_source.tables SET pending = '', compared_at = now() "
        f"WHERE source_oid = {table.source_oid} AND version = {table.version} RETURNING source_oid) "
        "DELETE FROM threefold_source.unapplied WHERE source_oid IN (TABLE equal)"
    )


async def wait_for_stores(copy: Session) -> None:
    """Commit a write. When it returns, two stores have everything that the copy's server committed before."""
    await copy.rows("SELECT pg_logical_emit_message(true, 'threefold_source', '')")
