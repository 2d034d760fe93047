"""Locks a file or a folder against other processes, with flock(2).

A lock belongs to the open file. It ends when the last descriptor of that is closed, so also when its process is killed,
and a child process that inherits the descriptor holds the lock too.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock an open file without waiting, and return False if another holder prevents that.

    ``shared`` is for a process that only asks whether the lock is held: two of those do not disturb each other.
    """
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def wait_for_lock(descriptor: int) -> None:
    """Lock an open file, and block the thread for as long as another holder has it."""
    fcntl.flock(descriptor, fcntl.LOCK_EX)


@contextmanager
def opened(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Open a file or folder in order to lock it. The end of the block closes it, which releases the lock."""
    descriptor = os.open(path, flags, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def is_locked_by(path: Path, pid: int) -> bool:
    """Return whether Linux lists this process as the exclusive holder of the file's lock. Raises OSError."""
    # The device is not compared: on btrfs and overlays, stat reports another one than this list.
    held = rf"^\d+: FLOCK +ADVISORY +WRITE +{pid} \w+:\w+:{path.stat().st_ino} "
    return re.search(held, Path("/proc/locks").read_text(), re.MULTILINE) is not None


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock of this file. A file that cannot be opened counts as not locked."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except OSError:
        return False
    try:
        return not try_lock(descriptor, shared=True)
    finally:
        os.close(descriptor)
