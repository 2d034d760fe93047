"""Checks that PostgreSQL will be able to listen, by binding its addresses and sockets before the restore."""

from __future__ import annotations

import errno
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.binaries import Account
from threefold.recover.machine.clusters import cluster_on

_WILDCARDS: Final = {"*": ("0.0.0.0", "::")}  # noqa: S104 - as in PostgreSQL's setting
_UNPRIVILEGED_PORT_FILE: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


def check_addresses(settings: Mapping[str, str], account: Account) -> None:
    """Raise BadInput if a PostgreSQL that runs as ``account`` could not listen as its settings say.

    ``settings`` has port, listen_addresses and unix_socket_directories, written as in PostgreSQL. It is enough if this
    machine has one of the addresses.
    """
    port = settings["port"]
    if not (port.isascii() and port.isdecimal() and 1 <= int(port) <= 65535):
        raise BadInput(f"not a port: {port}", hint="choose one from 1024 to 65535 with --port")
    addresses = setting_list(settings.get("listen_addresses", ""))
    if addresses and int(port) < _first_unprivileged() and account.uid != 0:
        raise BadInput(
            f"port {port} is reserved: the user {account.name}, which runs PostgreSQL, may not listen there",
            hint=f"choose a port from {_first_unprivileged()} on with --port",
        )
    missing = [each for each in addresses if not _can_listen(each, int(port))]
    if addresses and len(missing) == len(addresses):
        raise BadInput(
            f"this machine does not have the address {', '.join(missing)}",
            hint="name one that it has with --set listen_addresses=",
        )
    for folder in setting_list(settings.get("unix_socket_directories", "")):
        _check_socket(Path(folder), port)


def _port_hint(port: str) -> str:
    """Return the hint for a port that is in use; if a cluster of Debian has it, with the command that stops it."""
    if cluster := cluster_on(port):
        return (
            f"{cluster} has this port. Choose another one with --port, or stop that cluster and keep it from starting "
            f"at boot, which deletes nothing:  {cluster.retire_command}"
        )
    return "choose another one with --port, or stop the program that uses it"


def _first_unprivileged() -> int:
    """Return the lowest port on which a user other than root may listen."""
    try:
        return int(_UNPRIVILEGED_PORT_FILE.read_text())
    except (OSError, ValueError):
        return 1024


def _can_listen(address: str, port: int) -> bool:
    """Decide whether a server can listen on this entry of listen_addresses, by binding the port there briefly.

    Returns False if this machine does not have the address. Raises BadInput if another program listens there.
    """
    found = False
    for each in _WILDCARDS.get(address, (address,)):
        try:
            places = socket.getaddrinfo(each, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        except OSError:
            continue
        for family, kind, protocol, _, place in places:
            found = _bind(family, kind, protocol, place, port) or found
    return found


def _bind(family: int, kind: int, protocol: int, place: tuple[str | int, ...] | tuple[int, bytes], port: int) -> bool:
    """Try to bind one resolved address as PostgreSQL would, and return whether that works.

    Raises BadInput if the port is in use there.
    """
    try:
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as PostgreSQL does
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind(place)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise BadInput(f"port {port} is in use on {place[0]!s}", hint=_port_hint(str(port))) from None
        return False
    return True


def _check_socket(folder: Path, port: str) -> None:
    """Raise BadInput if a server listens on PostgreSQL's Unix socket for this port in the folder.

    A stale socket file is no obstacle, because PostgreSQL replaces it by itself.
    """
    path = folder / f".s.PGSQL.{port}"
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        try:
            probe.connect(str(path))
        except TimeoutError:
            pass  # a server with a full queue
        except OSError:
            return
    raise BadInput(f"port {port} is in use: a PostgreSQL server listens on {path}", hint=_port_hint(port))
