"""Checks whether a server can listen at an address, and finds the program that occupies it."""

from __future__ import annotations

import errno
import socket
from contextlib import closing, suppress

import psutil

_LOOPBACK_V6 = "::1"
_REASONS = {
    errno.EADDRINUSE: "is in use",
    errno.EACCES: "is reserved for root",
    errno.EADDRNOTAVAIL: "is not an address of this machine",
}


def port_problem(host: str, port: int) -> str:
    """Why no server can listen there, such as "is in use by nginx (process 812)"; empty if one can."""
    if not 0 < port < 65536:
        return "is not a port: use 1 to 65535"
    try:
        family, _, _, _, address = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)[0]
        with closing(socket.socket(family, socket.SOCK_STREAM)) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
            probe.listen()  # bind alone is not enough: two sockets may bind to a port, but only one may listen
    except OSError as error:
        if isinstance(error, socket.gaierror):
            return "has an unknown host name"
        reason = _REASONS.get(error.errno or 0, f"cannot be used: {error.strerror}")
        return reason + (holder(port) if error.errno == errno.EADDRINUSE else "")
    return ""


def localhost_problem(port: int) -> str:
    """Browsers try ::1 first for "localhost", so a program that listens there would receive our requests."""
    with suppress(OSError), socket.create_connection((_LOOPBACK_V6, port), timeout=0.2):
        return f"is in use at {_LOOPBACK_V6}{holder(port)}"
    return ""


def holder(port: int) -> str:
    """Name the program that listens on a port, as `` by NAME (process PID)``; "" if the system hides it."""
    with suppress(psutil.Error, OSError, RuntimeError):
        for each in psutil.net_connections("tcp"):
            if each.status == psutil.CONN_LISTEN and each.laddr.port == port and each.pid is not None:
                return f" by {psutil.Process(each.pid).name()} (process {each.pid})"
    return ""
