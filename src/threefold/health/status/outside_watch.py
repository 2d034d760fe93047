"""Finds what would report the loss of this machine: a heartbeat's monitor, a sentinel or a desk, on another one."""

from __future__ import annotations

import ipaddress
import os
import socket
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import cache
from typing import Final
from urllib.parse import urlsplit

import psutil

from threefold.health.alerts.alerts_wiring import heartbeat_url
from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.settings.sections.sections import Settings

_LOOKUP_S: Final = 0.5
_HOST_OF_CONTAINER: Final = {"host.docker.internal", "host.containers.internal"}


def has_outside_heartbeat(settings: Settings) -> bool | None:
    """Decide whether a heartbeat is set that is not known to name this machine. None: its URL cannot be read here."""
    try:
        url = heartbeat_url(settings)
    except ThreefoldError:
        return None
    return url is not None and not _is_this_machine((urlsplit(url).hostname or "").rstrip("."))


def has_outside_desk(settings: Settings) -> bool:
    """Decide whether an emergency desk is connected that is not known to be on this machine."""
    url = settings.desk.url
    return url is not None and not _is_this_machine(urlsplit(url).hostname or "")


def has_connected_site(settings: Settings) -> bool:
    """Decide whether this is an emergency desk to which a site has connected."""
    return settings.desk.here and os.path.lexists(settings.folder / local_files.DESK_STATE)


def _is_this_machine(host: str) -> bool:
    if host in {socket.gethostname().lower(), *_HOST_OF_CONTAINER} or f".{host}".endswith(".localhost"):
        return True
    own = set()
    with suppress(OSError):  # a unit of systemd may forbid the netlink socket
        own = {each.address for interface in psutil.net_if_addrs().values() for each in interface}
    return any(each.is_loopback or each.is_unspecified or str(each) in own for each in _addresses(host))


def _addresses(host: str) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return the addresses of a host, or none while they are unknown."""
    with suppress(ValueError):
        return [ipaddress.ip_address(host)]
    lookup = _lookup(host)
    return list(map(ipaddress.ip_address, lookup.result())) if lookup.done() and not lookup.exception() else []


@cache
def _lookup(host: str) -> Future[list[str]]:
    """Resolve a name once. A slow name server delays only the first caller, and briefly."""
    lookup = in_own_thread(lambda: [str(each[4][0]) for each in socket.getaddrinfo(host, None)])
    wait([lookup], _LOOKUP_S)
    return lookup
