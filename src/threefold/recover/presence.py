"""Shows other processes on this machine that a recovery or a drill of a system runs.

The sign is a bound abstract socket of Linux: all users see it, and it vanishes with its process. Other operating
systems have none.
"""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

Work = Literal["recover", "drill"]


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
        yield first


def is_present(work: Work, system: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return sys.platform == "linux" and probe.connect_ex(_address(work, system)) == 0


def _address(work: Work, system: str) -> str:
    return f"\0threefold-{work}-{system}"
