"""Calls a function whenever a connection's socket is readable.

A coroutine that waits for each message needs a second event-loop iteration, and system calls to begin and to end each
wait. A watch needs neither.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from threefold.postgres.liveness import LivenessWatch


class SocketWatch:
    """Calls ``callback`` whenever a socket is readable. A watch can be run only once.

    Each call of the callback has to read from the socket, or to call `pause` or `end`.
    """

    def __init__(self, fd: int, silence: LivenessWatch, callback: Callable[[], None]) -> None:
        """Prepare to watch the socket ``fd``, without reading yet. ``silence`` notices a server that is silent."""
        self._fd, self._silence, self._callback = fd, silence, callback
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._reading = False
        self.paused: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Watch until `end` is called. Raises the callback's exception, or Unavailable if the server is silent."""
        self._silence.waiting = self._ended
        self._read(wanted=True)
        try:
            await self._ended
        finally:
            self._silence.waiting = None
            self._read(wanted=False)
            if self.paused is not None:
                self.paused.cancel()

    def call(self) -> None:
        """Run the callback now, and end a pause if there is one. The event loop calls this for a readable socket.

        An exception of the callback ends the watch, and `run` raises it.
        """
        if self._ended.done():
            return
        self._silence.heard = True
        if self.paused is not None:
            self.paused.cancel()
            self.paused = None
        try:
            self._callback()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._read(wanted=False)  # libpq may have closed the socket
            self._ended.set_exception(error)
            return
        if not self._reading and self.paused is None:
            self._read(wanted=True)

    def pause(self, seconds: float) -> None:
        """Leave the data in the socket, and call the callback again after this time."""
        self._read(wanted=False)
        self.paused = self._loop.call_later(seconds, self.call)

    def end(self) -> None:
        """End the watch, so that `run` returns."""
        self._ended.set_result(None)

    def _read(self, *, wanted: bool) -> None:
        """Make the event loop start or stop watching the socket, as ``wanted`` says."""
        if wanted and not self._reading:
            self._loop.add_reader(self._fd, self.call)
        elif self._reading and not wanted:
            self._loop.remove_reader(self._fd)
        self._reading = wanted
