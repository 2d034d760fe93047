"""Reads from the primary which files its rows refer to, without getting in the application's way.

A query holds a lock for which a migration would wait, and every commit on that table behind it. So the paths go to a
temporary file before they are looked up, each statement has a time limit, and the query ends when a session waits.

`databases_of` finds the databases in which a set's query runs (protect/applications/database_pattern.py). A pattern
also matches the databases of other applications. They are told apart by the catalogue, because a failing query would
write an error to the primary's log at each lookup.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from math import ceil
from typing import Any, Final, TypeVar

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.network.deadline import shut_down
from threefold.kernel.output.sql_text import identifier
from threefold.kernel.output.words import first_line
from threefold.postgres import maintenance
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.login_refusal import is_by_access_rule
from threefold.postgres.sql import read_only_session
from threefold.postgres.text_loader import with_text
from threefold.protect.applications.database_pattern import includes, is_pattern
from threefold.protect.applications.known_applications import Application
from threefold.protect.files.rows.references import (
    Connection,
    QueryName,
    batches,
    is_row_security,
    normalised,
    read_only,
)
from threefold.protect.files.rows.row_findings import RowSource

T = TypeVar("T")

_CONNECT_S: Final = 10
_SESSION_S: Final = 900.0
_STATEMENT_S: Final = 60.0
_LOCK_S: Final = 2.0
_GIVE_WAY_S: Final = 0.1  # between two looks for a waiting session
_MAX_PLACES: Final = 100
_LIMITS: Final = """
SET LOCAL statement_timeout = {statement_ms}; SET LOCAL lock_timeout = {lock_ms};
SET LOCAL idle_in_transaction_session_timeout = '10s';
SET LOCAL max_parallel_workers_per_gather = 0; SET LOCAL jit = off; SET LOCAL cursor_tuple_fraction = 1
"""
_GIVE_WAY: Final = f"""
SELECT pg_catalog.pg_cancel_backend(%(pid)s)
WHERE EXISTS (SELECT FROM pg_catalog.pg_locks WHERE NOT granted AND %(pid)s = ANY(pg_catalog.pg_blocking_pids(pid)))
   OR pg_catalog.current_database() IN ({maintenance.LOCKED_DATABASES})
"""  # noqa: S608 - only constants
_ELSEWHERE: Final = QueryName("the query for files at another provider", "this version of the application is not known")
_WORDS: Final = re.compile(
    r"""--[^\n]* | /\*.*?\*/ | [Ee]'(?:[^'\\]|\\.|'')*' | '[^']*' | (?P<tag>\$\w*\$).*?(?P=tag)  # comments and literals
    | "(?P<quoted>(?:[^"]|"")+)" | (?P<plain>[\w$]+)""",
    re.VERBOSE | re.DOTALL,
)
_NAMED_TABLES: Final = """
SELECT nspname, relname, pg_catalog.has_schema_privilege(n.oid, 'USAGE') AS usable
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND relname = ANY(%(words)s)
  AND (nspname = ANY(%(words)s) OR pg_catalog.pg_table_is_visible(c.oid))
  AND NOT (pg_catalog.has_table_privilege(c.oid, 'SELECT') AND pg_catalog.has_schema_privilege(n.oid, 'USAGE'))
ORDER BY 1, 2
"""

_APPLICATION_NAME: Final = "threefold lookup"
# A limit of -2 marks a database whose DROP was interrupted.
OPEN_DATABASES: Final = """
SELECT datname FROM pg_database
WHERE datallowconn AND datconnlimit <> -2 AND has_database_privilege(oid, 'CONNECT') AND NOT datistemplate ORDER BY 1
"""
_TABLES: Final = """
SELECT relname FROM pg_catalog.pg_class
WHERE relname = ANY(%s) AND relkind IN ('r', 'p', 'v', 'm')
  AND relnamespace::regnamespace::text NOT IN ('pg_catalog', 'information_schema')
"""


