"""Keeps one SSH connection with its SFTP sessions for each login of a process.

Rented servers allow about ten connections, and limit new ones. So all stores with the same login share a connection,
also those of different systems, and a command keeps it until it ends. While stores/connecting allows no attempt,
requests fail at once with the reason.

storage/line slows a background upload down by its socket. Such uploads therefore take turns on a second connection,
which is open only while they last. If the server or the budget refuses it, they use the first.

A connection ends when its server falls silent, or when it is not used. A server performs the requests of a session one
after the other. Large objects therefore have a second session, so that no commit waits while one is synced.

No request has a time limit of its own, because one that makes progress is not late. The connection is given up when
replies are due and nothing has moved for ``silence_s``. While the second session is busy, a small request on the first
shows whether the server lives. Time is counted in looks, so that a pause of this process does not count.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from math import inf
from typing import Final
from weakref import WeakValueDictionary

import asyncssh

from threefold.kernel.clock import Clock
from threefold.kernel.network.tcp import discard_on_close, inode_of
from threefold.storage.line import carrier
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.connecting.caller import CALLER
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.connection_observer import CONNECTIONS, seconds_since
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.sftp_failures import CLOSED, NO_SFTP_HINT, SILENT, NotTried, SftpFailure, WrongServer
from threefold.storage.stores.sftp.sftp_session import SftpSession
from threefold.storage.stores.sftp.ssh_login import Handshake, SshLogin, experience_of, login_of

_LOOK_INTERVAL_S: Final = 0.5
_LOGIN_S: Final = 30.0  # for a server that has shown its key: it may wait for DNS, or for a disk to spin up
_QUICK_LOGIN_S: Final = 0.3  # the deadlines have room for this
_CLOSE_S: Final = 0.5
_QUEUE_S: Final = 0.3  # for transfers that commits wait for
_BULK_QUEUE_S: Final = 0.05
_RECEIVE_BYTES: Final = 16 << 20  # more than sftp_session.py lets a session ask for
_PING: Final = packets.stat(".")

IDLE_S: Final = 90.0
_PACED_IDLE_S: Final = 10.0
_PACED_PAUSE_S: Final = 300.0
_NEED_INTERVAL_S: Final = 0.2
_ASK_INTERVAL_S: Final = 0.1  # after a failure, the policy is asked this often at most


class SshConnection:
    """A connection that begins to log in at once."""

    def __init__(self, login: SshLogin, clock: Clock, role: CallerRole, idle_s: float) -> None:
        """Start to connect. The connection closes itself after ``idle_s`` without a request."""
        CONNECTIONS.observe([login.port])
        self.handshake = Handshake(login, role, clock)
        self.extends_deadlines = False  # whether the time of the login is added to the short deadlines of callers
        self.was_idle = False  # whether that has ended it
        self._login = login
        self._clock = clock
        self._idle_s = idle_s
        self._failure: SftpFailure | None = None
        self._sessions: list[SftpSession] = []
        self._first = asyncio.create_task(self._connect())
        self._first.add_done_callback(lambda _: self.handshake.is_admitted.set())
        self.not_opened: tuple[SftpFailure, float] | None = None  # why and when the attempt has failed
        self._bulk: asyncio.Task[SftpSession] | None = None
        self._used_at = clock.monotonic()
        self._watcher = asyncio.create_task(self._watch())

    @property
    def has_ended(self) -> bool:
        """Return whether further requests need another connection."""
        return self._failure is not None or any(each.failure for each in self._sessions)

    @property
    def tcp(self) -> socket.socket | None:
        """Return the socket while it is open."""
        ssh = self.handshake.ssh
        return None if ssh is None or ssh.is_closed() else ssh.get_extra_info("socket")

    async def session(self, *, is_bulk: bool) -> SftpSession:
        """Return the session for large or for small requests. Raises SftpFailure."""
        self._used_at = self._clock.monotonic()
        first = await self._opened(self._first)
        if not is_bulk:
            return first
        self._bulk = self._bulk or asyncio.create_task(self._open_bulk(first))
        return await self._opened(self._bulk)

    async def _opened(self, opening: asyncio.Task[SftpSession | None]) -> SftpSession:
        """Wait for a session. It continues to open if the caller is cancelled."""
        if not opening.done():
            await asyncio.wait([opening])
        if opening.cancelled() or (session := opening.result()) is None:
            raise (self._failure or SftpFailure(CLOSED)).copy()
        return session

    async def _connect(self) -> SftpSession | None:
        """Log in, and open the first session. Returns None after a failure."""
        try:
            await self.handshake.run()
            session = await self._open(_QUEUE_S)
        except SftpFailure as failure:
            self._failure = failure
            self.not_opened = failure, self._clock.monotonic()
            self.handshake.record(failure)
            return None
        self.handshake.record(None)
        self._used_at = self._clock.monotonic()
        self._allow_for_login()
        return session

    def _allow_for_login(self) -> None:
        """Keep callers from taking a distant server for a lost one while it answers the login."""
        took_s = self._clock.monotonic() - self.handshake.connected_at
        is_answering = self.handshake.ssh and self.handshake.ssh.get_extra_info("server_version")
        if self.extends_deadlines and is_answering and _QUICK_LOGIN_S < took_s < self._login.silence_s:
            CONNECTIONS.note_login(took_s)

    async def _open_bulk(self, first: SftpSession) -> SftpSession:
        """Open the second session, or return the first if the server allows only one."""
        try:
            async with asyncio.timeout(_LOGIN_S):
                return await self._open(_BULK_QUEUE_S)
        except (SftpFailure, TimeoutError):
            return first

    async def _open(self, queue_s: float) -> SftpSession:
        """Start SFTP on a new channel."""
        if (ssh := self.handshake.ssh) is None:
            raise SftpFailure(CLOSED)
        session = SftpSession(queue_s, self._clock)
        try:
            await ssh.create_session(lambda: session, subsystem="sftp", encoding=None, window=_RECEIVE_BYTES)
            await session.start()
        except (OSError, asyncssh.Error, struct.error, SftpFailure):
            if ssh.is_closed():
                raise SftpFailure("closed the connection after the login", NO_SFTP_HINT) from None
            raise WrongServer("accepts the login, but does not start SFTP", NO_SFTP_HINT) from None
        self._sessions.append(session)
        return session

    async def _watch(self) -> None:
        """End the connection when it has failed, is late or is idle, and when the event loop ends."""
        interval_s = min(_LOOK_INTERVAL_S, self._login.silence_s / 4)
        silent_s = 0.0
        try:
            while not self.has_ended:
                await self._clock.sleep(interval_s)
                if not self._first.done():
                    self._allow_for_login()
                if any(each.is_waiting for each in self._sessions):
                    self._used_at = self._clock.monotonic()
                is_silent = self.handshake.connected_at < inf and self._look(interval_s)
                silent_s = silent_s + interval_s if is_silent else 0.0
                if self._is_late(silent_s):
                    if tcp := self.tcp:
                        discard_on_close(tcp)
                    self._end(SftpFailure(SILENT))
                elif self._first.done() and self._clock.monotonic() - self._used_at > self._idle_s:
                    self.was_idle = True
                    await self._finish()
                    return
        finally:
            self._end(SftpFailure(CLOSED))

    def _look(self, interval_s: float) -> bool:
        """Return whether the server owes something, and has sent nothing since the last look."""
        heard = [each.count_wait(interval_s) for each in self._sessions]
        is_opening = any(task and not task.done() for task in (self._first, self._bulk))
        if any(heard) or not (is_opening or any(each.is_waiting for each in self._sessions)):
            return False
        if not is_opening and not self._sessions[0].is_waiting:
            self._sessions[0].send(_PING)
        return not self._packets_move(interval_s)

    def _packets_move(self, interval_s: float) -> bool:
        """Return whether the kernel sees progress that is less than a whole reply, or repeats what a full line lost."""
        inode = inode_of(self.tcp)
        for each in CONNECTIONS.to([self._login.port]):
            if each.inode == inode:
                quiet_s = min(seconds_since(max(each.uploaded_at, each.gap_at)), each.info.last_data_recv / 1e3)
                return quiet_s < 2 * interval_s or bool(self._sessions and CONNECTIONS.are_held_up([each]))
        return False

    def _is_late(self, silent_s: float) -> bool:
        """Decide whether to give up a connection on which nothing has moved for ``silent_s``."""
        limit_s = self._login.silence_s
        if self.handshake.shown_key and not self._sessions:
            limit_s = max(limit_s, _LOGIN_S)
        is_stuck = any(each.waited_s > max(limit_s, self._login.work_s) for each in self._sessions)
        return is_stuck or (silent_s > 0 and silent_s >= limit_s + CONNECTIONS.allowance_s())

    async def close(self) -> None:
        """Let the server remove the temporary files, and disconnect."""
        try:
            await self._finish()
        finally:
            self._end(SftpFailure(CLOSED))
            self._watcher.cancel()

    async def _finish(self) -> None:
        """End all operations, and wait briefly until the server has performed their last requests."""
        self._failure = self._failure or SftpFailure(CLOSED)
        for session in self._sessions:
            for exchange in list(session.exchanges):
                exchange.finish()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_S):
                await asyncio.gather(*(each.send(_PING) for each in self._sessions if each.is_waiting))
        if self.handshake.ssh:
            self.handshake.ssh.close()

    def _end(self, failure: SftpFailure) -> None:
        """Let all requests fail, and drop the connection."""
        self._failure = self._failure or failure
        for task in filter(None, (self._first, self._bulk)):
            task.cancel()
        for session in self._sessions:
            session.end(failure)
        if self.handshake.ssh:
            self.handshake.ssh.abort()


class SshLink:
    """The connection of one login in one event loop, which is opened again when it has ended."""

    def __init__(self, login: SshLogin, clock: Clock) -> None:
        self.loop = asyncio.get_running_loop()
        self.users = 0
        self._kept_by: AsyncExitStack | None = None
        self._login = login
        self._clock = clock
        self._connection: SshConnection | None = None
        self._paced: SshConnection | None = None
        self._paced_for: carrier.Transfer | None = None
        self._paced_turn = asyncio.Lock()
        self._paced_refused_at = -inf

    async def session(self, *, is_bulk: bool) -> SftpSession:
        """Return the session for large or for small requests. Raises SftpFailure."""
        connection = self.connection()
        if connection.not_opened:
            await self._clock.sleep(0)  # a caller that repeats its request must not block the event loop
        return await connection.session(is_bulk=is_bulk)

    def connection(self) -> SshConnection:
        """Return the connection, which begins to open if necessary. One that has just failed to open is kept."""
        last = self._connection
        if last and last.not_opened and self._clock.monotonic() - last.not_opened[1] < _ASK_INTERVAL_S:
            return last
        if last and not last.has_ended:
            return last
        self._connection = SshConnection(self._login, self._clock, CALLER.get().role, IDLE_S)
        self._connection.extends_deadlines = last is None or last.was_idle
        self._paced_refused_at = -inf
        return self._connection

    def end_pause(self) -> None:
        """Let the next request make an attempt, because a person has asked for it."""
        experience_of(self._login, self._clock).has_tried = False
        if self._connection:
            self._connection.not_opened = None

    @asynccontextmanager
    async def paced_session(self) -> AsyncIterator[SftpSession]:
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
        while (transfer := carrier.CURRENT.get()) and transfer.need() is not carrier.Urgency.AWAITED:
            if self._paced_for and transfer.need() < self._paced_for.need():
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(_NEED_INTERVAL_S):
                    await self._paced_turn.acquire()
                self._paced_for = transfer
                return True
        return False

    async def _open_paced(self) -> SftpSession | None:
        """Return a session of the second connection, and announce its socket. Returns None if that is refused."""
        if self._clock.monotonic() - self._paced_refused_at < _PACED_PAUSE_S:
            return None
        await self.session(is_bulk=False)  # the server may have gone while this upload waited
        if self._paced is None or self._paced.has_ended:
            self._paced = SshConnection(self._login, self._clock, CallerRole.SPARE, _PACED_IDLE_S)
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


_links: Final[WeakValueDictionary[tuple[SshLogin, asyncio.AbstractEventLoop], SshLink]] = WeakValueDictionary()


def acquire_link(login: SshLogin, clock: Clock) -> SshLink:
    """Return the running event loop's link for a login. The caller releases it."""
    link = _links.setdefault((login, asyncio.get_running_loop()), SshLink(login, clock))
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
