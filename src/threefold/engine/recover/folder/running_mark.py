"""Shows other processes on this machine that a recovery or a drill of a system runs.

The sign is a bound abstract socket of Linux: all users see it, and it vanishes with its process. Other operating
systems have none. A process that shows a sign also sends a datagram to the one that watches for it, because a short
recovery can begin and end between two looks at the sign.
"""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Literal

Work = Literal["recover", "drill"]
_WATCHER: Final = "-watcher"


@contextmanager
def present(work: Work, system: str) -> Iterator[bool]:
    """Show the sign while the block runs. Yields False if another process shows it already."""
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
    """Yields a function that tells whether such work has begun during the block. One process can watch at a time."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as watcher:
        with suppress(OSError):
            watcher.bind(_address(work, system) + _WATCHER)

        def has_begun() -> bool:
            with suppress(OSError):
                return bool(watcher.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK))
            return False

        yield has_begun


def is_present(work: Work, system: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return sys.platform == "linux" and probe.connect_ex(_address(work, system)) == 0


def _address(work: Work, system: str) -> str:
    return f"\0threefold-{work}-{system}"
