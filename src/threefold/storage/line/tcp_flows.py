"""Measures and paces single TCP connections of this process, with Linux's TCP_INFO and SO_MAX_PACING_RATE.

Connections are named by their inodes (kernel/network/tcp.py). On other systems, none is found, and none is limited.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from threefold.kernel.network.tcp import borrowed, open_sockets, peer_of, tcp_info

_SO_MAX_PACING_RATE: Final = 47  # asm-generic/socket.h
_UNLIMITED: Final = 2**32 - 1
_MAX_PACKET_BYTES: Final = 10_000  # only the loopback device has larger packets


@dataclass(frozen=True, slots=True)
class TcpFlow:
    """A measurement of one connection."""

    port: int  # the peer's
    delivered: int  # bytes since it was opened
    unsent: int
    unacknowledged: int
    queue_s: float  # the round-trip time above its minimum
    lost: int = 0  # packets since it was opened


class TcpFlows:
    """Measures the TCP connections that were added or found, and limits their sending rates."""

    def __init__(self) -> None:
        self._descriptors: dict[int, int] = {}
        self._min_rtts: dict[tuple[str, int], int] = {}  # by peer: a connection opened behind a queue has a higher one

    def add(self, descriptor: int) -> int:
        """Return the name under which the connection of this open socket can be measured and limited."""
        inode = os.fstat(descriptor).st_ino
        self._descriptors[inode] = descriptor
        return inode

    def search(self) -> dict[int, TcpFlow]:
        """Find and measure all connections among the open files, also those of libraries."""
        self._descriptors = open_sockets()
        self._min_rtts.clear()  # a route may have changed
        return {inode: flow for inode in self._descriptors if (flow := self.measure(inode))}

    def measure(self, inode: int) -> TcpFlow | None:
        """Measure one connection. Returns None if it is closed, or is not TCP."""
        try:
            with self._socket(inode) as connection:
                peer = peer_of(connection)
                info = tcp_info(connection)
        except OSError:
            return None
        min_rtt = self._min_rtts[peer] = min(self._min_rtts.get(peer, info.min_rtt), info.min_rtt)
        # Without packets in flight, the round-trip time is an average of earlier ones.
        may_queue = info.unacked and info.snd_mss < _MAX_PACKET_BYTES
        return TcpFlow(
            port=peer[1],
            delivered=info.bytes_acked + info.sacked * info.snd_mss,
            unsent=info.notsent_bytes,
            unacknowledged=info.unacked * info.snd_mss,
            queue_s=max(info.rtt - min_rtt, 0) / 1e6 if may_queue else 0.0,
            lost=info.total_retrans,
        )

    def limit(self, inode: int, rate: float) -> None:
        """Limit the sending rate of a connection, in bytes per second. ``inf`` removes the limit."""
        with suppress(OSError), self._socket(inode) as connection:
            rate = max(rate, 2 * tcp_info(connection).snd_mss)  # the pause after a packet cannot be shortened later
            connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("=I", int(min(rate, _UNLIMITED))))

    @contextmanager
    def _socket(self, inode: int) -> Iterator[socket.socket]:
        """Provide the socket of a connection. Raises OSError if it was closed."""
        descriptor = self._descriptors.get(inode)
        if descriptor is None or os.fstat(descriptor).st_ino != inode:
            raise OSError("the connection is closed")
        with borrowed(descriptor) as connection:
            yield connection
