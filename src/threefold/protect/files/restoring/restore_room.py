"""Decides which files give way when the disk of a restore is too small. The largest do, so that most files fit.

The space that a file needs is known only within bounds: at least its compressed size, and at most its size without the
chunks of zeros. Files that cannot fit are left out before they are fetched. If the others may not fit, each write first
checks the free space, because the database may run on the same disk.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.output.words import size
from threefold.protect.files.restoring.work_list import WorkList
from threefold.protect.files.sources.holes import data_ranges

_RESERVE_BYTES: Final = 2**30  # PostgreSQL's default max_wal_size; or a twentieth of the free space, if that is less


def free_bytes(place: int | Path) -> int | None:
    """Return the disk space that this user can use, or None if the file system does not tell. Raises OSError."""
    disk = os.statvfs(place)
    return disk.f_frsize * (disk.f_bavail if os.geteuid() else disk.f_bfree) if disk.f_blocks else None


def _reserve_for(needed: int, free: int | None) -> int | None:
    """Return the bytes that a restore of up to ``needed`` bytes has to leave free on a disk.

    Returns None if no write has to check that, because everything fits, or the free space is unknown.
    """
    return None if free is None or needed <= free else min(_RESERVE_BYTES, free // 20)


class RestoreRoom:
    """Keeps one restore from filling its disk, by giving up the largest files. Thread-safe after `plan`.

    ``given_up`` has the files that do not fit, with the reasons.
    """

    def __init__(self) -> None:
        self.given_up: dict[bytes, str] = {}
        self._reserve: int | None = None  # of the target's disk; None: everything fits
        self._mounted_reserves: dict[int, int | None] = {}  # the same for each device that is mounted below it
        self._unfinished: dict[bytes, int] = {}  # the large files that are being written, with their sizes
        self._freed = 0  # how many of them were given up
        self._tried_after: dict[bytes, int] = {}  # the value of ``_freed`` at a file's last failed write
        self._lock = threading.Lock()

    def plan(self, work: WorkList, target: Path, mounted: Sequence[Path]) -> None:
        """Decide how much space stays free, and remove the files that cannot fit from the work list. Raises OSError.

        ``mounted`` has the mount points below ``target``. With any, only a write shows which disk a file needs, so no
        file is removed.
        """
        free, (least, most) = free_bytes(target), work.needed_bytes()
        self._reserve = _reserve_for(most, free)
        for place in mounted:
            with suppress(OSError):  # a mount that this user cannot see gets no file
                self._mounted_reserves[place.stat().st_dev] = _reserve_for(most, free_bytes(place))
        if free is None or self._reserve is None or mounted:
            return
        left_out = {}
        for path, at_least in work.largest_files():  # read to its end, because the list is changed afterwards
            if least <= free - self._reserve:
                continue
            least, left_out[path] = (
                least - at_least,
                f"it needs {size(at_least)} or more, and the disk has no room left",
            )
        work.drop(left_out)
        self.given_up |= left_out

    @property
    def is_ample(self) -> bool:
        """Return whether everything fits: no write has to check the free space, and no file was given up."""
        return not self.given_up and all(each is None for each in (self._reserve, *self._mounted_reserves.values()))

    def is_short(self, descriptor: int, data: bytes) -> bool:
        """Return whether writing this chunk to an open file would use the space that must stay free. Raises OSError."""
        reserve = self._reserve
        if self._mounted_reserves:
            reserve = self._mounted_reserves.get(os.fstat(descriptor).st_dev, reserve)
        if reserve is None or (free := free_bytes(descriptor)) is None:
            return False
        return free < reserve + sum(end - start for start, end in data_ranges(data))

    def begin(self, path: bytes, length: int) -> None:
        """Note that a large file is being written, so that it can be given up if a smaller one finds no room."""
        with self._lock:
            if path not in self.given_up:
                self._unfinished[path] = length

    def end(self, path: bytes) -> bool:
        """Note that a large file has all its chunks, and return False if it has been given up."""
        with self._lock:
            self._unfinished.pop(path, None)
            return path not in self.given_up

    def make_way(self, path: bytes, length: int, reason: str, discard: Callable[[bytes], None]) -> None:
        """Free space after a write to ``path`` has found none: give up a larger unfinished file, or else this one.

        ``discard`` deletes what was written of that file. Another thread may just have freed space, so each file gets
        one more attempt after such a change.
        """
        with self._lock:
            if self._tried_after.get(path, 0) < self._freed:
                self._tried_after[path] = self._freed
                return
            largest = max(self._unfinished, key=self._unfinished.__getitem__, default=path)
            chosen = largest if path not in self.given_up and self._unfinished.get(largest, 0) > length else path
            self.given_up.setdefault(chosen, reason)
            self._tried_after.pop(chosen, None)
            self._freed += self._unfinished.pop(chosen, None) is not None
            discard(chosen)
