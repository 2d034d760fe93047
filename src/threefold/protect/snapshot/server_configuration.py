"""Reads the server configuration that a base backup does not contain (vault/server_record.py).

Read-only, for a role with LOGIN and pg_monitor. What the role may not read stays empty, and never makes a snapshot
fail.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.rule_grants import rules_database
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.snapshot.client_trust import read_client_trust
from threefold.protect.snapshot.database_needs import read_needs
from threefold.storage.vault.server_record import (
    CONF,
    HBA,
    IDENT,
    HbaRule,
    IdentMapping,
    LogicalSlot,
    ServerRecord,
    Setting,
    grant_rules,
)

_APPLICATION: Final = "threefold snapshot"
_ATTEMPTS: Final = 3
_FILES: Final = {"config_file": CONF, "hba_file": HBA, "ident_file": IDENT}
_PROCESSOR: Final = re.compile(r" on (\w+)-")
# SHOW gives "(disabled)" for archive_command without archive_mode, and the socket's values for tcp_*.
_SETTINGS: Final = """\
SELECT name, CASE WHEN name ~ '^(archive_command|tcp_.*)$' THEN reset_val ELSE current_setting(name, true) END AS value,
       coalesce(sourcefile, '') AS file,
       boot_val, source IN ('global', 'user', 'database', 'database user', 'session', 'client') AS of_session
  FROM pg_settings
 WHERE source NOT IN ('default', 'override') AND context <> 'internal' AND name <> 'application_name'
 ORDER BY name"""
_CUSTOM: Final = """\
SELECT DISTINCT ON (lower(name)) name, current_setting(name, true) AS value, sourcefile AS file FROM pg_file_settings
 WHERE strpos(name, '.') > 0 AND lower(name) NOT IN (SELECT lower(name) FROM pg_settings)
 ORDER BY lower(name), seqno DESC"""
# PostgreSQL also marks a setting of the command line for which a file has another value.
_NAMES: Final = """\
SELECT lower(name) AS name, pending_restart AND source <> 'command line' AS pending_restart
  FROM pg_settings ORDER BY 1"""
_LOADED: Final = """\
SELECT extract(epoch FROM pg_conf_load_time()) AS loaded, current_user::text AS role, version(),
       inet_client_addr() IS NOT DISTINCT FROM inet_server_addr() AS is_here"""
_POSITION: Final = """\
SELECT pg_current_wal_lsn()::text AS lsn, left(pg_walfile_name(pg_current_wal_lsn()), 8) AS timeline, system_identifier
  FROM pg_control_system()"""
_PATHS: Final = """\
SELECT name, setting AS value FROM pg_settings
 WHERE name IN ('data_directory', 'config_file', 'hba_file', 'ident_file')"""
_SLOTS: Final = """\
SELECT slot_name, plugin, database, coalesce(to_jsonb(s) ->> 'two_phase', 'false')::bool AS two_phase,
       coalesce(to_jsonb(s) ->> 'failover', 'false')::bool AS failover
  FROM pg_replication_slots s WHERE slot_type = 'logical' AND NOT temporary ORDER BY slot_name"""
# A line that PostgreSQL cannot parse has only NULLs. A hostssl line has its fields and an error while ssl is off.
_RULES: Final = "SELECT type, database, user_name, address, netmask, auth_method, options FROM pg_hba_file_rules"
_MAPPINGS: Final = "SELECT map_name, sys_name, pg_username FROM pg_ident_file_mappings"
_WAL_FILES: Final = """\
SELECT name, extract(epoch FROM modification)::float8 AS modified, extract(epoch FROM now())::float8 AS now
  FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$' AND NOT pg_is_in_recovery()"""
_LAST_WRITTEN: Final = "SELECT pg_walfile_name(pg_current_wal_lsn() - 1) AS name"
_MTIME_SLACK_S: Final = 2  # a tar header has whole seconds


@dataclass(frozen=True, slots=True)
class ObservedConfiguration:
    """A primary's configuration, without slots and databases, and its position in the WAL when that was read."""

    record: ServerRecord
    system_identifier: int
    timeline: int
    lsn: Lsn


async def record_server(dsn: str) -> ServerRecord:
    """Read the primary's configuration, logical slots and databases' needs, to be stored with a snapshot.

    Raises ThreefoldError if the primary does not answer at all.
    """
    dsn = await primary_dsn(dsn)
    record = await with_needs(await _configuration(dsn), dsn)
    async with read_only_session(dsn, application_name=_APPLICATION) as sql:
        return replace(
            record,
            slots=tuple(LogicalSlot(**row) for row in await sql.rows(_SLOTS)),
            wal_changed=await _wal_changed(sql),
        )


async def with_needs(record: ServerRecord, dsn: str) -> ServerRecord:
    """Return ``record`` with what the databases need of a machine, and what this one offers. Raises ThreefoldError."""
    databases, installation = await read_needs(dsn, _APPLICATION)
    return replace(record, databases=databases, installation=installation)


def completed(record: ServerRecord, paths: Collection[str], wal_mtime: int | None, progress: Progress) -> ServerRecord:
    """Complete a server record after the base backup, by finding out whether pg_wal is a symbolic link.

    The user also gets a note about access rules and TLS files that neither the record nor the backup has.

    ``paths`` are the backup's files. ``wal_mtime`` is the time of its pg_wal, or None if the backup was not read from
    the primary. PostgreSQL sends a linked pg_wal as a folder, but with the link's time, which new WAL files do not
    change.
    """
    if record.hba is None and record.location(HBA) not in paths:
        why = "the file has an error" if HBA in record.invalid else f"the role {record.role} may not read its rules"
        fix = "" if HBA in record.invalid else f". In the database postgres: {grant_rules(record.role)}"
        progress.note(
            f"pg_hba.conf is a link or outside the data folder, and {why}: they are not in this snapshot{fix}"
        )
    if record.value("ssl") == "on":
        files = (record.value("ssl_cert_file") or "server.crt", record.value("ssl_key_file") or "server.key")
        if links := [file for file in files if not file.startswith(("/", ".")) and file not in paths]:
            progress.note(f"a base backup skips links, so this snapshot lacks {' and '.join(links)}: keep a copy")
    return replace(record, wal_linked=wal_mtime is not None and wal_mtime + _MTIME_SLACK_S <= record.wal_changed)


