"""Resolves host names, each in a daemon thread of its own.

A lookup cannot be cancelled, and takes many seconds while its DNS server does not answer. In a thread pool, a few such
names would delay all others, and the exit of the process. Concurrent lookups of one name share a thread.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future
from ipaddress import ip_address
from typing import Any

from threefold.kernel.process.daemon_thread import in_own_thread

_Query = tuple[Any, ...]  # the arguments of socket.getaddrinfo

_running: dict[_Query, Future[list[Any]]] = {}
_lock = threading.Lock()


def is_name(host: object) -> bool:
    """Decide whether ``host`` is a name that needs a DNS lookup, and not an IP address or empty."""
    if not isinstance(host, str) or not host:
        return False
    try:
        ip_address(host)
    except ValueError:
        return True
    return False


async def resolve(host: str, port: Any, **options: int) -> list[Any]:
    """Look up a host name in a thread of its own, and return what `socket.getaddrinfo` returns.

    Concurrent calls with the same arguments share one lookup. Raises socket.gaierror.
    """
    query = (host, port, *(options.get(name, 0) for name in ("family", "type", "proto", "flags")))
    with _lock:
        if (found := _running.get(query)) is None:
            found = _running[query] = in_own_thread(lambda: _look_up(query))
    addresses = await asyncio.wrap_future(found)
    return addresses.copy()


async def addresses_of(host: str) -> list[str]:
    """Return the IP addresses of a host, in the system's order of preference. Raises socket.gaierror."""
    if not is_name(host):
        return [host]
    found = await resolve(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(numeric(address) for *_, address in found))


def numeric(socket_address: Any) -> str:
    """Return the IP address in a socket's address. A link-local one includes its interface, as in fe80::1%eth0."""
    return socket.getnameinfo(socket_address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]


def _look_up(query: _Query) -> list[Any]:
    """Run one blocking lookup, and then remove it from the lookups that callers can share."""
    try:
        return socket.getaddrinfo(*query)
    except (ValueError, TypeError):  # UnicodeError is of this kind
        raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from None
    finally:
        with _lock:
            del _running[query]
