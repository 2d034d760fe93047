"""Connection pools and transactions of the CRM's database.

A change is saved when PostgreSQL confirms COMMIT without the warning that it stopped waiting for its synchronous
standby. In every other case the caller gets an error: `Unavailable` if nothing can have been written, `NotSaved` if
COMMIT was sent and the outcome is unknown. COMMIT has no statement timeout and runs in a shielded task, so a cancelled
request or an expired timeout does not interrupt a commit that would succeed.

Several hosts in the connection string are the servers of one replicated database. Writes and reads go to the primary.
While there is no primary, the most recent standby serves reads (server_monitor.py). While the monitor runs
(`ServerMonitor.run`), the pools are replaced as soon as another server becomes the primary, or the primary comes back.
This drops the old connections, including half-open ones, and avoids the reconnect delays of the pool.

`translate_error` translates errors of PostgreSQL into errors of the CRM. Before COMMIT is sent, an error means that
nothing was written. After that, only an error that PostgreSQL reports for the transaction means this; after a lost
connection the outcome is unknown (`NotSaved`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import select
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Final, Self
from uuid import UUID

import psycopg
from psycopg import errors, sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool, PoolTimeout

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.network.deadline import shut_down
from threefold_crm.model.crm_errors import Conflict, ConnectionLost, Invalid, NotSaved
from threefold_crm.model.permissions import Actor
from threefold_crm.model.uuid7 import uuid7
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql.server_monitor import ChosenServers, ServerMonitor

# Unique constraint: (field, message).
UNIQUE_CONSTRAINTS: Final[Mapping[str, tuple[str, str]]] = {
    "users_email": ("email", "another user has this email address"),
    "products_sku": ("sku", "another product has this SKU"),
    "tags_name": ("name", "a tag with this name already exists"),
    "prices_of_product": ("valid_from", "the product already has a price in this currency from that day"),
    "policies_of_case": ("priority", "a policy for this priority already exists"),
    "taggings_record": ("tag_id", "the record already has this tag"),
}
_TIMEOUT_ERRORS: Final = (errors.QueryCanceled, errors.LockNotAvailable)
_RETRY_ERRORS: Final = (errors.DeadlockDetected, errors.SerializationFailure)

_POOL_TIMEOUT_S = 5.0  # wait for a free connection
_STATEMENT_TIMEOUT_MS = 15_000
_COMMIT_TIMEOUT_S = 30.0  # longer than the failover of a store takes
_READ_POOL_TIMEOUT_S = 1.0  # wait for a connection to the primary before the standby is tried
_RETRY_INTERVAL_S = 0.1

# Settings of every session.
SESSION = (
    "-c timezone=UTC -c datestyle=ISO -c jit=off -c max_parallel_workers_per_gather=0"
    " -c idle_in_transaction_session_timeout=60s"
)
# TCP keepalives detect a server that disappeared without closing the connection.
_KEEPALIVE = {
    "keepalives_idle": "3",
    "keepalives_interval": "1",
    "keepalives_count": "3",
    "tcp_user_timeout": "5000",
    "connect_timeout": "3",
}


def _as_information(record: logging.LogRecord) -> bool:
    """Lower the pool's warning of each lost or refused connection. The CRM reports an outage once."""
    if record.levelno == logging.WARNING:
        record.levelno, record.levelname = logging.INFO, "INFO"
    return True


logging.getLogger("psycopg.pool").addFilter(_as_information)  # noqa: TID251

_READ_ONLY_OPTIONS = f"-c default_transaction_read_only=on -c statement_timeout={_STATEMENT_TIMEOUT_MS}"

_Pool = AsyncConnectionPool[Connection]