async def _wal_changed(sql: SqlLink) -> float:
    """Return a Unix time that the modification time of pg_wal will have reached when a base backup reads it.

    `completed` recognises a linked pg_wal by an earlier time. Returns 0 if the time is unknown.

    An unused segment got its name, which modifies the folder, after its own last modification. If there is no unused
    segment, the backup's start creates one.
    """
    files = await _permitted_rows(sql, _WAL_FILES)
    if not files:
        return 0.0
    (last,) = await sql.rows(_LAST_WRITTEN)
    unused = (file["modified"] for file in files if file["name"] > last["name"])
    return float(max(unused, default=files[0]["now"]))


async def observe_configuration(dsn: str) -> ObservedConfiguration:
    """Read the settings and access rules of a primary, with its current position in the WAL.

    Raises ThreefoldError, also for a server in recovery.
    """
    record = await _configuration(dsn)
    async with read_only_session(dsn, application_name=_APPLICATION) as sql:
        (row,) = await sql.rows(_POSITION)
    return ObservedConfiguration(record, row["system_identifier"], int(row["timeline"], 16), Lsn.parse(row["lsn"]))


async def _configuration(dsn: str) -> ServerRecord:
    """Read the server's settings and access rules as of one reload, and start again if it reloads in between.

    Each attempt uses a new session, because that has the postmaster's time of the reload. Raises Unavailable if the
    server keeps reloading.
    """
    database = await rules_database(dsn, _APPLICATION)
    for _ in range(_ATTEMPTS):
        async with read_only_session(dsn, dbname=database, application_name=_APPLICATION) as sql:
            (before,) = await sql.rows(_LOADED)
            record = await _read(dsn, sql, before)
            if await sql.rows(_LOADED) == [before]:
                return record
    raise Unavailable("the primary reloads its configuration continually", hint="try again later")


async def _read(dsn: str, sql: SqlLink, server: dict[str, Any]) -> ServerRecord:
    """Query the settings, access rules and configuration paths in one session, and return them as a record.

    ``server`` is the row of `_LOADED`: the time of the reload, the role, the version, and whether it runs here.
    """
    paths = {row["name"]: row["value"] or "" for row in await sql.rows(_PATHS)}
    names = await sql.rows(_NAMES)
    settings = await _settings(dsn, sql)
    hba, ident, custom = [await _permitted_rows(sql, query) for query in (_RULES, _MAPPINGS, _CUSTOM)]
    # PostgreSQL does not load a file with an error, and its other lines alone may admit more.
    invalid = tuple(
        name for name, rows in ((HBA, hba), (IDENT, ident)) if not all(any(row.values()) for row in rows or ())
    )
    processor = _PROCESSOR.search(server["version"])
    record = ServerRecord(
        data_directory=paths.get("data_directory", ""),
        role=server["role"],
        settings=(*settings, *(Setting(**row) for row in custom or () if row["value"] is not None)),
        hba=None if hba is None or HBA in invalid else tuple(HbaRule(**row) for row in hba),
        ident=None if ident is None or IDENT in invalid else tuple(IdentMapping(**row) for row in ident),
        invalid=invalid,
        paths={file: paths[name] for name, file in _FILES.items() if name in paths},
        loaded=datetime.fromtimestamp(float(server["loaded"]), UTC).isoformat(),
        pending=tuple(row["name"] for row in names if row["pending_restart"]),
        known_dotted=tuple(row["name"] for row in names if "." in row["name"]) if custom is None else None,
        processor=processor[1] if processor else "",
    )
    if server["is_here"] and record.data_directory:
        record = replace(record, client_trust=await asyncio.to_thread(read_client_trust, record))
    return replace(record, hba_hidden=hba is None and record.in_folder(paths.get("hba_file", "")) is None)


async def _settings(dsn: str, sql: SqlLink) -> tuple[Setting, ...]:
    """Return the settings that the server itself has changed from their defaults, without those of our session.

    Where ALTER ROLE or our session hides a value, SHOW on a replication connection reads it: PostgreSQL applies neither
    there.
    """
    rows = await sql.rows(_SETTINGS)
    hidden = {row["name"]: row["boot_val"] for row in rows if row["of_session"]}
    values = {row["name"]: row["value"] or "" for row in rows if not row["of_session"]}
    if hidden:
        async with await ReplicationLink.connect(
            checked_conninfo(dsn, options=""), application_name=_APPLICATION, displaces=RESERVE_SESSION
        ) as link:
            shown = {name: await link.show(name.lower()) for name in hidden}
        values |= {name: value for name, value in shown.items() if value != hidden[name]}
    files = {row["name"]: row["file"] for row in rows if not row["of_session"]}
    return tuple(Setting(name, value, files.get(name, "")) for name, value in sorted(values.items()))


async def _permitted_rows(sql: SqlLink, query: str) -> list[dict[str, Any]] | None:
    """Run a query and return its rows, or None if the role lacks the privilege for it."""
    try:
        return await sql.rows(query)
    except BadInput:  # insufficient_privilege
        return None
