"""Sends commands to a walsender and returns their results as plain values, with libpq's functions that do not block."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg
from psycopg import pq

from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.postgres import server_errors
from threefold.postgres.liveness import LivenessWatch, Work
from threefold.postgres.replication.socket_watch import SocketWatch

_COPYING = {pq.ExecStatus.COPY_IN, pq.ExecStatus.COPY_OUT, pq.ExecStatus.COPY_BOTH}


def tuples(result: pq.abc.PGresult) -> list[list[bytes | None]]:
    """Return the rows of a libpq result as lists of raw values, with None for NULL."""
    return [[result.get_value(row, column) for column in range(result.nfields)] for row in range(result.ntuples)]


def text(value: bytes | None) -> str:
    """Decode a value of a result that the protocol requires. Raises Damaged if it is NULL."""
    if value is None:
        raise Damaged("the primary's result lacks a value that the protocol requires")
    return value.decode()


def sqlstate(result: pq.abc.PGresult) -> str:
    """Return the SQLSTATE code of a failed command's result, or "" if it has none."""
    return (result.error_field(pq.DiagnosticField.SQLSTATE) or b"").decode()


class Wire:
    """The low-level side of one replication connection: it sends commands and waits for results without blocking.

    ``ask`` requests a keepalive when a stream is silent.
    """

    def __init__(self, connection: psycopg.AsyncConnection[tuple[object, ...]], ask: Callable[[], None]) -> None:
        """Take over an open replication connection, and start watching it for a silent server."""
        self.pg = connection.pgconn
        self.silence = LivenessWatch(connection, ask)
        self._connection = connection
        self._fd = self.pg.socket
        self._loop = asyncio.get_running_loop()
        self._flushing = False

    async def close(self) -> None:
        """Stop watching the socket and the server's silence, and close the connection."""
        self.silence.close()
        if self._flushing:
            self._loop.remove_writer(self._fd)
            self._flushing = False
        await self._connection.close()

    @contextmanager
    def notices(self) -> Iterator[list[str]]:
        """Collect the warnings and notices that the server sends during the context, in the list that it yields."""
        found: list[str] = []

        def collect(notice: pq.abc.PGresult) -> None:
            """Add the text of one warning or notice from the server to the list."""
            found.append(
                (notice.error_field(pq.DiagnosticField.MESSAGE_PRIMARY) or b"").decode(errors="surrogateescape")
            )

        before, self.pg.notice_handler = self.pg.notice_handler, collect
        try:
            yield found
        finally:
            self.pg.notice_handler = before

    async def rows(self, command: str, doing: str) -> list[list[bytes | None]]:
        """Run a command and return its rows. If it fails, raise an error that names the action ``doing``."""
        results = await self.run(command)
        for result in results:
            if result.status == pq.ExecStatus.FATAL_ERROR:
                raise refusal(doing, result)
        return tuples(results[0])

    async def run(self, command: str, work: Work = Work.COMMAND) -> list[pq.abc.PGresult]:
        """Send a command and return its results, up to the start of a COPY. There is always at least one.

        ``work`` decides how long the server may be silent. An error of the server is a result, and is not raised.
        Raises Unavailable if the connection is lost.
        """
        self.silence.work = work
        results: list[pq.abc.PGresult] = []
        try:
            self.pg.send_query(command.encode())
            self.flush()
            await self.collect(results)
        except psycopg.Error as error:
            raise broken(error) from None
        if not results:
            raise Unavailable("the primary closed the connection", hint="it is retried automatically")
        return results

    async def collect(self, results: list[pq.abc.PGresult]) -> None:
        """Wait for the server's results up to the end of the command or the start of a COPY, and append them."""
        while True:
            while self.pg.is_busy():
                await self.readable()
                self.pg.consume_input()
            result = self.pg.get_result()
            if result is None:
                return
            results.append(result)
            if result.status in _COPYING:
                return

    def flush(self) -> None:
        """Send queued data. What a full socket does not accept is sent once it is writable."""
        more = self.pg.flush() == 1
        if more and not self._flushing:
            self._loop.add_writer(self._fd, self._flush_later)
        elif not more and self._flushing:
            self._loop.remove_writer(self._fd)
        self._flushing = more

    def _flush_later(self) -> None:
        """Send more of the queued data now that the socket is writable. If that fails, stop trying."""
        try:
            self.flush()
        except psycopg.Error:
            self._loop.remove_writer(self._fd)
            self._flushing = False

    async def readable(self) -> None:
        """Wait until the socket is readable. The event loop watches the socket during this wait only."""
        ready = self.silence.waiting = self._loop.create_future()
        self._loop.add_reader(self._fd, _wake, ready)
        try:
            await ready
        finally:
            self._loop.remove_reader(self._fd)
            self.silence.waiting = None

    def watch(self, callback: Callable[[], None]) -> SocketWatch:
        """Return a watch that, once it runs, calls ``callback`` whenever this connection's socket is readable."""
        return SocketWatch(self._fd, self.silence, callback)

    async def yield_to_loop(self) -> None:
        """Let other tasks run."""
        ready = self._loop.create_future()
        self._loop.call_soon(_wake, ready)
        await ready


def refusal(doing: str, result: pq.abc.PGresult) -> ThreefoldError:
    """Convert the server's error ``result`` to Threefold's error. ``doing`` names the action for the message."""
    fields = (
        result.error_field(field) for field in (pq.DiagnosticField.MESSAGE_PRIMARY, pq.DiagnosticField.MESSAGE_DETAIL)
    )
    reason = ": ".join(field.decode(errors="replace") for field in fields if field)
    return server_errors.of_command(doing, sqlstate(result), reason or result.get_error_message())


def broken(error: psycopg.Error) -> Unavailable:
    """Convert an error of psycopg to the Unavailable that reports a lost connection to the primary."""
    reason = server_errors.one_line(str(error))
    return Unavailable(f"the connection to the primary was lost: {reason}", hint="see the primary's log")


def _wake(ready: asyncio.Future[None]) -> None:
    """Wake the task that waits for ``ready``, unless that wait has already ended."""
    if not ready.done():
        ready.set_result(None)
