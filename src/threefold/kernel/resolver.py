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

_Query = tuple[Any, ...]  # the arguments of socket.getaddrinfo

_running: dict[_Query, Future[list[Any]]] = {}
_lock = threading.Lock()


def is_name(host: object) -> bool:
    """Whether ``host`` needs a lookup."""
    if not isinstance(host, str) or not host:
        return False
    try:
        ip_address(host)
    except ValueError:
        return True
    return False


async def resolve(host: str, port: Any, **options: int) -> list[Any]:
    """As `socket.getaddrinfo`. Raises socket.gaierror."""
    query = (host, port, *(options.get(name, 0) for name in ("family", "type", "proto", "flags")))
    with _lock:
        if (found := _running.get(query)) is None:
            found = Future()
            found.set_running_or_notify_cancel()  # so that one caller's cancellation does not affect the others
            threading.Thread(target=_look_up, args=(query, found), name="host lookup", daemon=True).start()
            _running[query] = found
    addresses = await asyncio.wrap_future(found)
    return addresses.copy()


def _look_up(query: _Query, found: Future[list[Any]]) -> None:
    try:
        try:
            addresses = socket.getaddrinfo(*query)
        finally:
            with _lock:
                del _running[query]
    except OSError as error:
        found.set_exception(error)
    except (ValueError, TypeError):  # UnicodeError is of this kind
        found.set_exception(socket.gaierror(socket.EAI_NONAME, "invalid host name"))
    else:
        found.set_result(addresses)
