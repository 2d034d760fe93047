"""Opens sessions for questions about the whole server, and keeps them out of the application's way.

PostgreSQL copies, renames or drops a database only if no other session is in it. It locks the database, waits five
seconds for the sessions to leave, and then fails (CountOtherDBBackends in procarray.c). The owner may not end the
sessions of another role. So there are three rules:

1. A session uses the maintenance database ``postgres``. If that refuses the login or is locked, it uses ``template1``,
   and only then the database of the connection string. Any that `remember_spares` has named come last.
2. Outside ``postgres``, a session ends after its question (`may_stay`).
3. A session that stays includes `IN_THE_WAY` in its regular query, and leaves when that is true (`gives_way`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.clock import SystemClock
from threefold.postgres.direct_query import result_of
from threefold.postgres.login_refusal import RefusalKind, read_refusal

DATABASE: Final = "postgres"
TEMPLATE: Final = "template1"
# The databases that a statement is copying, renaming, moving or dropping.
LOCKED_DATABASES: Final = """
SELECT datname FROM pg_catalog.pg_locks JOIN pg_catalog.pg_database locked ON locked.oid = objid
WHERE classid = locked.tableoid AND mode IN ('ShareLock', 'AccessExclusiveLock')
"""
# Reading pg_locks briefly stops all locking in the server, so it is read only while such a statement runs.
IN_THE_WAY: Final = f"""
CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_stat_get_activity(NULL)
                   WHERE state = 'active' AND query ~* '(create|alter|drop)[[:space:]]+database')
     THEN pg_catalog.current_database() IN ({LOCKED_DATABASES}) ELSE false END
"""
SPARE_DATABASES: Final = """
ARRAY(SELECT datname::text FROM pg_catalog.pg_database
       WHERE datallowconn AND NOT datistemplate AND pg_catalog.has_database_privilege(oid, 'CONNECT')
         AND datname ~ '^[ -~]+$'  -- the encoding of other names is unknown
       ORDER BY oid LIMIT 3)
