"""Resolves the host names of a connection string, and adds their IP addresses to it as ``hostaddr``."""

from __future__ import annotations

import socket
from contextlib import suppress

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.errors import Unavailable
from threefold.kernel.network.resolver import is_name, resolve


async def with_addresses(conninfo: str) -> str:
    """Resolve the host names in ``conninfo``, and return it with one entry for each address of each host.

    For example, ``host=db`` can become ``host=db,db hostaddr=10.0.0.1,10.0.0.2``. A string that already has
    ``hostaddr`` stays as it is. Raises Unavailable for a name without an address.
    """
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
    """Return whether ``host`` is a name that needs DNS, and not an IP address or a Unix socket."""
    return is_name(host) and not host.startswith(("/", "@"))  # these begin the folder of a Unix socket


async def _addresses(host: str) -> list[str]:
    """Resolve a host name to its IP addresses. Raises Unavailable if it has none."""
    with suppress(OSError):
        if found := await resolve(host, None, type=socket.SOCK_STREAM):
            return [str(place[4][0]) for place in found]
    raise Unavailable(f"host {host!r} has no address", hint="check the host in system.dsn, and the DNS server")
