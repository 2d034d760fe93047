"""Shows the processes of a machine that a DRaaS server is starting. It has no beacon until it leads.

The mark is the name of an abstract Unix socket, which carries no data. It needs no writable folder, and ends with its
process. It only words a message, so errors are ignored.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from threefold.kernel.clock import Clock


async def mark_start(folder: Path, system: str, is_over: Callable[[], bool], clock: Clock) -> None:
    """Keep the mark of the system whose settings are in ``folder``, until its start ``is_over``."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as mark:
        mark.bind(_name(folder, system))
        while not is_over():
            await clock.sleep(1.0)


def is_starting(folder: Path, system: str) -> bool:
    """Return whether a process of this machine has the mark."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_name(folder, system)) == 0
    return False


def _name(folder: Path, system: str) -> str:
    return f"\0threefold-starting-{crc32(bytes(folder.resolve() / system)):08x}"