"""
# What PostgreSQL reads to plan our queries. A login alone needs only some of these.
_CATALOGS: Final = """
aggregate am amop amproc attribute cast class collation constraint index inherits language namespace opclass operator
opfamily proc range rewrite statistic_ext stats type
"""
_OPEN_CATALOGS: Final = " UNION ALL ".join(f"(SELECT FROM pg_catalog.pg_{name} LIMIT 0)" for name in _CATALOGS.split())

_AVOID_S: Final = 300.0  # each refused login is a line in the server's log
_LOCKED_AFTER_S: Final = 3.0
_SECOND_LOGIN_AFTER_S: Final = 1.0  # with the lead below, this fits into the callers' shortest limit of 2 s
_LEAD_S: Final = 0.5  # a server that resumes its work answers both logins, in any order
_TIME_LIMITS: Final = (b"55P03", b"57014")  # the SQLSTATEs of lock_timeout and statement_timeout
_MAX_LOCKED_S: Final = 86400

_Connection = psycopg.AsyncConnection[Any]
_Opener = Callable[[str], Coroutine[Any, Any, _Connection]]
_Place = tuple[str, ...]  # the host, port, role and database of a login

_clock: Final = SystemClock()
_avoided_until: Final[dict[_Place, float]] = {}
_spares: Final[dict[_Place, Sequence[str]]] = {}
_waiting_logins: Final[dict[tuple[asyncio.AbstractEventLoop, _Place], asyncio.Task[_Connection]]] = {}


class DatabaseLocked(psycopg.OperationalError):
    """The server answers, but a login waits, as it does while its database is being copied or reindexed."""


async def connect(conninfo: str, **options: Any) -> _Connection:
    """Open a session in autocommit mode in the first database that admits it. ``options`` are psycopg's.

    The caller has to limit the time. Raises psycopg.Error. If all databases refuse, that is the error of the one that
    ``conninfo`` names.
    """

    async def open_session(address: str) -> _Connection:
        return await psycopg.AsyncConnection.connect(address, autocommit=True, **options)

    named = str(conninfo_to_dict(conninfo).get("dbname", ""))
    errors: dict[str, psycopg.Error] = {}
    for database in _in_order(conninfo):
        try:
            connection = await _log_in(conninfo, database, open_session)
        except psycopg.Error as error:
            refusal = read_refusal(error)
            is_wrong_password = refusal is not None and refusal.kind is RefusalKind.WRONG_PASSWORD
            if (is_wrong_password and database == named) or not may_depend_on_database(error):
                raise
            errors[database] = error
        else:
            for refusing in errors:
                _avoid(conninfo, refusing)
            return connection
    if all(isinstance(error, DatabaseLocked) for error in errors.values()):
        raise psycopg.errors.ConnectionTimeout("connection timeout expired")
    raise errors[named]


def remember_spares(conninfo: str, databases: Sequence[str]) -> None:
    """Let this process's later sessions fall back on these databases, the server's answer to `SPARE_DATABASES`.

    The guard needs that without ``postgres``: a CREATE DATABASE locks template1 for as long as its commit waits.
    """
    _spares[_place(conninfo, "")] = databases


def may_depend_on_database(error: psycopg.Error) -> bool:
    """Decide whether a login that has failed with ``error`` might succeed in another database of the server."""
    if isinstance(error, DatabaseLocked):
        return True
    refusal = read_refusal(error)
    # The password may depend on the database too, through a password file. An empty answer is a broken connection.
    return refusal is not None and bool(refusal.answer) and not refusal.is_of_whole_server


def may_stay(conninfo: str, connection: _Connection, *, in_the_way: bool) -> bool:
    """Decide whether a session may stay open until its next question. The arguments are those of `gives_way`."""
    return not gives_way(conninfo, connection, in_the_way=in_the_way) and _database_of(connection) == DATABASE


def gives_way(conninfo: str, connection: _Connection, *, in_the_way: bool) -> bool:
    """Decide whether a session has to end although its presence is useful, as a sign that its process runs.

    ``conninfo`` has opened it, and ``in_the_way`` is its answer to `IN_THE_WAY`. It also ends when it is time to try a
    better database again.
    """
    database = _database_of(connection)
    if in_the_way:
        _avoid(conninfo, database)
        return True
    return database != DATABASE and _in_order(conninfo)[0] not in {database, ""}


def _database_of(connection: _Connection) -> str:
    return connection.pgconn.db.decode(errors="replace")


def _in_order(conninfo: str) -> list[str]:
    """List the databases to try, with those last that were not usable lately. "" stands for libpq's default."""
    named = str(conninfo_to_dict(conninfo).get("dbname", ""))
    databases = dict.fromkeys((DATABASE, TEMPLATE, named, *_spares.get(_place(conninfo, ""), ())))
    return sorted(databases, key=lambda database: _is_avoided(conninfo, database))


def _place(conninfo: str, database: str) -> _Place:
    given = conninfo_to_dict(conninfo)
    host = str(given.get("host") or given.get("hostaddr") or given.get("service"))
    # A resolved name is repeated for each of its addresses (dns.py).
    return host.partition(",")[0], str(given.get("port", "")).partition(",")[0], str(given.get("user")), database


def _avoid(conninfo: str, database: str) -> None:
    _avoided_until[_place(conninfo, database)] = _clock.monotonic() + _AVOID_S


def _is_avoided(conninfo: str, database: str) -> bool:
    return bool(_avoided_until) and _clock.monotonic() < _avoided_until.get(_place(conninfo, database), -inf)


