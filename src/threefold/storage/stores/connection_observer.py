"""Observes the connections of this process to its stores: which make progress, and how long the line delays a packet.

All stores and all systems of a process share the line, so there is one observer, `CONNECTIONS`. It asks the kernel only
when a caller wants to know, which is when a request takes long. It sends nothing. The connections are recognised by
the ports of their servers, because obstore exposes no sockets, and a provider's addresses change.

The times are the kernel's. Callers get only durations.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from typing import Final

from threefold.kernel.network.tcp import TcpInfo, borrowed, discard_on_close, open_sockets, peer_of, tcp_info

_LOOK_VALID_S: Final = 0.2
_RECENT_S: Final = 5.0  # an observation describes the line for this time, and for the round trips that it has measured
_MIN_DELAY_S: Final = 0.15  # the fixed time limits allow for round trips of this length
_MAX_DELAY_S: Final = 15.0
_ROUND_TRIPS: Final = 4  # of a small request on a new connection: one for TCP, up to two for TLS, and its own
_STUCK_S: Final = 1.0
_FLOWING_S: Final = 1.5  # a transfer that has made progress within this time is under way
_LOGIN_VALID_S: Final = 2.0  # for the requests that have waited for a login
_QUICK_WAIT_S: Final = 0.1  # the fixed time limits allow for a lookup of this length


@dataclass(slots=True)
class ObservedConnection:
    """One connection to a store, and when it has last made each kind of progress."""

    inode: int
    peer: tuple[str, int]
    info: TcpInfo
    moved_at: float  # bytes have arrived, at either end
    uploaded_at: float = -inf  # bytes of one request have been arriving from one look to the next
    downloaded_at: float = -inf  # the same for one response
    response_began_at: float = inf  # bytes have first arrived since the last request
    crowded_at: float = -inf  # it has made progress in sending, but lost packets or had to hold bytes back
    gap_at: float = -inf  # a packet from the store was missing

    def update(self, info: TcpInfo, now: float) -> None:
        """Compare the kernel's figures with those of the previous look."""
        before = self.info
        self.info = info
        has_sent = (info.bytes_acked, info.delivered) != (before.bytes_acked, before.delivered)
        has_received = info.data_segs_in != before.data_segs_in
        if has_sent:
            self.response_began_at = inf
            acknowledged_at = now - info.last_ack_recv / 1e3
            self.moved_at = max(self.moved_at, acknowledged_at)
            if not has_received and (before.unacked or before.notsent_bytes):
                self.uploaded_at = acknowledged_at
            if info.total_retrans != before.total_retrans or (info.notsent_bytes and before.notsent_bytes):
                self.crowded_at = acknowledged_at
        if has_received:
            received_at = now - info.last_data_recv / 1e3
            if info.rcv_ooopack != before.rcv_ooopack:
                received_at = self.gap_at = max(received_at, now - info.last_ack_recv / 1e3)
            self.moved_at = max(self.moved_at, received_at)
            self.response_began_at = min(self.response_began_at, received_at)
            if not has_sent:
                self.downloaded_at = received_at

    @property
    def is_stuck(self) -> bool:
        """Return whether packets do not get through, although the store has room for them."""
        wants_to_send = self.info.unacked or (self.info.notsent_bytes and self.info.snd_wnd)
        return bool(wants_to_send) and seconds_since(self.moved_at) > _STUCK_S

    @property
    def round_trip_s(self) -> float:
        """Return a high estimate of the round-trip time. The deviation rises first when a queue fills."""
        sending = self.info.rtt + self.info.rttvar if self.info.rtt else 0
        return min(max(sending / 1e6, self._download_round_trip_s), _MAX_DELAY_S)

    @property
    def _download_round_trip_s(self) -> float:
        """Return the round-trip time that a recent download shows, or 0.

        With small responses, the kernel's estimate is the time in which a whole window has arrived, including the
        pauses between requests (``tcp_rcv_rtt_measure``). So it counts only up to the duration of the response.
        """
        arriving_s = self.downloaded_at - self.response_began_at
        if arriving_s <= 0 or seconds_since(self.downloaded_at) >= _RECENT_S:
            return 0.0
        return min(self.info.rcv_rtt / 1e6, arriving_s)


