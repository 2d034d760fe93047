"""The event loop of the commands: uvloop, with the name resolution of resolver.py.

libuv runs two lookups at a time. The names of a few lost sites would otherwise keep a process from connecting to any
other host.
"""

from __future__ import annotations

import socket
import ssl
from typing import Any

import uvloop

from threefold.kernel.network.resolver import is_name, resolve


class EventLoop(uvloop.Loop):
    """An uvloop event loop that resolves each host name in a thread of its own."""

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolve a host name with resolver.py, and leave numeric addresses to uvloop."""
        return await (resolve if is_name(host) else super().getaddrinfo)(host, port, **options)

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        """Connect as uvloop does, but resolve a host name with resolver.py, and try its addresses in turn."""
        if not is_name(host):
            return await super().create_connection(protocol_factory, host, port, **options)
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host
        errors: list[OSError] = []
        for *_, address in await resolve(host, port, family=options.get("family", 0), type=socket.SOCK_STREAM):
            try:
                return await super().create_connection(protocol_factory, *address[:2], **options)
            except ssl.SSLError:
                raise
            except OSError as error:
                errors.append(error)
        if len({each.errno for each in errors}) == 1:
            raise errors[0]
        raise OSError(f"cannot connect to any address of {host}: {'; '.join(map(str, errors))}")
