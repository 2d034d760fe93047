"""Asks each host of a connection string, for cluster_rules.py. Read-only."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.postgres import hosts
from threefold.postgres.host_choice import Host
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.rule_grants import rules_database
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.protect.primary.cluster_manager import SIGNS_QUERY, Manager, recognise
from threefold.protect.primary.primary_facts import SETTINGS, NodeFacts

_TIMEOUT_S: Final = 8.0
_APPLICATION: Final = "threefold check"
_NODE: Final = """
SELECT pg_is_in_recovery() AS in_recovery, (SELECT system_identifier FROM pg_control_system()) AS system,
       pg_postmaster_start_time()::text AS started, (SELECT conninfo FROM pg_stat_wal_receiver) AS upstream,
       ARRAY(SELECT slot_name::text FROM pg_replication_slots) AS slots,
       (SELECT json_object_agg(name, setting) FROM pg_settings WHERE name = ANY(%s)
           AND source NOT IN ('global', 'user', 'database', 'database user', 'client')) AS settings
"""
_WRITTEN: Final = "SELECT lower(name) AS name FROM pg_file_settings WHERE sourcefile ~ 'postgresql.auto.conf$'"
_MEMBER: Final = re.compile(r"(?:^| )application_name=(?:'((?:[^'\\]|\\.)*)'|(\S+))")


async def manager_in(sql: SqlLink) -> Manager | None:
    """Ask over an open session which tool manages the server; None for a plain server. Raises ThreefoldError."""
    return recognise((await sql.rows(SIGNS_QUERY))[0])


async def manager_at(dsn: str, *, timeout_s: float = _TIMEOUT_S) -> Manager | None:
    """Connect to ``dsn`` and ask which tool manages the server; None for a plain one. Raises ThreefoldError."""
    async with read_only_session(dsn, application_name=_APPLICATION, timeout_s=timeout_s) as sql:
        return await manager_in(sql)


async def managed_nodes(dsn: str) -> dict[str, Manager]:
    """Return the manager of each host of ``dsn`` that has one and answers within seconds, by the host's name."""

    async def ask(host: Host) -> Manager | None:
        """Return the manager of one host, or None if it has none or does not answer."""
        with suppress(ThreefoldError):
            return await manager_at(host.dsn, timeout_s=hosts.SURVEY_S)
        return None

    named = hosts.split(dsn)
    answers = await asyncio.gather(*map(ask, named))
    return {host.name: manager for host, manager in zip(named, answers, strict=True) if manager}


async def query_nodes(dsn: str) -> tuple[NodeFacts, ...]:
    """Collect the facts of each host of ``dsn``, in their order. Raises BadInput for an invalid ``dsn``."""
    return tuple(await asyncio.gather(*map(_node, dict.fromkeys(hosts.split(dsn)))))


async def _node(host: Host) -> NodeFacts:
    """Collect one host's role, settings and slots, and test its replication login. An error becomes a fact."""
    try:
        async with read_only_session(host.dsn, application_name=_APPLICATION, timeout_s=_TIMEOUT_S) as sql:
            (row,) = await sql.rows(_NODE, list(SETTINGS))
            manager = await manager_in(sql)
    except ThreefoldError as error:
        return NodeFacts(host.name, error=error)
    altered = [*manager.altered, *await _written(host)] if manager else []
    member = _MEMBER.search(row["upstream"] or "")
    return NodeFacts(
        host.name,
        in_recovery=row["in_recovery"],
        system=row["system"],
        started=row["started"],
        member=(member[1] or member[2] or "").lower() if member else "",
        manager=manager,
        settings=row["settings"],
        altered=frozenset(altered),
        slots=tuple(row["slots"]),
        replication_error=await _replication_error(host),
    )


async def _written(host: Host) -> list[str]:
    """List the settings of ALTER SYSTEM, also those that await a reload, if our role may read them in any database."""
    with suppress(ThreefoldError):
        database = await rules_database(host.dsn, _APPLICATION)
        session = read_only_session(host.dsn, dbname=database, application_name=_APPLICATION, timeout_s=_TIMEOUT_S)
        async with session as sql:
            return [each["name"] for each in await sql.rows(_WRITTEN)]
    return []


async def _replication_error(host: Host) -> ThreefoldError | None:
    """Try a replication login on a host, and return its error, or None if it succeeds."""
    try:
        async with await ReplicationLink.connect(host.dsn, application_name=_APPLICATION):
            return None
    except ThreefoldError as error:
        return error
