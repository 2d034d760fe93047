"""Shows other processes on this machine that a recovery or a drill of a system runs.

The sign is a bound abstract socket of Linux: all users see it, and it vanishes with its process. Other operating
systems have none. A process that shows a sign also sends a datagram to the one that watches for it, because a short
recovery can begin and end between two looks at the sign.

A drill and a recovery of the same system find each other by its `system_id`.
"""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Literal

from threefold.protect.components import Components

Work = Literal["recover", "drill"]
_WATCHER: Final = "-watcher"


def system_id(parts: Components) -> str:
    """Return a short id that identifies the system on this machine, derived from its name and its stores.

    The id is keyed, so that other users of the machine cannot occupy it in advance.
    """
    places = sorted(f"{store.endpoint} {store.url}" for store in parts.settings.store if store.name in parts.stores)
    return parts.keyring.subkey(f"machine {parts.settings.system.name} {places}", parts.keyring.founding)[:5].hex()


@contextmanager
def present(work: Work, system: str) -> Iterator[bool]:
    """Show other processes that a recovery or a drill of this system runs, for the duration of the block.

    Yields False if another process shows the same sign already.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sign:
        first = True
        try:
            if sys.platform == "linux":
                sign.bind(_address(work, system))
        except OSError as error:
            first = error.errno != errno.EADDRINUSE
        with suppress(OSError):  # no process watches, or it has unread datagrams
            sign.sendto(b"1", socket.MSG_DONTWAIT, _address(work, system) + _WATCHER)
        yield first


@contextmanager
def watching(work: Work, system: str) -> Iterator[Callable[[], bool]]:
    """Watch for the start of a recovery or a drill of this system, for the duration of the block.

    Yields a function that tells whether such work has begun. Only one process can watch at a time.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as watcher:
        with suppress(OSError):
            watcher.bind(_address(work, system) + _WATCHER)

        def has_begun() -> bool:
            """Tell whether a process has announced the watched work since the block began."""
            with suppress(OSError):
                return bool(watcher.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK))
            return False

        yield has_begun


def is_present(work: Work, system: str) -> bool:
    """Decide whether a process on this machine is running a recovery or a drill of this system right now."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return sys.platform == "linux" and probe.connect_ex(_address(work, system)) == 0


def _address(work: Work, system: str) -> str:
    """Return the name of the abstract socket that is the sign for this work on this system."""
    return f"\0threefold-{work}-{system}"