async def on_primary(dsn: str, database: str, clock: Clock, work: Callable[[Connection], Coroutine[Any, Any, T]]) -> T:
    """Run ``work`` with a connection to a database on the primary, and return its result.

    The work is ended after `_SESSION_S`, or as soon as it holds up another session. Raises ThreefoldError.
    """
    async with await _connect(dsn, database) as connection, await _connect(dsn, database) as watching:
        task = asyncio.create_task(work(with_text(connection)))
        watch = asyncio.create_task(_give_way(watching, connection.info.backend_pid, clock))
        try:
            await asyncio.wait([task, watch], timeout=_SESSION_S, return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
            raise Unavailable(watch.result() if watch.done() else f"the query took more than {_SESSION_S:g} s")
        finally:
            await asyncio.gather(_end(task, connection), _end(watch, watching))


async def _give_way(watching: Connection, pid: int, clock: Clock) -> str:
    """Cancel the query of a server process as soon as another one waits for it. Returns why the query has to end."""
    try:
        while not (await watching.execute(_GIVE_WAY, {"pid": pid})).rowcount:
            await clock.sleep(_GIVE_WAY_S)
    except psycopg.Error as error:
        return f"the query was ended: {first_line(error)}"
    return "the query was ended, because another session needed its table or database"


async def _end(task: asyncio.Task[Any], connection: Connection) -> None:
    """End a task that uses ``connection``, by shutting down its socket if a statement or a transaction is open.

    Cancelling the task during a statement would wait for a primary that may be gone.
    """
    if connection.info.transaction_status is TransactionStatus.IDLE:
        task.cancel()
    elif not connection.closed:
        shut_down(connection.pgconn.socket)
    await asyncio.gather(task, return_exceptions=True)


async def read_paths(connection: Connection, name: str, query: str, keep: Callable[[list[bytes]], None]) -> None:
    """Give all paths of a set's query to ``keep``, in parts and in another thread. Raises ThreefoldError."""
    async with _limited(connection, QueryName.of_set(name), query, _STATEMENT_S):
        async for batch in batches(connection, await normalised(connection, name, query)):
            await asyncio.to_thread(keep, [each.path for each in batch])


async def count_elsewhere(connection: Connection, application: Application, statement_s: float) -> Counter[str]:
    """Count the application's rows whose files are in a bucket or at another provider, by that place.

    Each query may take ``statement_s``. Raises ThreefoldError.
    """
    found = Counter[str]()
    for query in filter(None, (each.elsewhere for each in application.files)):
        async with _limited(connection, _ELSEWHERE, query, statement_s):
            await connection.execute("SET LOCAL search_path = pg_catalog")
            for row in await (await connection.execute(f"{query} LIMIT {_MAX_PLACES}")).fetchall():
                found[row["place"]] += row["rows"]
    return found


async def _connect(dsn: str, database: str) -> Connection:
    """Open a connection for a lookup to one database on the primary. Raises Unavailable."""
    more = {"dbname": database, "application_name": "threefold lookup", "connect_timeout": str(_CONNECT_S)}
    conninfo = checked_conninfo(await primary_dsn(dsn), **more)
    try:
        return await Connection.connect(conninfo, autocommit=True, prepare_threshold=None, row_factory=dict_row)
    except psycopg.Error as error:
        hint = "check the database's name, pg_hba.conf, and the role's right to connect: GRANT CONNECT ON DATABASE"
        raise Unavailable(f"cannot open database {database}: {first_line(error)}", hint=hint) from None


@asynccontextmanager
async def _limited(connection: Connection, name: QueryName, query: str, statement_s: float) -> AsyncIterator[None]:
    """Open a read-only transaction for ``query``, with time limits on its statements and on its waits for locks.

    If the role lacks a right, the error's hint has the GRANT.
    """
    lock_s = min(_LOCK_S, statement_s / 4)
    try:
        async with read_only(connection, name):
            await connection.execute(_LIMITS.format(statement_ms=ceil(1000 * statement_s), lock_ms=ceil(1000 * lock_s)))
            yield
    except BadInput as error:
        if not isinstance(cause := error.__cause__, psycopg.errors.InsufficientPrivilege) or is_row_security(cause):
            raise
        async with read_only(connection, name):
            grants = await _grants(connection, query)
        hint = "run `threefold up` with --admin, which grants only the columns that the query reads"
        hint += f"; or in database {connection.info.dbname}: {grants}" if grants else ""
        raise BadInput(cause.diag.message_primary or error.message, hint=hint) from None


def names_in(query: str) -> list[str]:
    """List the words of a query that can name a table or a schema: those outside its literals and comments."""
    names = (each for each in _WORDS.finditer(query) if each["quoted"] or each["plain"])
    return [each["quoted"].replace('""', '"') if each["quoted"] else each["plain"].lower() for each in names]


async def _grants(connection: Connection, query: str) -> str:
    """Write the GRANT statements that this role lacks to read the tables whose names occur in the query."""
    tables = await (await connection.execute(_NAMED_TABLES, {"words": names_in(query)})).fetchall()
    rights = [f"USAGE ON SCHEMA {identifier(each['nspname'])}" for each in tables if not each["usable"]]
    rights += [f"SELECT ON {identifier(each['nspname'])}.{identifier(each['relname'])}" for each in tables]
    return " ".join(f"GRANT {each} TO {identifier(connection.info.user)};" for each in dict.fromkeys(rights))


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
        names = [row["datname"] for row in await sql.rows(OPEN_DATABASES)]
    matching = [name for name in names if includes(rows.database, name, rows.without)]
    return [name for name in matching if await _shows_tables(dsn, name, rows.references)]


async def _shows_tables(dsn: str, database: str, query: str) -> bool:
    """Decide whether a database admits the role, and has a table that the query reads. Raises ThreefoldError."""
    try:
        async with read_only_session(dsn, dbname=database, application_name=_APPLICATION_NAME) as sql:
            return bool(await sql.rows(_TABLES, _possible_tables(query)))
    except ThreefoldError as error:
        if isinstance(error, BadInput) or is_by_access_rule(error):
            return False
        raise


def _possible_tables(query: str) -> list[str]:
    """List the words after the query's first FROM, among which are the names of its tables."""
    words = names_in(query)
    return words[words.index("from") + 1 :] if "from" in words else words
