"""The event loop of the commands: uvloop, with the name resolution of resolver.py.

libuv runs two lookups at a time. The names of a few lost sites would otherwise keep a process from connecting to any
other host.
"""

from __future__ import annotations

from typing import Any

import uvloop

from threefold.kernel.network.racing import connect_to_first
from threefold.kernel.network.resolver import addresses_of, is_name, resolve


class EventLoop(uvloop.Loop):
    """An uvloop event loop that resolves each host name in a thread of its own."""

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolve a host name with resolver.py, and leave numeric addresses to uvloop."""
        return await (resolve if is_name(host) else super().getaddrinfo)(host, port, **options)

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        """Connect as uvloop does, but resolve a host name with resolver.py, and try its addresses side by side."""
        if not is_name(host):
            return await super().create_connection(protocol_factory, host, port, **options)
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host
        connected = await connect_to_first(await addresses_of(host), port)
        try:
            return await super().create_connection(protocol_factory, sock=connected, **options)
        except BaseException:
            connected.close()
            raise
