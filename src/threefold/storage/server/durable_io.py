"""Durable file and folder operations.

A file is durable when its content *and* its folder entry are: fsync the file, then its folder (fsync(2), NOTES).
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import Refused, Unavailable

_ZEROS = bytes(1 << 20)
_LOCK_ATTEMPTS = 10
_LOCK_RETRY_S = 0.05


class Vanished(Unavailable):
    """The data folder was emptied or removed while the server ran: no further request can be acknowledged."""


class NoNextFile(Unavailable):
    """The next journal file could not be created. Writes fail until it can be; reads still work."""


class DiskFull(NoNextFile):
    """The next journal file could not be created because the disk is full."""


def make_folder(folder: Path) -> None:
    """Create a folder durably, accessible only to its owner. An existing folder is accepted."""
    missing = [each for each in (folder, *folder.parents) if not each.is_dir()]
    for each in reversed(missing):
        each.mkdir(mode=0o700 if each == folder else 0o755, exist_ok=True)
        sync_folder(each.parent)


def write_all(fd: int, data: bytes, position: int) -> None:
    """Write all of ``data`` to the file at ``position``, and continue after a partial write."""
    done = os.pwrite(fd, data, position)
    while done < len(data):
        done += os.pwrite(fd, memoryview(data)[done:], position + done)


def fill_with_zeros(fd: int, start: int, end: int) -> None:
    """Write zeros to the bytes [start, end) of a file, so that later writes there change no metadata.

    Only allocating the space is not enough: the first write to an unwritten extent also changes metadata.
    """
    for at in range(start, end, len(_ZEROS)):
        write_all(fd, _ZEROS[: min(len(_ZEROS), end - at)], at)


def free_bytes(folder: Path) -> int:
    """Return the free space on the folder's file system that is available to an unprivileged process."""
    stat = os.statvfs(folder)
    return stat.f_bavail * stat.f_frsize


def inodes_of(folder: Path) -> tuple[int, int]:
    """Return how many files the folder's file system can have, and how many more an unprivileged process can create."""
    stat = os.statvfs(folder)
    return stat.f_files, stat.f_favail


class FolderLock:
    """Ensures that only one process uses a data folder. The lock ends with the process (flock(2))."""

    def __init__(self, folder: Path) -> None:
        """Lock the file LOCK in ``folder``. Raises Refused if another process still holds it after some retries."""
        self._fd = os.open(folder / "LOCK", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        for attempt in range(_LOCK_ATTEMPTS):
            if try_lock(self._fd):
                return
            if attempt + 1 < _LOCK_ATTEMPTS:
                # A killed process, or one whose descriptors are being listed, releases the lock slightly late.
                time.sleep(_LOCK_RETRY_S)
        os.close(self._fd)
        raise Refused(
            f"another process serves {folder}",
            hint="one server owns a data folder: stop the other one, or give this one a folder of its own",
        )

    def release(self) -> None:
        """Give up the lock, so that another process can serve the data folder."""
        os.close(self._fd)
