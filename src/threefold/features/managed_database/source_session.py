"""SQL sessions on the source and on the copy. Both format values alike, so that their text can be compared.

A read on the source is cancelled when a migration waits for its locks (`yielding`): the application's queries would
queue behind it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Final

import psycopg
from psycopg.rows import namedtuple_row

from threefold.features.managed_database.config import SourceConfig
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.network.deadline import shut_down
from threefold.kernel.output.sql_text import literal
from threefold.kernel.output.words import first_line
from threefold.kernel.postgres_versions import MAJORS, require_known
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import has_several, sole_primary_dsn
from threefold.postgres.pooler import is_pooled

APPLICATION: Final = "threefold source"

_BOTH: Final = {
    "search_path": "pg_catalog",
    "standard_conforming_strings": "on",
    "DateStyle": "ISO",
    "IntervalStyle": "postgres",
    "TimeZone": "UTC",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "xmloption": "content",
    "row_security": "off",  # a policy raises an error instead of hiding rows
    "statement_timeout": "0",
    "transaction_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",
    "tcp_keepalives_idle": "30",  # the server frees the locks and slots of a lost host
    "tcp_keepalives_interval": "5",
    "jit": "off",
}
# The application's queries queue behind a waiting lock request. Commits must not wait for the subscription, which may
# be waiting for this session.
_SOURCE: Final = {**_BOTH, "lock_timeout": "500ms", "synchronous_commit": "local"}
_COPY: Final = {
    **_BOTH,
    "lock_timeout": "0",
    "synchronous_commit": "on",
    "session_replication_role": "replica",  # triggers and foreign keys have run on the source
    "client_min_messages": "warning",  # the only sign of a cancelled wait for the stores
    "check_function_bodies": "off",
    "client_connection_check_interval": "2s",
}
# SQLSTATE classes after which the same statement may succeed: connection, deadlock, resources, shutdown, I/O.
_TRANSIENT: Final = ("08", "40", "53", "55P03", "57", "58")
_POOL_PROBES: Final = 5

# psycopg warns of the connection that `SourceSession.cancel_safe` ends on purpose.
logging.getLogger("psycopg").addFilter(  # noqa: TID251
    lambda record: not str(record.msg).startswith("query cancellation interrupted")
)


_POLL_S: Final = 0.3  # less than deadlock_timeout, after which PostgreSQL could abort the migration


class SourceSession(psycopg.AsyncConnection[Any]):
    """A connection in autocommit mode. Queries have no parameters, because replication connections allow none."""

    async def rows(self, query: str) -> list[Any]:
        """Run one or more statements, and return the first one's rows as named tuples, or none if it has no result."""
        cursor = await self.execute(query.encode())
        return await cursor.fetchall() if cursor.description else []

    async def row(self, query: str) -> Any:
        """Run a query, and return its first row, or None."""
        return next(iter(await self.rows(query)), None)

    async def value(self, query: str) -> Any:
        """Run a query, and return the first column of its first row, or None."""
        row = await self.row(query)
        return None if row is None else row[0]

    async def attempt(self, statement: str) -> str:
        """Run a statement that may fail, in a savepoint, and return the server's refusal, or "" if it has succeeded.

        Transient errors are raised.
        """
        try:
            async with self.transaction():
                await self.rows(statement)
        except psycopg.Error as error:
            if is_transient(error):
                raise
            return message_of(error)
        return ""

    async def drain(self) -> None:
        """Wait until libpq has sent its buffer, which would otherwise grow to the size of a table. Other tasks run."""
        loop, descriptor, writable = asyncio.get_running_loop(), self.pgconn.socket, asyncio.Event()
        loop.add_writer(descriptor, writable.set)
        try:
            while await writable.wait() and self.pgconn.flush():
                writable.clear()
        finally:
            loop.remove_writer(descriptor)

    async def cancel_safe(self, *, timeout: float = 30.0) -> None:  # noqa: ASYNC109 - psycopg's signature
        """End the connection when psycopg wants to cancel a query, instead of sending a cancel request.

        A cancel request would wait for a silent server, and would end a commit's wait for the stores.
        """
        del timeout
        shut_down(self.pgconn.socket)

    async def wait(self, *args: Any, **options: Any) -> Any:
        """Wait for an operation of psycopg, and let a cancellation of the task come out as a cancellation.

        psycopg may replace it with the error that `cancel_safe` causes.
        """
        try:
            return await super().wait(*args, **options)
        except psycopg.Error as error:
            if isinstance(error.__context__, asyncio.CancelledError):
                raise asyncio.CancelledError from None
            raise


def on_source(config: SourceConfig, **options: str) -> AbstractAsyncContextManager[SourceSession]:
    """Open a session on the source, as a context. ``options`` are further parameters of the connection.

    Its waits for locks are short, and its commits do not wait for a synchronous standby.
    """
    return _session("the source", config.source_dsn, config.source_password, _SOURCE, options)


