"""Decides where the erasures of a database are recorded, so that a trial on a copy erases no customer of production.

The CRM's own connection is judged, and not only the primary of the settings: a copy is often served with production's
folder and another [crm] dsn. The system identifier and the start of the postmaster identify a server.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.protect.production.judgement import judge_primary, read_postmaster
from threefold.protect.production.life import start_of_primary
from threefold.protect.production.standing import Role
from threefold.protect.reports.leader_beacon import find_leader
from threefold.settings.components import Components, active_site_reader
from threefold_crm.request_context import Connection
from threefold_crm.wiring import ledger_mark

_IDENTITY: Final = f"SELECT system_identifier, {STARTED_SQL} AS started FROM pg_control_system()"  # noqa: S608


class Reach(Enum):
    """How far an erasure is recorded. Each value includes those before it."""

    DATABASE = auto()  # a copy, which may share the ledger's file with production
    FILE = auto()  # a database that the stores do not protect at present
    STORES = auto()  # production


_BY_ROLE: Final = {
    Role.PRODUCTION: Reach.STORES,
    Role.CANDIDATE: Reach.FILE,
    Role.REPLACED: Reach.FILE,
    Role.COPY: Reach.DATABASE,
}


async def reach_of(connection: Connection, parts: Components) -> Reach:
    """Judge the server of ``connection``. Raises a ThreefoldError if its standing is unknown."""
    (server,) = await (await connection.execute(_IDENTITY)).fetchall()
    leader, is_certain = await find_leader(parts.stores, parts.keyring)
    if not is_certain:
        raise _unknown()
    if leader is None:
        return Reach.FILE
    if server["system_identifier"] != leader.system_identifier:
        is_copy = await ledger_mark.comes_from(connection, leader.system_identifier)
        return _reach_of_other_system(parts, is_copy=is_copy)
    if server["started"] == start_of_primary(leader):
        return Reach.STORES
    return await _reach_by_standing(server["started"], parts)


def _reach_of_other_system(parts: Components, *, is_copy: bool) -> Reach:
    """Judge a server whose system identifier is not the log's. ``is_copy``: its data comes from that system."""
    if parts.settings.source is not None:  # the CRM uses the managed database, and the log is that of its replica
        return _BY_ROLE[guard_files(parts.settings).role() or Role.PRODUCTION]
    return Reach.DATABASE if is_copy else Reach.FILE


async def _reach_by_standing(started: str, parts: Components) -> Reach:
    """Judge a server that the leader's beacon does not show, by asking the primary of the active site."""
    site = await active_site_reader(parts)()
    if site.primary is None or site.under_way:
        raise _unknown()
    postmaster = await read_postmaster(site.primary.dsn)
    if postmaster is None:
        raise _unknown()
    if postmaster.started != started:
        return Reach.DATABASE
    judgement = await judge_primary(site.primary, parts.stores, parts.keyring, parts.clock)
    if judgement.contested and not judgement.standing.needs_person:
        raise _unknown()
    return _BY_ROLE[judgement.standing.role]


def _unknown() -> Unavailable:
    return Unavailable("it is unknown whether this database is production", hint="see `threefold status`")