def translate_error(error: psycopg.Error, *, committing: bool = False) -> ThreefoldError:  # noqa: C901, PLR0911 - a table
    """The CRM's error for a PostgreSQL error. Raises ``error`` itself if only a bug in the CRM can cause it."""
    if isinstance(error, errors.UniqueViolation):
        return _duplicate(error)
    if isinstance(error, errors.ForeignKeyViolation):
        column = (error.diag.constraint_name or "").removeprefix(f"{error.diag.table_name}_").removesuffix("_fkey")
        return Invalid("a referenced record does not exist", {column: "record not found"})
    if isinstance(error, (errors.CheckViolation, errors.NotNullViolation)):
        return _not_allowed(error)
    if isinstance(error, errors.DataError):
        return Invalid("PostgreSQL cannot store a value", hint=(error.diag.message_primary or "").lower())
    if isinstance(error, _RETRY_ERRORS):
        return Unavailable("the change conflicted with a concurrent one; nothing was saved", hint="try again")
    if isinstance(error, errors.ReadOnlySqlTransaction):
        return Unavailable("the database does not accept changes at the moment", hint="wait a moment and try again")
    if isinstance(error, errors.InFailedSqlTransaction):
        return NotSaved("an earlier statement of the transaction failed; nothing was saved", hint="try again")
    if committing:
        return NotSaved(
            "the connection was lost before the change was confirmed",
            hint="retry with the same Idempotency-Key: the response says whether it was saved",
        )
    if isinstance(error, _TIMEOUT_ERRORS):
        return Unavailable(
            "the database took too long; the statement was cancelled", hint="request less, or try again later"
        )
    if isinstance(error, (psycopg.OperationalError, psycopg.InterfaceError)):
        return ConnectionLost("the connection to the database was lost; nothing was changed", hint="try again")
    raise error


def _not_allowed(error: psycopg.Error) -> ThreefoldError:
    name = error.diag.constraint_name or error.diag.column_name or ""
    if name == "login_off":
        return Conflict("this customer's login is deactivated", hint="an administrator can activate it under People")
    if name == "administrator_stays":
        message = "you cannot remove your own administrator rights, or those of the last administrator"
        return Conflict(message, hint="ask another administrator")
    if name == "seat_locked":
        hint = "unlock the seat on the page of an open incident"
        return Invalid("this login is a locked extra seat", {"active": f"is locked: {hint}"}, hint=hint)
    column = name.removeprefix(f"{error.diag.table_name}_").removesuffix("_check")
    return Invalid("a value is not allowed", {column: "this value is not allowed"})


def _duplicate(error: errors.UniqueViolation) -> ThreefoldError:
    name = error.diag.constraint_name or ""
    if name in UNIQUE_CONSTRAINTS:
        _, message = UNIQUE_CONSTRAINTS[name]
        return Conflict(message, hint="use another value, or change the existing record")
    if name.endswith("_pkey"):
        return Conflict("a record with this id already exists or existed", hint="generate a new id")
    return Conflict("the record already exists")


