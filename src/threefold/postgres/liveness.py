"""Ends a wait for a PostgreSQL server that has stopped answering.

A timer checks every `TICK_S` whether the connection still waits for the same message, so there is no overhead for each
message. The wait ends after `SILENCE_MAX_S`, at most one tick later. How the server is checked depends on the work:

- *A command* has to be answered within that time.
- *A stream* of an idle server is silent for half a minute, so the watch requests a keepalive (`ask`).
- *Long work* (the checkpoint before a base backup, slow files) may be silent for minutes, and during it the server
  answers nothing on this connection. The wait continues while the server answers a new connection
  (`answers_new_connection`).

While the consumer is busy and does not read the connection, no time is counted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from threefold.kernel.errors import Unavailable

TICK_S: Final = 2.0
SILENCE_MAX_S: Final = 10.0
_NEW_CONNECTION_TIMEOUT_S: Final = 6.0
_NEW_CONNECTION_AFTER_S: Final = 4.0


class Work(Enum):
    """The kind of answer that a connection waits for, which decides how the server's silence is treated."""

    COMMAND = "command"
    STREAM = "stream"
    LONG = "long"


class LivenessWatch:
    """Watches one connection, and fails its current wait if the server has stopped answering.

    The connection sets ``waiting`` to a new future for each wait, and to None while it does not wait. ``ask`` requests
    a keepalive from the server.
    """

    def __init__(self, connection: psycopg.AsyncConnection[Any], ask: Callable[[], None]) -> None:
        """Start the timer that checks regularly whether the server of ``connection`` has become silent."""
        self.waiting: asyncio.Future[None] | None = None
        self.heard = False  # set when data arrives during a wait that goes on
        self.work = Work.COMMAND
        self._ask = ask
        self._connection = connection
        self._last_wait: asyncio.Future[None] | None = None  # the wait at the last tick
        self._silent_s = 0.0
        self._probe: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._last_tick_at = self._loop.time()
        self._timer = self._loop.call_later(TICK_S, self._tick)

    @property
    def overdue(self) -> bool:
        """Return whether the server has left a request for a keepalive unanswered for a whole tick."""
        return self._silent_s > TICK_S

    def close(self) -> None:
        """Stop the timer and any running probe of the server. The watched connection stays open."""
        self._timer.cancel()
        if self._probe is not None:
            self._probe.cancel()

    def _tick(self) -> None:
        """Measure how long the current wait has been silent, and act on that as the kind of work requires.

        It requests a keepalive, tries a new connection, or ends the wait. The timer calls this every `TICK_S`.
        """
        now, before = self._loop.time(), self._last_tick_at
        self._last_tick_at = now
        self._timer = self._loop.call_later(TICK_S, self._tick)
        # If this process was suspended, an answer may have arrived that it has not read.
        suspended = now - before > 2 * TICK_S
        if self.waiting is None or self.waiting is not self._last_wait or self.heard or suspended:
            self._last_wait, self._silent_s, self.heard = self.waiting, 0.0, False
            return
        self._silent_s += TICK_S
        if self.work is Work.LONG:
            if self._silent_s >= _NEW_CONNECTION_AFTER_S and self._probe is None:
                self._probe = self._loop.create_task(self._try_new_connection(self.waiting))
        elif self._silent_s >= SILENCE_MAX_S:
            self._end(self.waiting)
        elif self.work is Work.STREAM:
            self._ask()

    async def _try_new_connection(self, waiting: asyncio.Future[None]) -> None:
        """Let the wait for long work go on if the server answers a new connection, and fail it otherwise."""
        try:
            if await answers_new_connection(self._connection):
                self._silent_s = 0.0
            else:
                self._end(waiting)
        finally:
            self._probe = None

    def _end(self, waiting: asyncio.Future[None]) -> None:
        """Fail the wait with Unavailable, because the server has stopped answering."""
        if not waiting.done():
            waiting.set_exception(
                Unavailable(
                    f"the primary has not answered for {SILENCE_MAX_S:g} s",
                    hint="its processes may be stopped, or the network drops packets; it is retried automatically",
                )
            )


async def answers_new_connection(connection: psycopg.AsyncConnection[Any]) -> bool:
    """Return whether the server of ``connection`` is alive, by opening a second connection to it.

    The result is False only if the attempt takes longer than `_NEW_CONNECTION_TIMEOUT_S`. A rejected connection, like
    any other error of psycopg, counts as an answer.
    """
    info = connection.info
    address = {"host": info.host, "port": str(info.port)} | ({"hostaddr": info.hostaddr} if info.hostaddr else {})
    # A shorter connect_timeout in the dsn would end the attempt with an error, which counts as an answer.
    conninfo = make_conninfo(info.dsn, password=info.password, connect_timeout=0, **address)
    try:
        async with asyncio.timeout(_NEW_CONNECTION_TIMEOUT_S):
            await (await psycopg.AsyncConnection.connect(conninfo)).close()
    except TimeoutError:
        return False
    except psycopg.Error:
        return True
    return True
