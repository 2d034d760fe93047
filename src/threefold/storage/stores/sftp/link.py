"""Keeps one connection for each login of a process.

Rented servers allow about ten connections, and limit new ones. So all stores with the same login share a connection,
also those of different systems, and a command keeps it until it ends. While stores/connecting allows no attempt,
requests fail at once with the reason.

storage/line slows a background upload down by its socket. Such uploads therefore take turns on a second connection,
which is open only while they last. If the server or the budget refuses it, they use the first.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from math import inf
from typing import Final
from weakref import WeakValueDictionary

from threefold.kernel.clock import Clock
from threefold.storage.line import carrier
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.connecting.caller import CALLER
from threefold.storage.stores.connecting.policy import Role
from threefold.storage.stores.sftp.connection import Connection
from threefold.storage.stores.sftp.failures import NotTried, SftpFailure
from threefold.storage.stores.sftp.login import Login, experience_of, login_of
from threefold.storage.stores.sftp.session import Session

IDLE_S: Final = 90.0
_PACED_IDLE_S: Final = 10.0
_PACED_PAUSE_S: Final = 300.0
_NEED_INTERVAL_S: Final = 0.2
_ASK_INTERVAL_S: Final = 0.1  # after a failure, the policy is asked this often at most


class Link:
    """The connection of one login in one event loop, which is opened again when it has ended."""

    def __init__(self, login: Login, clock: Clock) -> None:
        self.loop = asyncio.get_running_loop()
        self.users = 0
        self._kept_by: AsyncExitStack | None = None
        self._login = login
        self._clock = clock
        self._connection: Connection | None = None
        self._paced: Connection | None = None
        self._paced_for: carrier.Transfer | None = None
        self._paced_turn = asyncio.Lock()
        self._paced_refused_at = -inf

    async def session(self, *, is_bulk: bool) -> Session:
        """Return the session for large or for small requests. Raises SftpFailure."""
        connection = self.connection()
        if connection.not_opened:
            await self._clock.sleep(0)  # a caller that repeats its request must not block the event loop
        return await connection.session(is_bulk=is_bulk)

    def connection(self) -> Connection:
        """Return the connection, which begins to open if necessary. One that has just failed to open is kept."""
        last = self._connection
        if last and last.not_opened and self._clock.monotonic() - last.not_opened[1] < _ASK_INTERVAL_S:
            return last
        if last and not last.has_ended:
            return last
        self._connection = Connection(self._login, self._clock, CALLER.get().role, IDLE_S)
        self._connection.extends_deadlines = last is None or last.was_idle
        self._paced_refused_at = -inf
        return self._connection

    def end_pause(self) -> None:
        """Let the next request make an attempt, because a person has asked for it."""
        experience_of(self._login, self._clock).has_tried = False
        if self._connection:
            self._connection.not_opened = None

    @asynccontextmanager
    async def paced_session(self) -> AsyncIterator[Session]:
        """Provide a session for this task's upload, if possible on a connection that carries nothing else."""
        await self.session(is_bulk=False)  # a server that is away, or refuses the login, gets no second attempt
        if await self._take_paced_turn():
            try:
                if session := await self._open_paced():
                    yield session
                    return
            finally:
                self._paced_for = None
                self._paced_turn.release()
        yield await self.session(is_bulk=True)

    async def _take_paced_turn(self) -> bool:
        """Wait for the second connection. Returns False as soon as this task's upload is too urgent to queue there."""
        while (transfer := carrier.CURRENT.get()) and transfer.need() is not carrier.Need.AWAITED:
            if self._paced_for and transfer.need() < self._paced_for.need():
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(_NEED_INTERVAL_S):
                    await self._paced_turn.acquire()
                self._paced_for = transfer
                return True
        return False

    async def _open_paced(self) -> Session | None:
        """Return a session of the second connection, and announce its socket. Returns None if that is refused."""
        if self._clock.monotonic() - self._paced_refused_at < _PACED_PAUSE_S:
            return None
        await self.session(is_bulk=False)  # the server may have gone while this upload waited
        if self._paced is None or self._paced.has_ended:
            self._paced = Connection(self._login, self._clock, Role.SPARE, _PACED_IDLE_S)
        connection = self._paced
        try:
            session = await connection.session(is_bulk=True)
        except SftpFailure:
            if not (connection.not_opened and isinstance(connection.not_opened[0], NotTried)):
                self._paced_refused_at = self._clock.monotonic()
            return None
        if tcp := connection.tcp:
            carrier.announce(tcp.fileno())
        return session

    def keep(self, at_end: AsyncExitStack) -> None:
        """Stay open until ``at_end`` closes, also while no store uses this link."""
        if self._kept_by is not at_end:
            self._kept_by = at_end
            self.users += 1
            at_end.push_async_callback(self.release)

    async def release(self) -> None:
        """Close the connections if no other store uses them."""
        self.users -= 1
        if not self.users:
            connections = filter(None, (self._connection, self._paced))
            self._connection = self._paced = None
            await asyncio.gather(*(each.close() for each in connections))


_links: Final[WeakValueDictionary[tuple[Login, asyncio.AbstractEventLoop], Link]] = WeakValueDictionary()


def acquire_link(login: Login, clock: Clock) -> Link:
    """Return the running event loop's link for a login. The caller releases it."""
    link = _links.setdefault((login, asyncio.get_running_loop()), Link(login, clock))
    link.users += 1
    if at_end := CALLER.get().at_end:
        link.keep(at_end)
    return link


async def await_turn(config: StoreConfig, clock: Clock) -> None:
    """Begin to connect to a store, and wait for as long as a firewall or a name server delays that."""
    link = acquire_link(login_of(config), clock)
    try:
        await link.connection().handshake.is_admitted.wait()
    finally:
        await link.release()