class Database:
    """The CRM's database.

    The callbacks in ``after_commit`` get the changes of every saved transaction. They must not block or raise.
    """

    def __init__(
        self,
        conninfo: str,
        clock: Clock,
        *,
        size: int = 10,
        commit_timeout_s: float = _COMMIT_TIMEOUT_S,
        wait: float = _POOL_TIMEOUT_S,
    ) -> None:
        """Prepare the connection pools and the monitor of the servers, without connecting yet.

        ``commit_timeout_s`` is the timeout of a commit, and ``wait`` the timeout for a free connection, both in
        seconds.
        """
        self.after_commit: list[Callable[[frozenset[RecordChange]], None]] = []
        self.watch = ServerMonitor(conninfo_of(conninfo, writable=False), clock)
        self.watch.turned.append(self._on_server_change)
        self.watch.silent.append(self._abort_statements)
        self._configured_conninfo = conninfo_of(conninfo, writable=True)
        self._clock = clock
        self._size = size
        self._commit_timeout_s = commit_timeout_s
        self._pool_timeout_s = wait
        self._commits: set[asyncio.Task[None]] = set()
        self._checked_out: dict[Connection, _Pool] = {}  # the pool of each connection in use
        self._standby_pool: tuple[str, _Pool] | None = None
        self._replacements: set[asyncio.Task[None]] = set()
        self._is_open = False
        self.waiting = 0  # callers that wait for a connection
        self._readers, self._writers = self._new_pools()

    @property
    def conninfo(self) -> str:
        """The connection string of the primary, as far as it is known."""
        found = self.watch.found
        if found is None or found.writer is None or len(self.watch.places) == 1:
            return self._configured_conninfo
        return make_conninfo(found.writer.conninfo, target_session_attrs="read-write")

    @property
    def conninfo_to_read(self) -> str:
        """The connection string of the server that currently serves reads."""
        found = self.watch.found
        if found is None or found.writer is not None or found.reader is None:
            return self.conninfo
        return found.reader.conninfo

    def _new_pools(self) -> tuple[_Pool, _Pool]:
        to_write = self.conninfo
        # libpq does not accept a session as "read-write" if its transactions are read-only by default.
        to_read = to_write.replace("target_session_attrs=read-write", "target_session_attrs=primary")
        return self._pool(to_read, _READ_ONLY_OPTIONS, min_size=1), self._pool(to_write, "")

    def _pool(self, conninfo: str, options: str, *, min_size: int = 0) -> _Pool:
        return AsyncConnectionPool(
            make_conninfo(conninfo, options=f"{SESSION} {options}"),
            connection_class=psycopg.AsyncConnection[Row],
            kwargs={"autocommit": True, "row_factory": dict_row},
            min_size=min_size,
            max_size=self._size,
            timeout=self._pool_timeout_s,
            max_waiting=self._size * 20,
            reconnect_timeout=2,  # short: the next request starts a new attempt, so back-off pauses stay short
            open=False,
            name="crm",
        )

    async def open(self) -> None:
        """Open the pools without waiting for the database. Early requests wait for a connection themselves."""
        self._is_open = True
        await self._readers.open(wait=False)
        await self._writers.open(wait=False)

    async def close(self) -> None:
        """Close the pools. Pending commits get two seconds; the server completes any that take longer."""
        self._is_open = False
        if self._commits:
            await asyncio.wait(self._commits, timeout=2)
        for task in [*self._commits, *self._replacements]:
            task.cancel()
        await asyncio.gather(*self._replacements, return_exceptions=True)
        for pool in (self._readers, self._writers, *([self._standby_pool[1]] if self._standby_pool else [])):
            await pool.close()

    def _on_server_change(self, found: ChosenServers) -> None:
        """Replace the pools when there is a new primary, or when the primary is back."""
        if self._is_open and found.writer is not None:
            task = asyncio.create_task(self._replace_pools())
            self._replacements.add(task)
            task.add_done_callback(self._replacements.discard)

    def _abort_statements(self, address: str) -> None:
        """Abort the statements that wait for a server that has stopped responding. They have no client-side timeout.

        The outcome of a pending commit is then unknown, as after any lost connection.
        """
        for connection in [each for each in self._checked_out if not each.closed]:  # a closed one has no socket
            info = connection.info
            if len(self.watch.places) == 1 or address in {f"{info.host}:{info.port}", f"{info.hostaddr}:{info.port}"}:
                shut_down(connection.pgconn.socket)

    async def _replace_pools(self) -> None:
        readers, writers = self._new_pools()
        await readers.open(wait=False)
        await writers.open(wait=False)
        old = (self._readers, self._writers)
        self._readers, self._writers = readers, writers
        for pool in old:
            await pool.close(timeout=0.5)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @asynccontextmanager
    async def read(self) -> AsyncIterator[Connection]:
        """A connection for reads. Each statement runs in its own read-only transaction, with a statement timeout."""
        connection = await self._take_reader()
        try:
            yield connection
        except psycopg.Error as error:
            raise translate_error(error) from error
        finally:
            await self._release(connection)

    async def _take_reader(self) -> Connection:
        """A connection to the primary, or to the standby while there is no primary."""
        found = self.watch.found
        if found is None:
            return await self._take(self._readers)
        if found.writer is not None:
            with contextlib.suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(_READ_POOL_TIMEOUT_S):
                    return await self._take(self._readers)
            found = await self.watch.check()
        deadline = self._clock.monotonic() + self._pool_timeout_s
        while found.reader is None and self._clock.monotonic() < deadline:
            await self._clock.sleep(_RETRY_INTERVAL_S)
            found = await self.watch.check()
        if found.writer is not None:
            return await self._take(self._readers)
        if found.reader is None:
            raise Unavailable("the database does not answer", hint="wait a moment and try again")
        return await self._take(await self._open_standby_pool(found.reader.conninfo))

    async def _open_standby_pool(self, conninfo: str) -> _Pool:
        if self._standby_pool is not None and self._standby_pool[0] == conninfo:
            return self._standby_pool[1]
        old, pool = self._standby_pool, self._pool(conninfo, _READ_ONLY_OPTIONS)
        self._standby_pool = (conninfo, pool)
        await pool.open(wait=False)
        if old is not None:
            await old[1].close(timeout=0.5)
        return pool

    async def _wait_until_writable(self) -> None:
        """Wait until a write can be attempted. Raises Unavailable after a timeout.

        If a standby can serve reads, it raises immediately.
        """
        deadline = self._clock.monotonic() + self._pool_timeout_s
        while not self.watch.writable:
            found = self.watch.found
            if (found is not None and found.reader is not None) or self._clock.monotonic() > deadline:
                raise Unavailable(
                    "the database does not accept changes at the moment", hint="wait a moment and try again"
                )
            await self._clock.sleep(_RETRY_INTERVAL_S)
            await self.watch.check()

    @asynccontextmanager
    async def write(self, actor: Actor, reason: str = "") -> AsyncIterator[Tx]:
        """A write transaction. The end of the block commits and waits until it is saved; an exception rolls back.

        ``reason``: recorded in the data log.
        """
        tx = await self._start_transaction(actor, reason)
        connection, commit_started = tx.connection, False
        try:
            try:
                yield tx
            except psycopg.Error as error:
                raise translate_error(error) from error
            commit = asyncio.create_task(self._commit(connection, tx))
            self._commits.add(commit)
            commit.add_done_callback(self._commit_finished)
            commit_started = True
            await self._await_commit(commit)
        finally:
            if not commit_started:
                await asyncio.shield(self._roll_back(connection, bulky=tx.bulky))

    def _commit_finished(self, commit: asyncio.Task[None]) -> None:
        self._commits.discard(commit)
        if not commit.cancelled():
            commit.exception()  # marks it as retrieved, so that asyncio does not log it if the request was cancelled

    async def _start_transaction(self, actor: Actor, reason: str) -> Tx:
        """Take a connection and begin. If the connection breaks at BEGIN, a second one is tried: this is safe."""
        for last_attempt in (False, True):
            await self._wait_until_writable()
            connection = await self._take(self._writers)
            try:
                return await self._begin(connection, actor, reason)
            except BaseException as error:
                await asyncio.shield(self._roll_back(connection))
                if isinstance(error, psycopg.Error) and (last_attempt or not connection.closed):
                    raise translate_error(error) from error
                if not isinstance(error, psycopg.Error):
                    raise
        raise AssertionError  # not reached

    async def _begin(self, connection: Connection, actor: Actor, reason: str) -> Tx:
        """Begin the transaction and set its variables in one round trip."""
        statement = sql.SQL(
            "BEGIN; SET LOCAL statement_timeout = {}; SELECT set_config('crm.user', {}, true),"
            " set_config('crm.device', {}, true), set_config('crm.reason', {}, true), now() AS now"
        ).format(_STATEMENT_TIMEOUT_MS, _text(actor.user), _text(actor.device), reason)
        cursor = await connection.execute(statement)
        while cursor.nextset():  # psycopg has one result set per statement; the last one has the time
            pass
        now: datetime = (await cursor.fetchall())[0]["now"]
        milliseconds = int(now.timestamp() * 1000)
        return Tx(connection, actor, now, lambda: uuid7(milliseconds, int(self._clock.new_id(), 16)))

    async def _commit(self, connection: Connection, tx: Tx) -> None:
        """Commit, then return the connection to its pool."""
        changed = frozenset(tx.changed)
        warnings: list[str] = []

        def collect_warning(notice: psycopg.errors.Diagnostic) -> None:
            if notice.severity_nonlocalized == "WARNING":
                warnings.append(notice.message_primary or "")

        connection.add_notice_handler(collect_warning)
        try:
            cursor = await connection.execute("SET LOCAL statement_timeout = 0; COMMIT")
            while cursor.nextset():
                pass
            if cursor.statusmessage != "COMMIT":
                raise NotSaved("the transaction failed before the commit; nothing was saved", hint="try again")
            if warnings:
                raise NotSaved(
                    f"the database did not confirm that the change is durable: {warnings[0]}",
                    hint="retry with the same Idempotency-Key: the response says whether it was saved",
                )
        except psycopg.Error as error:
            raise translate_error(error, committing=True) from error
        finally:
            connection.remove_notice_handler(collect_warning)
            await self._roll_back(connection, bulky=tx.bulky)
        for callback in self.after_commit:
            callback(changed)

    async def _await_commit(self, commit: asyncio.Task[None]) -> None:
        try:
            async with asyncio.timeout(self._commit_timeout_s):  # Python 3.11's wait_for can drop a cancellation
                await asyncio.shield(commit)
        except TimeoutError:
            raise NotSaved(
                f"the change was not confirmed within {self._commit_timeout_s:.0f} s",
                hint="retry with the same Idempotency-Key: the response says whether it was saved",
            ) from None

    async def _roll_back(self, connection: Connection, *, bulky: bool = False) -> None:
        """Roll back an open transaction and return the connection to its pool, which discards broken ones."""
        try:
            if connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE and not connection.closed:
                await connection.execute("ROLLBACK")
            if bulky:
                await connection.close()
        except psycopg.Error:
            await connection.close()
        await self._release(connection)

    async def _take(self, pool: _Pool) -> Connection:
        self.waiting += 1
        try:
            connection = await _working_connection(pool)
        finally:
            self.waiting -= 1
        self._checked_out[connection] = pool
        return connection

    async def _release(self, connection: Connection) -> None:
        pool = self._checked_out.pop(connection, None)
        if pool is not None:
            await pool.putconn(connection)


