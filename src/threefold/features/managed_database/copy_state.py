"""The state of a copy. It is kept in the copy's database, so it commits with the data and is recovered with it.

A promoted database has only a comment instead: the application's roles could neither dump nor restore these tables.

The state identifies the database that answers at the source's address. Its name, publication and slot do not suffice.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass
from typing import Any, Final

from psycopg.errors import Diagnostic

from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.sql_text import identifier, literal

OTHER_SYSTEM: Final = "the source is another database than the one that was copied"
OTHER_SYSTEM_HINT: Final = Remedy(
    "check dsn in [source]; ", Command("source init", "--again").quoted, " replaces the copy"
)

# The reasons for which a table is pending: its rows may differ from those of the source.
NOT_LOADED: Final = "not loaded"
MIGRATED: Final = "changed by a migration"
UNVERIFIED: Final = "not compared since the restart of the copy's server"  # stored for every kind of interruption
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
  problem text NOT NULL DEFAULT '', statement text NOT NULL DEFAULT '', complete_at float8, source jsonb);
CREATE TABLE threefold_source.tables (
  source_oid oid PRIMARY KEY, local_oid oid NOT NULL, columns jsonb NOT NULL, shape text NOT NULL,
  storage text[] NOT NULL, copied bool NOT NULL, pending text NOT NULL, version bigint NOT NULL DEFAULT 0,
  compared_at timestamptz);
CREATE TABLE threefold_source.unapplied (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, source_oid oid NOT NULL, name text NOT NULL,
  change jsonb NOT NULL);
"""
# The database's owner can create a schema of this name after a promotion, which a superuser must not read.
_EXISTS: Final = """SELECT to_regclass('threefold_source.state') IS NOT NULL
FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner WHERE nspname = 'threefold_source' AND (rolsuper OR EXISTS (
  SELECT FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()))"""
_PROMOTED: Final = re.compile(r"promoted by threefold source \(slot (\w+), complete at (\d+\.?\d*|None)\)")
# The roles that may read every table of the application, as pg_dump requires.
_READERS: Final = """SELECT r.oid::regrole::text FROM pg_roles r WHERE NOT rolsuper AND rolname !~ '^pg_' AND (
  SELECT bool_and(has_table_privilege(r.oid, local_oid, 'SELECT')) FROM threefold_source.tables)"""


@dataclass(frozen=True, slots=True)
class SourceIdentity:
    """What tells one source database from another, and one start of its server from the next."""

    system: str  # the system identifier; "" if the provider hides it
    database: int  # the OID
    major: int
    started: str  # of the postmaster: it changes with each restart, restore and fail-over

    def continues(self, earlier: SourceIdentity) -> bool:
        """Decide whether this is the same database as ``earlier``, even if it was restored or upgraded since.

        The database's OID must match. So must the system identifier, unless the provider hides it, or the major version
        is newer, because pg_upgrade changes it.
        """
        same_system = self.system == earlier.system or not (self.system and earlier.system)
        return self.database == earlier.database and (same_system or self.major > earlier.major)