def on_copy(config: SourceConfig, database: str = "") -> AbstractAsyncContextManager[SourceSession]:
    """Open a superuser's session on the copy's server, as a context.

    ``database`` is by default the one of [system], from which databases are created and renamed.
    """
    return _session("the copy", config.copy_dsn, config.copy_password, _COPY, {"dbname": database} if database else {})


@asynccontextmanager
async def _session(
    server: str, dsn: str, password: str, settings: dict[str, str], options: dict[str, str]
) -> AsyncIterator[SourceSession]:
    """Connect to the source or the copy, check the server, apply the ``settings``, and close the session at the exit.

    ``server`` names it in errors. It refuses an unknown newer PostgreSQL, a role on the copy that is no superuser, and
    a source behind a pooler that shares sessions.
    """
    conninfo = checked_conninfo(dsn, application_name=APPLICATION, client_encoding="UTF8", **options)
    if settings is _COPY and has_several(conninfo):
        conninfo = await sole_primary_dsn(checked_conninfo(conninfo, **({"password": password} if password else {})))
    connect = partial(_connect, server, conninfo, password, is_source=settings is _SOURCE)
    session = await connect()
    try:
        if (major := session.info.server_version // 10000) > MAJORS[-1]:  # the preflight reports an older one
            require_known(major, server)
        if settings is _COPY and session.info.parameter_status("is_superuser") != "on":
            text = f"role {session.info.user} is no superuser of the copy's server"
            raise BadInput(text, hint="set copy_user and copy_password in [source]")
        if settings is _SOURCE and not options and await is_pooled(session):
            async with await connect() as other:
                await refuse_shared(session, other)
        pairs = ", ".join(f"({literal(name)}, {literal(value)})" for name, value in settings.items())
        await session.rows(
            f"SELECT pg_catalog.set_config(name, value, false) FROM (VALUES {pairs}) s(name, value) "
            "WHERE pg_catalog.current_setting(name, true) IS NOT NULL"
        )
        yield session
    finally:
        await session.close()


async def _connect(server: str, conninfo: str, password: str, *, is_source: bool) -> SourceSession:
    """Open a connection in autocommit mode. Raises Unavailable, with a hint at the settings for this ``server``."""
    try:
        return await SourceSession.connect(
            conninfo, password=password or None, autocommit=True, row_factory=namedtuple_row, prepare_threshold=None
        )
    except psycopg.Error as error:
        reason = message_of(error).rpartition("failed: ")[2].removeprefix("FATAL: ")
        keys = "dsn and password" if is_source else "copy_user and copy_password"
        hint = f"check that the server runs and admits this host, and {keys} in [source]"
        raise Unavailable(f"cannot connect to {server}: {reason}", hint=hint) from None


async def refuse_shared(*sessions: SourceSession) -> None:
    """Raise Refused unless each of these sessions keeps a server process of its own.

    Through a transaction pooler, settings would reach other clients. A proxy gives each client its own process, and is
    accepted.
    """
    query = "SELECT pg_catalog.pg_backend_pid()"
    seen = {tuple([await each.value(query) for each in sessions]) for _ in range(_POOL_PROBES)}
    if len(seen) > 1 or len(set(seen.pop())) < len(sessions):
        raise Refused(
            "the source's address is that of a pooler, which shares sessions between clients",
            hint="set dsn in [source] to the provider's direct address",
        )


async def until_first(*work: Coroutine[Any, Any, None]) -> None:
    """Run until one coroutine returns or raises, and cancel the others."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel_all(tasks)


async def cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    """Cancel the tasks, and wait until all have ended.

    An error in a session's cleanup can replace a cancellation, so the cancellation is repeated.
    """
    while running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running, timeout=1)
    await asyncio.gather(*tasks, return_exceptions=True)


def is_transient(error: psycopg.Error) -> bool:
    """Return whether the same statement may succeed later, as after a lost connection, a deadlock or a timeout."""
    return error.sqlstate is None or error.sqlstate.startswith(_TRANSIENT)


def message_of(error: BaseException) -> str:
    """Return the first line of an error for the user. One without a text, such as a timeout, gets a general one."""
    return first_line(error) if str(error) else "no answer in time"


@asynccontextmanager
async def yielding(source: SourceSession, reader: str) -> AsyncIterator[None]:
    """While the block runs, cancel a reader's query on the source as soon as another session waits for its locks.

    ``reader`` is a condition on pg_stat_activity that selects the reader. ``source`` is another session, which is idle
    during the block.
    """
    cancel = (
        f"SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE {reader} AND usename = current_user "
        "AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_locks WHERE NOT granted)"
    )
    done = asyncio.Event()

    async def watch() -> None:
        """Every `_POLL_S` until the block ends, cancel the reader's query if it blocks another session."""
        while not done.is_set():
            try:
                await asyncio.wait_for(done.wait(), _POLL_S)
            except TimeoutError:
                await source.rows(cancel)

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        done.set()
        await task
