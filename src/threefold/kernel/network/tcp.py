"""Reads what Linux knows about the TCP connections of this process, also those that a library has opened.

A connection is named by the inode of its socket, because another thread may close a descriptor and reuse its number.
On other systems, no connection is found.
"""

from __future__ import annotations

import asyncio
import os
import socket
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

_TCP_INFO: Final = struct.Struct("=16xI4xII12xI4xII8xII16xI4xI16xQQ8xIII36xI28xII")  # the fields of `TcpInfo`
_SO_PEERNAME: Final = 28  # asm-generic/socket.h; unlike getpeername, it also works during the handshake
# For each family, the size of its struct sockaddr, and where that has the address.
_ADDRESSES: Final = {socket.AF_INET: (16, slice(4, 8)), socket.AF_INET6: (28, slice(8, 24))}
_NO_LINGER: Final = struct.pack("ii", 1, 0)


class TcpInfo(NamedTuple):
    """Some fields of struct tcp_info (linux/tcp.h), with their names there. Those that a kernel lacks are 0."""

    snd_mss: int
    unacked: int  # packets, like the next
    sacked: int
    last_data_sent: int  # milliseconds ago, like the next two
    last_data_recv: int
    last_ack_recv: int
    rtt: int  # microseconds, like the next two
    rttvar: int
    rcv_rtt: int  # the round-trip time as the receiver of data estimates it
    total_retrans: int
    bytes_acked: int
    bytes_received: int
    notsent_bytes: int
    min_rtt: int  # microseconds
    data_segs_in: int  # packets, also those that follow a lost one, like the next
    delivered: int
    rcv_ooopack: int  # packets that have arrived out of order
    snd_wnd: int  # the room in the peer's buffer


def tcp_info(connection: socket.socket) -> TcpInfo:
    """Return the kernel's figures for a connection. Raises OSError if it is not TCP."""
    raw = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    return TcpInfo(*_TCP_INFO.unpack(raw.ljust(_TCP_INFO.size, b"\0")))


def peer_of(connection: socket.socket) -> tuple[str, int]:
    """Return the IP address and the port to which a socket is connected or connecting. Raises OSError without one."""
    if connection.family not in _ADDRESSES:
        raise OSError("not an IP socket")
    size, address = _ADDRESSES[connection.family]
    raw = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, size)
    return socket.inet_ntop(connection.family, raw[address]), int.from_bytes(raw[2:4])


def open_sockets() -> dict[int, int]:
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
def borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Provide a socket object for a descriptor within the context, without duplicating or closing the descriptor."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


def inode_of(connection: socket.socket | None) -> int:
    """Return the inode that names a connection, or 0 if it is closed."""
    try:
        return 0 if connection is None else os.fstat(connection.fileno()).st_ino
    except OSError:
        return 0


def discard_on_close(connection: socket.socket) -> None:
    """Make closing the socket drop its unsent bytes. The kernel would otherwise go on sending up to megabytes."""
    with suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)


def reset(transport: asyncio.WriteTransport) -> None:
    """Close a connection at once, and drop its unsent bytes, also those in the kernel."""
    if not transport.is_closing() and (connection := transport.get_extra_info("socket")) is not None:
        discard_on_close(connection)
    transport.abort()