def conninfo_of(conninfo: str, *, writable: bool) -> str:
    """Add keepalives and, for several hosts, the choice of the writable one. Existing parameters are kept."""
    given = conninfo_to_dict(conninfo)
    several = "," in str(given.get("host") or given.get("hostaddr") or "")
    target = {"target_session_attrs": "read-write"} if writable and several else {}
    defaults = {**_KEEPALIVE, **target}
    return make_conninfo(conninfo, **{name: value for name, value in defaults.items() if name not in given})


async def _working_connection(pool: _Pool) -> Connection:
    """Take a working connection from the pool. Connections that the server has closed in the meantime are discarded."""
    try:
        for _ in range(pool.max_size + 1):
            connection = await _next_connection(pool)
            alive = False
            try:
                alive = await _alive(connection)
            finally:  # also if the caller is cancelled during the check
                if not alive:
                    await connection.close()
                    await pool.putconn(connection)
            if alive:
                return connection
    except (PoolTimeout, psycopg.Error) as error:
        raise Unavailable("the database does not answer", hint="wait a moment and try again") from error
    raise Unavailable("the database closes its connections", hint="wait a moment and try again")


async def _next_connection(pool: _Pool) -> Connection:
    """The pool waits with `asyncio.wait_for`, which in Python 3.11 drops a cancellation that coincides with its result.

    A background loop would then go on, and the task that has cancelled it would wait forever.
    """
    task = asyncio.current_task()
    cancellations = task.cancelling() if task else 0
    connection = None
    try:
        connection = await pool.getconn()
    finally:  # also if the result is an error, such as that of a pool that was closed after a fail-over
        if task and task.cancelling() > cancellations:
            if connection is not None:
                await pool.putconn(connection)
            raise asyncio.CancelledError
    return connection


async def _alive(connection: Connection) -> bool:
    """Whether the connection is open. Usually this sends nothing.

    If an idle connection has readable data, either the server has closed it or a TLS record is left over. Only then an
    empty query is sent, to tell the two apart.
    """
    if connection.closed:
        return False
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    if not poll.poll(0):
        return True
    try:
        await connection.execute("SELECT")
    except psycopg.Error:
        return False
    return True


def _text(value: UUID | None) -> str:
    return "" if value is None else str(value)
