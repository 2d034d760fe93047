"""Finds the databases in which a set's reference query runs (protect/applications/database_pattern.py).

A pattern also matches the databases of other applications. They are told apart by the catalogue, because a failing
query would write an error to the primary's log at each lookup.
"""

from __future__ import annotations

from typing import Final

import psycopg

from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.postgres.sql import read_only_session
from threefold.protect.applications.database_pattern import includes, is_pattern
from threefold.protect.files.rows.findings import RowSource
from threefold.protect.files.rows.queries import names_in
from threefold.protect.files.rows.references import Connection

_APPLICATION_NAME: Final = "threefold lookup"
# A limit of -2 marks a database whose DROP was interrupted.
_DATABASES: Final = """
SELECT datname FROM pg_database
WHERE datallowconn AND datconnlimit <> -2 AND has_database_privilege(oid, 'CONNECT') AND NOT datistemplate ORDER BY 1
"""
_TABLES: Final = """
SELECT relname FROM pg_catalog.pg_class
WHERE relname = ANY(%s) AND relkind IN ('r', 'p', 'v', 'm')
  AND relnamespace::regnamespace::text NOT IN ('pg_catalog', 'information_schema')
"""


async def has_tables(connection: Connection, query: str) -> bool:
    """Decide whether the connection's database has a table that the query reads. Raises psycopg.Error."""
    cursor = psycopg.AsyncCursor(connection)  # the cursors of an undo's connection take other placeholders
    await cursor.execute(_TABLES, [_possible_tables(query)])
    return bool(cursor.rowcount)


async def databases_of(dsn: str, rows: RowSource) -> list[str]:
    """List the primary's databases in which a set's query runs now. Raises ThreefoldError.

    A pattern leaves out the databases that do not admit the role; `threefold status` names those.
    """
    if not is_pattern(rows.database):
        return [rows.database]
    async with read_only_session(dsn, application_name=_APPLICATION_NAME) as sql:
        names = [row["datname"] for row in await sql.rows(_DATABASES)]
    matching = [name for name in names if includes(rows.database, name, rows.without)]
    return [name for name in matching if await _shows_tables(dsn, name, rows.references)]


async def _shows_tables(dsn: str, database: str, query: str) -> bool:
    """Decide whether a database admits the role, and has a table that the query reads. Raises ThreefoldError."""
    try:
        async with read_only_session(dsn, dbname=database, application_name=_APPLICATION_NAME) as sql:
            return bool(await sql.rows(_TABLES, _possible_tables(query)))
    except ThreefoldError as error:
        if isinstance(error, BadInput) or "pg_hba.conf" in error.message:
            return False
        raise


def _possible_tables(query: str) -> list[str]:
    """List the words after the query's first FROM, among which are the names of its tables."""
    words = names_in(query)
    return words[words.index("from") + 1 :] if "from" in words else words
