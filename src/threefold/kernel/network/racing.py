"""Connects to the first of a host's addresses that answers (RFC 8305), and recognises a firewall's refusal.

A closed port answers with a TCP reset. A firewall usually answers with an ICMP message, as ufw and fail2ban do. The
error number is the same, but Linux keeps the message in the socket's error queue.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from asyncio.staggered import staggered_race
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, zip_longest
from typing import Final

HEAD_START_S: Final = 0.25  # of each address before the next
_RECEIVE_ERRORS: Final = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}

Way = Callable[[], Awaitable[socket.socket]]


class FirewallRefusal(ConnectionRefusedError):
    """A firewall has refused the connection."""


async def connect_to_first(addresses: Sequence[str], port: int) -> socket.socket:
    """Return a non-blocking socket that is connected to one of the IP addresses. Raises OSError.

    The families take turns, so that many addresses on a dead route delay the other family only once.
    """
    same = [each for each in addresses if (":" in each) == (":" in addresses[0])]
    other = [each for each in addresses if each not in same]
    in_order = filter(None, chain.from_iterable(zip_longest(same, other)))
    return await first_success([partial(_connect, each, port) for each in in_order])


async def first_success(ways: Sequence[Way]) -> socket.socket:
    """Start the ways to connect one after the other, and return the first socket. Raises the most telling OSError."""
    if len(ways) == 1:
        return await ways[0]()
    winners: list[socket.socket] = []

    async def take(way: Way) -> None:
        connected = await way()
        if winners:
            connected.close()
            raise ConnectionAbortedError
        winners.append(connected)

    try:
        _, _, errors = await staggered_race((partial(take, each) for each in ways), HEAD_START_S)
    except BaseException:
        for each in winners:
            each.close()
        raise
    if winners:
        return winners[0]
    raise max(filter(None, errors), key=_significance, default=socket.gaierror(socket.EAI_NONAME, "no address"))


def _significance(error: BaseException) -> tuple[bool, ...]:
    """Rank an error. An answer of the server says more than a family without a route, or a name without an address."""
    is_local = isinstance(error, socket.gaierror) or getattr(error, "errno", None) == errno.ENETUNREACH
    return isinstance(error, FirewallRefusal), isinstance(error, ConnectionRefusedError), not is_local


async def _connect(address: str, port: int) -> socket.socket:
    """Connect to one IP address. Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    place = socket.getaddrinfo(address, port)[0][4] if "%" in address else (address, port)  # names an interface
    line = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        line.setblocking(False)
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _keep_icmp_errors(line, is_wanted=True)
        try:
            await asyncio.get_running_loop().sock_connect(line, place)
        except (ConnectionRefusedError, PermissionError) as error:  # the second: "prohibited" in ICMPv6
            if _has_icmp_error(line):
                raise FirewallRefusal(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED)) from error
            raise
        _keep_icmp_errors(line, is_wanted=False)  # otherwise a passing fault of a router would end the connection
    except BaseException:
        line.close()
        raise
    return line


def _keep_icmp_errors(line: socket.socket, *, is_wanted: bool) -> None:
    """Switch the socket's error queue on or off, if the kernel has one."""
    with suppress(OSError):
        line.setsockopt(*_RECEIVE_ERRORS[line.family], int(is_wanted))


def _has_icmp_error(line: socket.socket) -> bool:
    """Return whether the socket's error queue has a message."""
    with suppress(OSError):
        return bool(line.recvmsg(1, 256, socket.MSG_ERRQUEUE)[1])
    return False
