"""Recognises the applications of a server by their tables. Read-only."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from math import inf

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.postgres import maintenance
from threefold.postgres.conninfo import database_name
from threefold.postgres.login_refusal import is_refusal
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.protect.applications.known_applications import Application, presets


@dataclass(frozen=True, slots=True)
class Recognised:
    """The applications of a server."""

    applications: tuple[Application, ...]
    unseen: tuple[str, ...]  # the databases that could not be read: whether they hold an application is unknown
    silent: tuple[str, ...] = ()  # those of them that refused nothing, but gave no answer in time


async def application_in(sql: SqlLink, database: str) -> Application | None:
    """Recognise a known application by its tables in the session's database, or return None.

    It reads only pg_class, so it needs no privilege.
    """
    rows = await sql.rows(
        "SELECT nspname, array_agg(relname::text) AS tables FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace"
        " WHERE relkind IN ('r', 'p') AND relname = ANY(%s) GROUP BY 1 ORDER BY nspname <> 'public', 1",
        [table for preset in presets().values() for table in preset.tables],
    )
    for row in rows:
        for preset in presets().values():
            if set(preset.tables) <= set(row["tables"]):
                return Application(preset, database, row["nspname"])
    return None


async def recognise(dsn: str, *, timeout_s: float = 10, within_s: float = inf) -> Recognised:
    """Find the known applications in all databases of a server, beginning with the database of ``dsn``.

    The databases that are not read after ``within_s`` count as unseen. Raises BadInput or Unavailable if the connection
    to the server fails.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + within_s
    async with read_only_session(dsn, timeout_s=timeout_s) as sql:
        rows = await sql.rows(
            "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY datname <> %s, oid",
            database_name(dsn),
        )
    found, unseen, silent = [], [], []
    for database in (row["datname"] for row in rows):
        try:
            if (left_s := deadline - now()) <= 0:
                raise Unavailable("no time is left")
            async with read_only_session(dsn, dbname=database, timeout_s=min(timeout_s, left_s)) as sql:
                found.append(await application_in(sql, database))
        except ThreefoldError as error:
            is_for_maintenance = database == maintenance.DATABASE and database != database_name(dsn)
            if not (is_for_maintenance and is_refusal(error)):  # pg_hba.conf often admits only the application's
                unseen.append(database)
            if isinstance(error, Unavailable) and not is_refusal(error):
                silent.append(database)
    return Recognised(tuple(filter(None, found)), tuple(unseen), tuple(silent))
