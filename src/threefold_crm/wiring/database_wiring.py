"""Opens the CRM's database from the settings, also for commands that serve no page."""

from __future__ import annotations

from psycopg.conninfo import make_conninfo

from threefold.kernel.clock import Clock
from threefold.postgres.hosts import primary_dsn, sole_primary_dsn
from threefold.settings.sections.sections import CrmSettings
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.crm_database import conninfo_of as database_conninfo

CONNECT_TIMEOUT_S = 5


def conninfo_of(settings: CrmSettings) -> str:
    """The connection string of the CRM's writable database. It contains the password: never log it."""
    return database_conninfo(all_hosts_of(settings), writable=True)


async def primary_of(settings: CrmSettings, *, sole: bool = False) -> str:
    """Return the CRM's connection string like `conninfo_of`, but for the one host that takes writes.

    Raises ThreefoldError; with ``sole`` also if two hosts take writes.
    """
    return await (sole_primary_dsn if sole else primary_dsn)(conninfo_of(settings), timeout_s=CONNECT_TIMEOUT_S)


def all_hosts_of(settings: CrmSettings) -> str:
    """Return the connection string of the settings with its password, also for hosts that take no writes."""
    crm = settings.crm
    secret = {"password": settings.secret(crm.password)} if crm.password else {}
    return make_conninfo(crm.dsn, **secret)


def database_of(settings: CrmSettings, clock: Clock, conninfo: str = "") -> Database:
    """Create the CRM's pool of database connections. ``conninfo`` defaults to all hosts of the settings."""
    return Database(conninfo or all_hosts_of(settings), clock, size=settings.crm.connections)
