"""Finds what would report the loss of this machine: a heartbeat's monitor, a sentinel or a desk, on another one."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import datetime
from functools import cache, partial
from typing import Final
from urllib.parse import urlsplit

import psutil

from threefold.health.alerts.alerts_wiring import heartbeat_url, receivers_of
from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.protect.components import Components
from threefold.protect.registry import registration
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.beacons import decode_copies, list_beacons
from threefold.storage.stores.fan_out import answers_before_deadline

_LOOKUP_S: Final = 0.5
_STORES_S: Final = 2.0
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


async def sentinel_hosts(parts: Components) -> tuple[str, ...] | None:
    """Return the hosts whose sentinels have registered recently, or None if the stores are too slow.

    Without a receiver, a sentinel reports nothing, and the stores are not asked.
    """
    if not set(receivers_of(parts.settings)) - {"heartbeat"}:
        return ()
    with suppress(TimeoutError):
        async with asyncio.timeout(_STORES_S):
            keys = await list_beacons(parts.stores, f"{registration.PREFIX}sentinel-")
            return tuple(filter(None, await asyncio.gather(*(_recent_host(parts, key) for key in keys))))
    return None


async def _recent_host(parts: Components, key: str) -> str:
    """Return the host of the registration at ``key``, or "" if that is too old for a running process."""
    answers = await answers_before_deadline(parts.stores, lambda store: store.read(key))
    copies = decode_copies(answers, partial(registration.decode, key=key, keyring=parts.keyring))
    process = copies.newest(lambda each: each.seen)
    if process is None or parts.clock.now() - datetime.fromisoformat(process.seen) > registration.SILENCE:
        return ""
    return process.host