async def identify(source: SourceSession) -> SourceIdentity:
    """Ask the source for its identity: its system identifier, database OID, major version and start time."""
    database, started, may_read = await source.row(
        "SELECT oid, extract(epoch FROM pg_postmaster_start_time())::text, "
        "has_function_privilege('pg_control_system()', 'EXECUTE') FROM pg_database WHERE datname = current_database()"
    )
    system = await source.value("SELECT (pg_control_system()).system_identifier::text") if may_read else ""
    return SourceIdentity(system, database, source.info.server_version // 10000, started)


@dataclass(frozen=True, slots=True)
class SourceRecord:
    """What `source_continuity.py` last found out about the source."""

    identity: SourceIdentity
    interrupted: bool = False  # the slot may have skipped changes, and the tables are not marked yet
    went_back: bool = False


@dataclass(frozen=True, slots=True)
class SourceCopyState:
    """What a copy's database records about itself: its slot, its schema, and whether it may follow the source."""

    slot: str  # also the name of the subscription; each new copy has another
    recovered: bool  # this is not the server on which the copy was made
    restarted: bool  # the server has restarted since `record_checked`, and may have started from an older disk
    promoted: bool
    fingerprint: str  # of the source's schema when the copy last had the same
    problem: str  # why `statement` of a schema change fails
    statement: str
    complete_at: float | None  # the stores had all commits up to this time of the source's clock
    source: SourceRecord | None  # None: the copy was made by a release that did not record it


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

    @property
    def pending_text(self) -> str:
        """Return why the table's rows may differ from the source's, as people read it, or "" if it is not pending."""
        return "not compared since a restart or an interruption" if self.pending == UNVERIFIED else self.pending


async def create(copy: SourceSession, slot: str, source: SourceIdentity) -> None:
    """Create the state's tables in a new copy, with the name of its slot and the identities of both servers."""
    values = f"{literal(slot)}, {_SERVER}, {literal(json.dumps(asdict(SourceRecord(source))))}"
    await copy.rows(f"{_TABLES} INSERT INTO threefold_source.state (slot, server, source) VALUES ({values})")


async def read(copy: SourceSession) -> SourceCopyState | None:
    """Return the state of the copy in the session's database, or None if that database is not a copy."""
    if not await copy.value(_EXISTS):
        return await _read_promoted(copy)
    row = await copy.row(
        f"SELECT slot, server <> {_SERVER} AS recovered, started_at <> pg_postmaster_start_time() AS restarted, "
        "promoted, fingerprint, problem, statement, complete_at, to_jsonb(s) -> 'source' AS source "
        "FROM threefold_source.state s"
    )
    if kept := row.source:
        record = SourceRecord(SourceIdentity(**kept["identity"]), kept["interrupted"], kept["went_back"])
        row = row._replace(source=record)
    return SourceCopyState(*row)


async def _read_promoted(copy: SourceSession) -> SourceCopyState | None:
    """Return the state of a promoted copy from the comment on its database, or None without such a comment."""
    query = "SELECT shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = current_database()"
    if not (found := _PROMOTED.search(await copy.value(query) or "")):
        return None
    return SourceCopyState(
        found[1], True, False, True, "", "", "", None if found[2] == "None" else float(found[2]), None
    )


async def replace_by_comment(copy: SourceSession, found: SourceCopyState) -> None:
    """Mark the database as promoted: replace the state's tables by a comment, within the caller's transaction.

    Only the unapplied changes stay, if there are any. The roles that may read all tables may then read them too.
    """
    if not await copy.value(_EXISTS):
        return
    comment = f"promoted by threefold source (slot {found.slot}, complete at {found.complete_at})"
    await copy.rows(f"COMMENT ON DATABASE {identifier(copy.info.dbname)} IS {literal(comment)}")
    if not await copy.value("SELECT EXISTS (TABLE threefold_source.unapplied)"):
        await copy.rows("DROP SCHEMA threefold_source CASCADE")
        return
    for (role,) in await copy.rows(_READERS):
        await copy.rows(f"GRANT USAGE ON SCHEMA threefold_source TO {role}")
        await copy.rows(f"GRANT SELECT ON threefold_source.unapplied TO {role}")
    await copy.rows("ALTER TABLE threefold_source.unapplied ALTER id DROP IDENTITY")
    await copy.rows("DROP TABLE threefold_source.state, threefold_source.tables")


async def update(copy: SourceSession, **values: Any) -> None:
    """Set columns of the copy's state to the given values.

    It writes only if a value changes, so that an idle copy sends nothing to the stores.
    """
    texts = {name: literal(value if isinstance(value, str) else json.dumps(value)) for name, value in values.items()}
    changes = ", ".join(f"{name} = {text}" for name, text in texts.items())
    differs = " OR ".join(f"{name} IS DISTINCT FROM {text}" for name, text in texts.items())
    await copy.rows(f"UPDATE threefold_source.state SET {changes} WHERE {differs}")


async def tables(copy: SourceSession) -> list[TrackedTable]:
    """Return the records of all tables that the copy tracks, by name, whether or not their rows are copied."""
    rows = await copy.rows(
        "SELECT source_oid, local_oid, local_oid::regclass::text AS name, columns, shape, storage, copied, pending, "
        "version, extract(epoch FROM now() - compared_at)::float8 AS compared_s "
        "FROM threefold_source.tables JOIN pg_class c ON c.oid = local_oid ORDER BY name"
    )
    return [TrackedTable(*row) for row in rows]


async def mark_pending(copy: SourceSession, local_oid: int, reason: str) -> None:
    """Record that the rows of a copied table and of its partitions may differ from the source's, and why.

    A table that is not loaded yet keeps that reason. A comparison or load that is running no longer counts
    (`mark_equal`).
    """
    await copy.rows(
        "UPDATE threefold_source.tables SET version = version + 1, "
        f"pending = CASE pending WHEN {literal(NOT_LOADED)} THEN pending ELSE {literal(reason)} END "
        f"WHERE copied AND (local_oid = {local_oid} OR local_oid IN (SELECT relid FROM pg_partition_tree({local_oid})))"
    )


async def mark_unverified(copy: SourceSession) -> bool:
    """Make every copied table pending, so that it is compared, and return whether any was not pending before."""
    had_equal = await copy.value("SELECT true FROM threefold_source.tables WHERE copied AND pending = ''")
    await copy.rows(
        "UPDATE threefold_source.tables SET version = version + 1, "
        f"pending = coalesce(nullif(pending, ''), {literal(UNVERIFIED)}) WHERE copied"
    )
    return bool(had_equal)


async def record_source(copy: SourceSession, record: SourceRecord) -> None:
    """Save what is known about the source's continuity, and add the column for that to an earlier release's copy."""
    if not await copy.value("SELECT to_jsonb(s) ? 'source' FROM threefold_source.state s"):
        await copy.rows("ALTER TABLE threefold_source.state ADD source jsonb")
    await update(copy, source=asdict(record))


async def record_checked(copy: SourceSession, record: SourceRecord) -> None:
    """Record that the present starts of both servers are checked, so that neither counts as restarted.

    The caller has made the tables pending that a restart of either server may have affected.
    """
    await record_source(copy, record)
    await update(copy, started_at=await copy.value("SELECT pg_postmaster_start_time()::text"))


async def is_unchanged(copy: SourceSession, table: TrackedTable) -> bool:
    """Return whether a table's record still has the version of ``table``, and so was not marked or changed since."""
    query = f"SELECT version FROM threefold_source.tables WHERE source_oid = {table.source_oid}"
    return bool(await copy.value(query) == table.version)


async def mark_equal(copy: SourceSession, table: TrackedTable) -> None:
    """Record that a table's rows equal the source's, and delete its unapplied changes.

    It has no effect if the table became pending again after ``table`` was read.
    """
    await copy.rows(
        "WITH equal AS (UPDATE threefold_source.tables SET pending = '', compared_at = now() "
        f"WHERE source_oid = {table.source_oid} AND version = {table.version} RETURNING source_oid) "
        "DELETE FROM threefold_source.unapplied WHERE source_oid IN (TABLE equal)"
    )


async def wait_for_stores(copy: SourceSession) -> None:
    """Wait until two stores have everything that the copy's server has committed so far, by committing a write.

    This relies on that server's commits waiting for the DRaaS server; assessment.py reports it if they do not. Raises
    Unavailable if the wait was cancelled.
    """
    origins: list[str | None] = []

    def note(warning: Diagnostic) -> None:
        """Remember which function of the server has sent a warning, which is the only sign of a cancelled wait."""
        origins.append(warning.source_function)

    copy.add_notice_handler(note)
    try:
        await copy.rows("SELECT pg_logical_emit_message(true, 'threefold_source', '')")
    finally:
        copy.remove_notice_handler(note)
    if "SyncRepWaitForLSN" in origins:
        raise Unavailable("the wait for the stores was cancelled")
