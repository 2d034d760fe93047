"""The commit path: receives the primary's WAL, passes it to the log, and reports the settled LSN back.

The standby status update to the primary has three positions (PostgreSQL documentation, "Streaming Replication
Protocol"):

- *flush* is always the settled LSN (invariant 1). The replication slot follows it, and ``synchronous_commit = on``
  waits for it.
- *write* equals *flush* with durability ``sync``. With ``async`` it is the received LSN while no change has waited
  longer than ``max_lag``; ``synchronous_commit = remote_write`` waits for it. So commits return quickly, and at most
  the last ``max_lag`` of them can be lost.
- *apply* is never reported, because nothing is applied here.

A new part of the log cannot be recovered before its first snapshot. Until then, nothing is reported for an upgraded
cluster, or if the wait has no limit.

One setting ([failover] without_quorum = "spool") makes an exception, which is declared in the stores first: while fewer
than two stores answer, *flush* is the end of the WAL in the spool on this server's disk (spool_manager.py).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.metrics import Histogram
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.replication.socket_watch import SocketWatch
from threefold.postgres.replication.stream_messages import Keepalive, WalData
from threefold.protect.leader.group_commit import Gathering, GroupCommit
from threefold.protect.leader.spool_manager import STALLED_S, SpoolManager
from threefold.protect.primary.commit_wait import PrimaryState
from threefold.storage.quorum.constants import WINDOW
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.stores.connection_observer import CONNECTIONS

# With this much WAL waiting for the stores, reading from the primary pauses: its slot keeps the rest.
BUFFER_BYTES_MAX: Final = 8 * 1024 * 1024
STATUS_PERIOD_S: Final = 5.0
# How many of the last bytes identify a primary that reconnects: the last few records of diverged histories differ.
KNOWN_BY_BYTES: Final = 8192
_NOWHERE: Final = Lsn(0)
_RECENTLY_S: Final = 0.5
_SPOOL_POLL_S: Final = 0.5
_CONNECT_TIMEOUT_S: Final = 1.0
_CONNECT_POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Durability:
    """The setting ``durability``, which says whether a commit may return before it is on two stores.

    With ``async``, ``max_lag`` is how many seconds a change may wait for the stores. It is None for ``sync``.
    """

    max_lag: float | None


@dataclass(slots=True)
class _Arrival:
    """Received WAL up to the LSN ``end`` that is not settled yet. Until ``due``, it is held back on purpose."""

    end: int
    at: float
    due: float


class Stream:
    """Receives the WAL of one epoch, over one connection at a time, and confirms to the primary what is settled."""

    def __init__(
        self,
        writer: LogWriter,
        clock: Clock,
        durability: Durability,
        spooling: SpoolManager | None = None,
        waits: Histogram | None = None,
        gathering: Gathering | None = None,
    ) -> None:
        """Prepare to pass the primary's WAL to ``writer``, without a connection yet.

        ``waits`` is the histogram that records how long the received WAL waits. Without ``gathering``, no WAL is held
        back.
        """
        self._writer = writer
        self._clock = clock
        self._durability = durability
        self._spooling = spooling
        self._waits = waits or Histogram()
        self._moved = clock.monotonic()  # when an entry last settled
        self._last = bytearray()
        self._watch: SocketWatch | None = None
        self._link: ReplicationLink | None = None
        self._disconnected = asyncio.Event()
        self._group_commit = GroupCommit()
        self.busy = asyncio.Event()  # set when commits wait for so many slots that a wide window would help
        self._gathering = gathering
        self._arrivals: deque[_Arrival] = deque()
        self.withholds: Callable[[], bool] = lambda: False  # whether the settled WAL cannot be recovered yet

    @property
    def last(self) -> bytes:
        """Return the last bytes of WAL received in this epoch, by which the primary is recognised at a reconnection."""
        return bytes(self._last[-KNOWN_BY_BYTES:])

    @property
    def connected(self) -> bool:
        """Return whether a replication connection to the primary is streaming now."""
        return self._link is not None

    async def wait_connected(self) -> None:
        """Wait until the primary streams, for a second at most."""
        until = self._clock.monotonic() + _CONNECT_TIMEOUT_S
        while not self.connected and self._clock.monotonic() < until:
            await self._clock.sleep(_CONNECT_POLL_S)

    async def wait_disconnected(self, seconds: float) -> None:
        """Wait until the current connection to the primary has ended, for ``seconds`` at most."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._disconnected.wait()

    def oldest_waiting(self) -> float:
        """Return for how many seconds the oldest unsettled WAL has waited for the stores; 0 if all is settled."""
        if not self._arrivals:
            return 0.0
        return max(self._clock.monotonic() - self._arrivals[0].due, 0.0)

    def lag_s(self) -> float:
        """Return the age of the oldest commit that may be unsettled. Under ``async``, it includes the gathering."""
        if self._durability.max_lag is None or not self._arrivals:
            return self.oldest_waiting()
        return self._clock.monotonic() - self._arrivals[0].at

    def observe(self, state: PrimaryState) -> None:
        """Take in the primary's state, and send the gathered WAL if something waits for it."""
        now = self._clock.monotonic()
        if self._gathering and not self._gathering.observe(state, now, is_holding=self._is_holding(now)):
            self.flush()

    def flush(self) -> None:
        """Send the WAL that is held back."""
        now = self._clock.monotonic()
        if self._is_holding(now):
            self._arrivals[-1].due = now
            self._writer.appender.gather_until = -inf
            self._writer.pump()

    def _is_holding(self, now: float) -> bool:
        """Return whether the WAL of the newest arrival waits for more."""
        return now < self._writer.appender.gather_until

    @property
    def received(self) -> Lsn:
        """Return the LSN at the end of the received WAL, where the primary has to continue."""
        spooling = self._spooling
        if spooling is not None and spooling.active:
            return spooling.taken
        return self._writer.appender.received

    @property
    def spools(self) -> bool:
        """Return whether new WAL goes to the spool on the local disk instead of the log."""
        return self._spooling is not None and self._spooling.active

    @property
    def held_back(self) -> bool:
        """Return whether reading from the primary is paused: the stores accept nothing, and the buffer is full."""
        return self.stalled and not self.spools and self._writer.appender.buffered >= BUFFER_BYTES_MAX

    def moving(self) -> bool:
        """Return whether the log is making progress: an entry has settled within the last half second."""
        return self.since_settled_s() < _RECENTLY_S

    def since_settled_s(self) -> float:
        """Return the seconds since an entry last settled on two stores."""
        return self._clock.monotonic() - self._moved

    @property
    def stalled(self) -> bool:
        """Return whether WAL waits and nothing has settled for `STALLED_S`, as when two stores do not answer."""
        if not self._arrivals:
            return False
        quiet_s = self._clock.monotonic() - max(self._moved, self._arrivals[0].due)
        return quiet_s > STALLED_S and not self.waits_for_line

    @property
    def waits_for_line(self) -> bool:
        """Return whether WAL waits for the line, and not for stores that have stopped answering.

        After the line has become slower, the entries in flight need many seconds. Only their bytes show progress then.
        """
        appender = self._writer.appender
        if not appender.line.is_backed_up:
            return False
        working_stores = sum(not queue.failures for queue in appender.queues.values())
        if working_stores < QUORUM:
            return False
        return appender.line.is_full(self._clock.monotonic()) or CONNECTIONS.is_uploading()

    async def wait_for_room(self) -> None:
        """Wait until the buffer of WAL that waits for the stores has room, so that more can be read from the primary.

        Also returns when the spool takes over, which it may do during the wait.
        """
        timeout = None if self._spooling is None else _SPOOL_POLL_S
        while not self.spools and self._writer.appender.buffered >= BUFFER_BYTES_MAX:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._writer.wait_for_room(BUFFER_BYTES_MAX)
                    return

    async def run(self, link: ReplicationLink) -> StreamEnd:
        """Receive WAL over ``link`` and pass it to the log or the spool, until the primary ends the stream.

        Raises Unavailable when the connection is lost, and Refused if the WAL does not continue the log.
        """
        self._link = link
        self._disconnected.clear()
        self.send_status()
        try:
            while True:
                await self.wait_for_room()
                got = await link.receive()
                if isinstance(got, StreamEnd):
                    return got
                if self._spooling is not None and self._spooling.active:
                    await self._spool(self._spooling, got)
                else:
                    self._offer(got, self._clock.monotonic())
                if link.drained and not self.spools:
                    # From here on `_readable` takes the WAL, until it meets a case that needs this loop.
                    self._watch = link.watch(self._readable)
                    await self._watch.run()
                    self._watch = None
        finally:
            self._link = self._watch = None
            self._disconnected.set()
            self.flush()

    def _readable(self) -> None:
        """Pass newly arrived WAL to the log when the socket is readable, or let it wait for a group commit.

        This callback of the event loop is the short path of a commit. It leaves all rare cases to `run`.
        """
        link = self._link
        watch = self._watch
        appender = self._writer.appender
        if link is None or watch is None:
            return
        if appender.buffered >= BUFFER_BYTES_MAX or (self._spooling is not None and self._spooling.active):
            watch.end()
            return
        now = self._clock.monotonic()
        if delay := self._group_commit.delay_s(appender.unsettled, now, appender.window):
            watch.pause(delay)
            return
        self._offer(link.receive_nowait(), now)
        if not link.drained:
            watch.end()

    def _offer(self, got: list[WalData | Keepalive], now: float) -> None:
        """Give the WAL in the primary's messages to the log's writer, and note when it arrived."""
        start = self._writer.appender.received
        parts, end = self._wal_of(got, start)
        if not parts:
            return
        appender = self._writer.appender
        hold_s = self._gathering.hold_s(parts, start, end, now) if self._gathering else 0.0
        if self._is_holding(now):
            self._arrivals[-1].end = end
        else:
            if appender.buffered:  # earlier WAL waits for a slot, and a commit may wait for it
                hold_s = 0.0
            self._arrivals.append(_Arrival(end, now, now + hold_s))
        appender.gather_until = self._arrivals[-1].due if hold_s else -inf
        self._writer.offer(*parts)
        if not self._is_holding(now):  # the appender ends the gathering once it has enough WAL
            self._arrivals[-1].due = now
        self._remember(parts)
        if self._durability.max_lag is None:
            self._group_commit.sent(len(parts), end - start, now)
            if 2 * appender.unsettled > WINDOW:
                self.busy.set()
        else:  # commits wait for the received LSN and not for a slot
            self.send_status()

    async def _spool(self, spooling: SpoolManager, got: list[WalData | Keepalive]) -> None:
        """Write the WAL in the primary's messages to the spool, and then send the primary a status update."""
        parts, end = self._wal_of(got, spooling.taken)
        if not parts:
            return
        if not self._arrivals:  # one arrival shows that WAL waits; with all, the queue would grow without limit
            now = self._clock.monotonic()
            self._arrivals.append(_Arrival(end, now, now))
        self._remember(parts)
        if rest := await spooling.keep(b"".join(parts)):
            self._writer.offer(rest)
        self.send_status()

    def _wal_of(self, got: list[WalData | Keepalive], end: int) -> tuple[list[bytes | memoryview], int]:
        """Extract the WAL from the primary's messages, and return its pieces and the LSN at which they end.

        Keepalives that ask for a reply are answered. Raises Refused unless the WAL continues at ``end`` without a gap.
        """
        parts = []
        for message in got:
            if isinstance(message, WalData):
                if message.start != end:
                    raise Refused(
                        f"the primary sent WAL from {message.start}, the log goes on at {Lsn(end)}",
                        hint="is another program changing the replication slot?",
                    )
                parts.append(message.data)
                end += len(message.data)
            elif message.reply_asked:
                self.flush()  # a primary that shuts down asks until all its WAL is flushed
                self.send_status()
        return parts, end

    def _remember(self, parts: list[bytes | memoryview]) -> None:
        """Keep the last bytes of the received WAL for `last`."""
        for part in parts:
            self._last += part[-KNOWN_BY_BYTES:]
        if len(self._last) > 2 * KNOWN_BY_BYTES:  # with the slack, most commits cut nothing off
            del self._last[:-KNOWN_BY_BYTES]

    def settled(self, lsn: Lsn) -> None:
        """Confirm to the primary that the WAL up to ``lsn`` is on two stores, and measure how long that took.

        The confirmation is sent immediately, because commits on the primary wait for it. WAL that waits for a group
        commit is then looked at again.
        """
        now = self._moved = self._clock.monotonic()
        arrived = None
        while self._arrivals and self._arrivals[0].end <= lsn:
            arrived = self._arrivals.popleft().due
            self._waits.observe(now - arrived)
        self.send_status()
        if arrived is not None:
            self._group_commit.settled(now - arrived, now)
        if self._watch is not None and self._watch.paused:
            self._watch.call()

    def send_status(self) -> None:
        """Send the primary a standby status update, which releases the commits up to the reported positions.

        The flush position is the settled LSN, or the end of a declared spool. A fenced writer settles nothing more and
        ignores the spool, so its flush position is never more than is settled. With durability ``async``, the write
        position is the received LSN while no WAL has waited longer than ``max_lag``.
        """
        if self._link is None:
            return
        appender = self._writer.appender
        max_lag = self._durability.max_lag
        flushed = appender.settled  # never `received`: a commit returns as soon as this position covers it
        spooled = self._spooling.kept if self._spooling is not None else None
        if spooled is not None and not appender.fenced:
            flushed = max(flushed, spooled)
        written = flushed  # so that, without ``async``, ``remote_write`` waits for the stores too
        if max_lag is not None and self.lag_s() <= max_lag:
            written = self.received
        if self.withholds():
            written = flushed = _NOWHERE
        self._link.send_status(written=written, flushed=flushed, applied=_NOWHERE)
