"""Collects the facts for `threefold check` from the primary; rules.py judges them.

Read-only. A role with REPLICATION and pg_monitor is enough. If the role may not run a query or may not connect to a
database, that fact stays unknown and the check continues.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from threefold.health.requirements.cluster_rules import login_remedy
from threefold.health.requirements.nodes import manager_in, query_nodes
from threefold.health.requirements.rules import judge
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.postgres import hosts, maintenance
from threefold.postgres.known_build import require_known_server
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.rule_grants import admits, misplaced_grants, rules_database
from threefold.postgres.server.wal_room import read_free_bytes
from threefold.postgres.sql import Row, SqlLink, read_only_session
from threefold.protect.applications.recognition import application_in
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.primary.agent_links import STAND_IN
from threefold.protect.primary.primary_facts import (
    OVERRIDABLE,
    SETTINGS,
    DatabaseFacts,
    Facts,
    Override,
    StandbyFacts,
    base_unit,
)

__all__ = ["Facts", "judge", "query_primary", "try_replication"]


async def query_primary(dsn: str, slot: str) -> Facts:
    """Collect all facts that `threefold check` judges from the primary. ``slot`` names our replication slot.

    Raises BadInput or Unavailable if not even an ordinary connection is possible.
    """
    async with read_only_session(dsn) as sql:
        (who,) = await sql.rows(
            "SELECT rolname, rolreplication OR rolsuper AS replication, pg_is_in_recovery() AS in_recovery,"
            " pg_has_role(oid, 'pg_monitor', 'USAGE') AS monitor,"
            " pg_get_userbyid(10) AS superuser"  # BOOTSTRAP_SUPERUSERID
            " FROM pg_roles WHERE rolname = current_user"
        )
        # Only the server's own values. Those that ALTER ROLE or ALTER DATABASE override are read separately.
        settings = await sql.rows(
            "SELECT name, setting, pending_restart FROM pg_settings WHERE name = ANY(%s)"
            " AND source NOT IN ('global', 'user', 'database', 'database user')",
            list(SETTINGS),
        )
        manager = await manager_in(sql)
        senders = await sql.rows("SELECT application_name FROM pg_stat_activity WHERE backend_type = 'walsender'")
        reserves = sum(each["application_name"] == RESERVE_SESSION for each in senders)
        return Facts(
            role=who["rolname"],
            replication=who["replication"],
            monitor=who["monitor"],
            superuser=who["superuser"],
            in_recovery=who["in_recovery"],
            settings={row["name"]: row["setting"] or "" for row in settings} | await _hidden(dsn, settings),
            pending_restart=tuple(row["name"] for row in settings if row["pending_restart"]),
            overrides=await _overrides(sql),
            standbys=await _standbys(sql),
            wal_senders=len(senders) - reserves,
            reserves=reserves,
            slots=tuple(row["slot_name"] for row in await sql.rows("SELECT slot_name FROM pg_replication_slots")),
            slot=slot,
            databases=await _databases(dsn, sql),
            tablespaces=await _tablespaces(sql),
            size_bytes=await _size(sql),
            free_bytes=await read_free_bytes(sql),
            pooled=sql.pooled,
            reads_rules=await rules_database(dsn, "threefold check") is not None,
            misplaced_grants=await misplaced_grants(dsn, "threefold check"),
            has_maintenance_login=await _has_maintenance_login(dsn),
            manager=manager,
            nodes=await query_nodes(dsn) if manager or hosts.has_several(dsn) else (),
        )


async def _has_maintenance_login(dsn: str) -> bool:
    """Try whether our role can log in to a database that no application drops."""
    for database in (maintenance.DATABASE, maintenance.TEMPLATE):
        if await admits(dsn, database, "threefold check"):
            return True
    return False


async def _hidden(dsn: str, seen: list[Row]) -> dict[str, str]:
    """Read the server's own values of the settings that ALTER ROLE or ALTER DATABASE hides from our session.

    ``seen`` has the rows of pg_settings that are not hidden. A connection for physical replication belongs to no
    database, and PostgreSQL applies no overrides to it. Values that it does not return are left out, and count as
    unknown.
    """
    missing = set(OVERRIDABLE) - {row["name"] for row in seen}
    found: dict[str, str] = {}
    if missing:
        with suppress(ThreefoldError):
            async with await ReplicationLink.connect(dsn, application_name="threefold check") as link:
                for name in sorted(missing):
                    with suppress(ThreefoldError):  # an older version does not have it
                        found[name] = base_unit(await link.show(name))
    return found


async def try_replication(dsn: str, facts: Facts | None = None) -> Finding:
    """Check that our role can open a replication connection, for which pg_hba.conf has separate lines.

    With ``facts``, the remedy is in the terms of the cluster's manager.
    """
    try:
        # Use another application_name: the primary could take this connection for the standby that commits wait for.
        async with await ReplicationLink.connect(dsn, application_name="threefold check") as link:
            identity = await link.identify()
        await require_known_server(link.dsn, link.major)
    except ThreefoldError as error:
        remedy = login_remedy(facts.manager, facts.role, error, "replication") if facts else error.hint
        failed = error.as_finding("replication-connection", Severity.CRITICAL, subject="replication connection")
        return replace(failed, remedy=remedy, origin=Origin.DATABASE)
    cause = f"system {identity.system_id}, timeline {identity.timeline}"
    return Finding("replication-connection", Severity.OK, cause, subject="replication connection")


async def _overrides(sql: SqlLink) -> tuple[Override, ...]:
    """Read all settings that ALTER ROLE and ALTER DATABASE have set on the server."""
    found = await sql.rows(
        "SELECT d.datname, r.rolname, unnest(s.setconfig) AS setting FROM pg_db_role_setting s"
        " LEFT JOIN pg_database d ON d.oid = s.setdatabase LEFT JOIN pg_roles r ON r.oid = s.setrole"
    )
    split = ((row, row["setting"].partition("=")) for row in found)
    return tuple(Override(row["datname"], row["rolname"], name, value) for row, (name, _, value) in split)


async def _standbys(sql: SqlLink) -> tuple[StandbyFacts, ...]:
    """Read the standbys that are connected to the primary, without the connections of the guard."""
    found = await sql.rows(
        "SELECT application_name, state, sync_state, flush_lsn IS NOT NULL AS confirms"
        " FROM pg_stat_replication WHERE state IS NOT NULL AND (replay_lsn - '0/0')::int8 IS DISTINCT FROM %s",
        STAND_IN,
    )
    return tuple(StandbyFacts(**row) for row in found)


async def _tablespaces(sql: SqlLink) -> tuple[str, ...]:
    """Describe each user-defined tablespace as "NAME at LOCATION"."""
    found = await sql.rows(
        "SELECT spcname, pg_tablespace_location(oid) AS location FROM pg_tablespace WHERE spcname NOT LIKE 'pg\\_%%'"
    )
    return tuple(f"{row['spcname']} at {row['location']}" for row in found)


async def _size(sql: SqlLink) -> int | None:
    """Return the total size of all databases in bytes, or None if our role cannot read it."""
    try:
        (row,) = await sql.rows("SELECT sum(pg_database_size(oid))::bigint AS size FROM pg_database")
    except ThreefoldError:
        return None
    return int(row["size"])


async def _databases(dsn: str, sql: SqlLink) -> tuple[DatabaseFacts, ...]:
    """Collect the facts of each database that allows connections, with a session in each.

    Indexes and tables are visible only from within their database.
    """
    found = await sql.rows("SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY datname")
    return tuple([await _database(dsn, row["datname"]) for row in found])


async def _database(dsn: str, name: str) -> DatabaseFacts:
    """Find one database's invalid unique indexes and application, or why it cannot be read."""
    try:
        async with read_only_session(dsn, dbname=name, timeout_s=10) as inside:
            invalid = await inside.rows(
                "SELECT c.oid::regclass::text AS name FROM pg_index JOIN pg_class c ON c.oid = indexrelid"
                " WHERE indisunique AND NOT indisvalid AND relkind = 'i'"
                " AND indrelid NOT IN (SELECT relid FROM pg_stat_progress_create_index WHERE relid <> 0) ORDER BY 1"
            )
            application = await application_in(inside, name)
    except ThreefoldError as error:
        return DatabaseFacts(name, unseen=error.message)
    return DatabaseFacts(name, application=application, invalid_indexes=tuple(row["name"] for row in invalid))