async def _log_in(conninfo: str, database: str, open_session: _Opener) -> _Connection:
    """Log in to one database. Raises DatabaseLocked if that takes long, and the database is one that may be locked."""
    address = make_conninfo(conninfo, dbname=database or None)
    if database == DATABASE and not _is_avoided(conninfo, database):
        return await _log_in_unless_overtaken(address, conninfo, open_session)
    try:
        async with asyncio.timeout(_LOCKED_AFTER_S):
            connection = await _log_in_once(address, database, open_session)
    except TimeoutError:
        raise DatabaseLocked(f'database "{database}" is locked, for example because it is being copied') from None
    _avoided_until.pop(_place(conninfo, database), None)
    return connection


async def _log_in_unless_overtaken(address: str, conninfo: str, open_session: _Opener) -> _Connection:
    """Log in to ``postgres``. Raises DatabaseLocked if a later login to another database succeeds well before that.

    REINDEX and VACUUM FULL lock the catalogs of a database until their commit is confirmed, which may need this very
    session. A time limit could not distinguish that from a slow or lost server.
    """
    login = asyncio.create_task(_open_with_catalogs(address, open_session))
    other = asyncio.create_task(_another_database_admits(conninfo, open_session))
    try:
        await asyncio.wait({login, other}, return_when=asyncio.FIRST_COMPLETED)
        if login.done() or not other.result():
            return await login
    except asyncio.CancelledError:
        _abandon(login)
        raise
    finally:
        other.cancel()
    _abandon(login)
    _avoid(conninfo, DATABASE)
    raise DatabaseLocked(f'database "{DATABASE}" is locked, for example by REINDEX or VACUUM FULL')


async def _open_with_catalogs(address: str, open_session: _Opener) -> _Connection:
    """Log in, and wait until no lock on a catalog would hold up a query.

    Raises DatabaseLocked if the server ends that wait. Other errors of the query, such as a missing right, are ignored.
    """
    connection = await open_session(address)
    try:
        result = await result_of(connection.pgconn, _OPEN_CATALOGS)
    except BaseException:
        connection.pgconn.finish()
        raise
    if result.error_field(psycopg.pq.DiagnosticField.SQLSTATE) in _TIME_LIMITS:
        await connection.close()
        raise DatabaseLocked(f"a catalog is locked: {result.get_error_message()}")
    return connection


async def _another_database_admits(conninfo: str, open_session: _Opener) -> bool:
    """Wait for as long as a login should take, and then try whether a database other than ``postgres`` admits one."""
    await _clock.sleep(_SECOND_LOGIN_AFTER_S)
    for database in (each for each in _in_order(conninfo) if each != DATABASE):
        with suppress(psycopg.Error):
            await (await _log_in(conninfo, database, open_session)).close()
            await _clock.sleep(_LEAD_S)
            return True
    return False


def _abandon(login: asyncio.Task[_Connection]) -> None:
    """Cancel a login, and close its connection if it has succeeded all the same."""
    login.cancel()
    login.add_done_callback(_close)


def _close(ended: asyncio.Task[_Connection]) -> None:
    if not ended.cancelled() and ended.exception() is None:
        ended.result().pgconn.finish()


async def _log_in_once(address: str, database: str, open_session: _Opener) -> _Connection:
    """Log in, but only after an earlier login that still waits for this database has ended.

    The server's process waits for the lock even if its client has left. So repeated attempts during a long copy would
    use up max_connections. Instead, a cancelled login goes on in the background, and is closed when it succeeds.
    """
    key = asyncio.get_running_loop(), _place(address, database)

    def discard(ended: asyncio.Task[_Connection]) -> None:
        _waiting_logins.pop(key, None)
        _close(ended)

    if key in _waiting_logins:
        await asyncio.wait({_waiting_logins[key]})
    without_timeout = make_conninfo(address, connect_timeout=_MAX_LOCKED_S)
    login = asyncio.create_task(_open_with_catalogs(without_timeout, open_session))
    try:
        await asyncio.wait({login})
    except asyncio.CancelledError:
        _avoid(address, database)
        _waiting_logins[key] = login
        login.add_done_callback(discard)
        raise
    return login.result()