class ConnectionObserver:
    """The connections of this process to the ports that `observe` has named."""

    def __init__(self) -> None:
        self._ports: set[int] = set()
        self._open: dict[int, ObservedConnection] = {}
        self._looked_at = -inf
        self._delay_s = 0.0
        self._delay_valid_until = -inf
        self._received = 0
        self._has_connected = False
        self._chunk_sent_at = self._chunk_received_at = -inf
        self._login_s = 0.0
        self._login_at = -inf
        self._waits_began: list[float] = []
        self._waited: list[tuple[float, float]] = []  # each duration, and until when it counts

    def observe(self, ports: Iterable[int]) -> None:
        """Count the connections to these ports as connections to stores."""
        self._ports.update(ports)

    def note_chunk(self, *, is_upload: bool) -> None:
        """Record the progress of a transfer by SFTP. The kernel cannot tell its chunks from small requests."""
        if is_upload:
            self._chunk_sent_at = kernel_time()
        else:
            self._chunk_received_at = kernel_time()

    def note_login(self, seconds: float) -> None:
        """Allow for a login by SSH that has taken this long so far. It needs about twelve round trips."""
        self._login_s = max(seconds, self._recent_login_s())
        self._login_at = kernel_time()

    def _recent_login_s(self) -> float:
        """Return the duration of a login that is under way or has just ended, or 0."""
        return self._login_s if seconds_since(self._login_at) < _LOGIN_VALID_S else 0.0

    @contextmanager
    def allowing_for(self, valid_s: float) -> Iterator[None]:
        """Allow for the wait in the context, such as a lookup: while it lasts, and ``valid_s`` after its success."""
        began = kernel_time()
        self._waits_began.append(began)
        try:
            yield
        finally:
            self._waits_began.remove(began)
        if (took_s := seconds_since(began)) > _QUICK_WAIT_S:
            now = kernel_time()
            self._waited = [*(each for each in self._waited if each[1] > now), (took_s, now + valid_s)]

    def _recent_wait_s(self) -> float:
        """Return the duration of the longest wait that is under way or still counts, or 0."""
        waiting_s = seconds_since(self._waits_began[0]) if self._waits_began else 0.0
        waited_s = max((took_s for took_s, until in self._waited if until > kernel_time()), default=0.0)
        return max(waiting_s if waiting_s > _QUICK_WAIT_S else 0.0, waited_s)

    def to(self, ports: Collection[int]) -> list[ObservedConnection]:
        """Return the open connections to these ports."""
        self._look()
        return [each for each in self._open.values() if each.peer[1] in ports]

    def delay_s(self) -> float:
        """Return the longest recent round-trip time to a store, which includes a router's queue. A short one is 0."""
        self._look()
        return self._delay_s if self._delay_s >= _MIN_DELAY_S else 0.0

    def allowance_s(self) -> float:
        """Return how much longer than usual a small request may take now, because of the line or a new connection."""
        line_s = _ROUND_TRIPS * max(self.delay_s() - _MIN_DELAY_S, 0.0)
        return line_s + self._recent_login_s() + self._recent_wait_s()

    def received(self) -> tuple[float, int]:
        """Return the time of the newest look, and about how many bytes the looks have seen arrive until then."""
        self._look()
        return self._looked_at, self._received

    def is_downloading(self) -> bool:
        """Return whether a response that takes long is arriving."""
        moments = [self._chunk_received_at, *(each.downloaded_at for each in self.to(self._ports))]
        return seconds_since(max(moments)) < _FLOWING_S

    def is_uploading(self) -> bool:
        """Return whether a request that takes long is being sent."""
        moments = [self._chunk_sent_at, *(each.uploaded_at for each in self.to(self._ports))]
        return seconds_since(max(moments)) < _FLOWING_S

    def has_packets_under_way(self) -> bool:
        """Return whether a store's machine has yet to acknowledge a packet."""
        return any(each.info.unacked for each in self.to(self._ports))

    def awaits_first_handshake(self) -> bool:
        """Return whether this process is connecting, and has measured no round trip to any store yet."""
        return self.has_packets_under_way() and not self._has_connected

    def are_held_up(self, connections: Collection[ObservedConnection]) -> bool:
        """Return whether one of ``connections`` seems to wait for TCP to repeat a packet that a full line has lost.

        TCP doubles its pause after each loss, so one of many connections can stand still for many seconds. The others
        then show that the line is full, and that the same server is reachable.
        """
        recent = kernel_time() - _RECENT_S - self.delay_s()
        moving = [each for each in self._open.values() if each.moved_at > recent]
        sending_with_loss = {each.peer for each in moving if each.gap_at > recent}
        if any(each.peer in sending_with_loss for each in connections):
            return True
        reachable = {each.peer for each in moving if not each.is_stuck}
        is_full = any(each.crowded_at > recent for each in moving)
        return is_full and any(each.is_stuck and each.peer in reachable for each in connections)

    def _look(self) -> None:
        """Ask the kernel about all connections, unless that was done a moment ago."""
        now = kernel_time()
        if now - self._looked_at < _LOOK_VALID_S:
            return
        found = {}
        for inode, descriptor in open_sockets().items():
            with suppress(OSError), borrowed(descriptor) as socket:  # closed meanwhile, or not TCP
                peer = peer_of(socket)
                if peer[1] in self._ports:
                    info = tcp_info(socket)
                    found[inode] = self._updated(inode, peer, info, now)
                    if info.notsent_bytes:  # a library closes its socket itself when a request is given up
                        discard_on_close(socket)
        self._open = found
        self._looked_at = kernel_time()
        self._measure_delay(now)

    def _updated(self, inode: int, peer: tuple[str, int], info: TcpInfo, now: float) -> ObservedConnection:
        """Return the record of a connection with the kernel's new figures."""
        is_established = info.bytes_acked > 0  # the handshake counts as a byte
        self._has_connected = self._has_connected or is_established
        if known := self._open.get(inode):
            self._received += _arrived_bytes(known.info, info)
            known.update(info, now)
            return known
        self._received += info.bytes_received
        quiet_s = min(info.last_ack_recv, info.last_data_recv) / 1e3 if is_established else inf
        return ObservedConnection(inode, peer, info, now - quiet_s)

    def _measure_delay(self, now: float) -> None:
        """Keep the longest recent round-trip time, also if its connection has been closed since."""
        if now > self._delay_valid_until:
            self._delay_s = 0.0
        for each in self._open.values():
            delay_s = each.round_trip_s
            valid_until = each.moved_at + _RECENT_S + _ROUND_TRIPS * delay_s
            if valid_until > now and delay_s >= self._delay_s:
                self._delay_s = delay_s
                self._delay_valid_until = valid_until


def _arrived_bytes(before: TcpInfo, info: TcpInfo) -> int:
    """Return the bytes that have arrived between two looks.

    After a lost packet, the kernel's count of bytes stands still and then jumps, so the packets are counted instead.
    """
    if info.rcv_ooopack:
        return (info.data_segs_in - before.data_segs_in) * info.snd_mss
    return info.bytes_received - before.bytes_received


def kernel_time() -> float:
    """Return the kernel's time. A `Clock` may be simulated, but the connections are real."""
    return time.clock_gettime(time.CLOCK_MONOTONIC)


def seconds_since(moment: float) -> float:
    """Return how long ago one of the times of a `ObservedConnection` was."""
    return kernel_time() - moment


CONNECTIONS: Final = ConnectionObserver()
