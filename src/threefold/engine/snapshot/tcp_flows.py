"""Measures and paces the TCP connections of this process, with Linux's TCP_INFO and SO_MAX_PACING_RATE.

The connections are found among the open files, because obstore exposes no sockets and sends a body in one piece.
On other systems, none is found.
"""

from __future__ import annotations

import os
import socket
import stat
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from threefold.engine.snapshot.uplink import Flow
from threefold.kernel.loopback import is_loopback

# Of struct tcp_info (linux/tcp.h): snd_mss, unacked, sacked, rtt, bytes_acked, notsent_bytes, min_rtt. Times are in µs.
_TCP_INFO: Final = struct.Struct("=16xI4xII36xI48xQ16xII")
_SO_MAX_PACING_RATE: Final = 47  # asm-generic/socket.h
_UNLIMITED: Final = 2**32 - 1


class TcpFlows:
    """Measures the TCP connections of this process, and limits their sending rates.

    Connections are named by their inodes, because another thread may close a descriptor and reuse its number.

    With ``loopback``, connections within this machine are included. They use no uplink, so their round-trip time counts
    as 0.
    """

    def __init__(self, *, loopback: bool) -> None:
        self._loopback = loopback
        self._peers: dict[int, tuple[str, bool] | None] = {}  # the address, and whether it is remote; None: ignored

    def measure(self) -> dict[int, Flow]:
        """Return the delivered and unsent bytes and the round-trip times of each open connection, by inode."""
        sockets, flows = _sockets(), {}
        self._peers = {inode: peer for inode, peer in self._peers.items() if inode in sockets}
        for inode, descriptor in sockets.items():
            with suppress(OSError, struct.error):  # not connected, not TCP, or a kernel without these fields
                if inode not in self._peers:
                    self._peers[inode] = self._peer(descriptor)
                if peer := self._peers[inode]:
                    flows[inode] = _flow(descriptor, peer[0], remote=peer[1])
        return flows

    def limit(self, rates: Mapping[int, float]) -> None:
        """Limit the sending rate of these connections, given by inode, in bytes per second. ``inf`` removes a limit."""
        for inode, descriptor in _sockets().items() if rates else ():
            if inode in rates:
                with suppress(OSError), _borrowed(descriptor) as connection:
                    rate = struct.pack("=I", int(min(rates[inode], _UNLIMITED)))
                    connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, rate)

    def _peer(self, descriptor: int) -> tuple[str, bool] | None:
        """Return the address of a socket's peer and whether it is remote, or None for a socket that is ignored."""
        with _borrowed(descriptor) as connection:
            if connection.family not in {socket.AF_INET, socket.AF_INET6}:
                return None
            host, port, *_ = connection.getpeername()
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        remote = not is_loopback(address)
        return (address, remote) if remote or self._loopback else None


def _flow(descriptor: int, peer: str, *, remote: bool) -> Flow:
    """Measure one connection, by reading the kernel's TCP_INFO for its socket."""
    with _borrowed(descriptor) as connection:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    segment_bytes, unacked, sacked, rtt, acked, unsent, min_rtt = _TCP_INFO.unpack(info)
    rtt = rtt if unacked else min_rtt  # an average of earlier packets: none is in a queue
    times = (rtt / 1e6, min_rtt / 1e6) if remote else (0.0, 0.0)
    return Flow(peer, acked + sacked * segment_bytes, unsent, *times)


def _sockets() -> dict[int, int]:
    """Return a file descriptor for each socket that this process has open, by the socket's inode."""
    found = {}
    with suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208 - only the names are needed
            try:
                status = os.fstat(descriptor)
            except OSError:  # closed since the listing
                continue
            if stat.S_ISSOCK(status.st_mode):
                found[status.st_ino] = descriptor
    return found


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Provide a socket object for a descriptor within the context, without duplicating or closing the descriptor."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()
