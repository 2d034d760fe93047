"""Adds the addresses of its hosts to a connection string."""

from __future__ import annotations

import socket
from contextlib import suppress

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.errors import Unavailable
from threefold.kernel.resolver import is_name, resolve


async def with_addresses(conninfo: str) -> str:
    """``conninfo`` with an entry for each address of each host. Raises Unavailable for a name without an address."""
    given = {name: str(value) for name, value in conninfo_to_dict(conninfo).items() if value is not None}
    hosts = given.get("host", "").split(",")
    if given.get("hostaddr") or not any(_is_name(host) for host in hosts):
        return conninfo
    ports = given.get("port", "").split(",")
    ports = ports * len(hosts) if len(ports) == 1 else ports
    targets = []
    for host, port in zip(hosts, ports, strict=False):
        addresses = await _addresses(host) if _is_name(host) else [""]
        targets += [(host, address, port) for address in addresses]
    host, hostaddr, port = (",".join(each) for each in zip(*targets, strict=True))
    return make_conninfo(**{**given, "host": host, "hostaddr": hostaddr, "port": port})


def _is_name(host: str) -> bool:
    return is_name(host) and not host.startswith(("/", "@"))  # a socket's folder


async def _addresses(host: str) -> list[str]:
    with suppress(OSError):
        if found := await resolve(host, None, type=socket.SOCK_STREAM):
            return [str(place[4][0]) for place in found]
    raise Unavailable(f"host {host!r} has no address", hint="check the host in system.dsn, and the DNS server")
