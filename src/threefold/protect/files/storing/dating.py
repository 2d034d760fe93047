"""Gives a new version its time. Pure.

The kernel's event dates a change. A scan only shows that the path has changed since the agent last knew it, so the
change has an interval. Its time is then an estimate within that interval, by which a recovery chooses. A file's ctime
is no proof of its time at a path: it stays the same when its folder is moved, or its volume is mounted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from threefold.protect.files.sources.changes import Stamp
from threefold.storage.files.version import Version

FolderTimes = Sequence[tuple[int, int]]  # the ctime and the mtime of each folder above a path, in nanoseconds
_COARSE_US: Final = 2_000_000  # the coarsest clock of a file system
_STEP_US: Final = 1000  # `threefold files list` shows milliseconds, and each time must select one version
_CLOCK_STEP_US: Final = 1_000_000  # a version that seems older than its predecessor by more shows a changed clock


def time_of_change(
    stamp: Stamp, version: Version, previous: Version | None, folders: FolderTimes, *, ahead_us: int, now_us: int
) -> int:
    """Return the time of a version that was just read, by the primary's clock, for `Version.changed_us`.

    A watched change has the time of its event, and any other an estimate from the ctimes. A time that is about that of
    the ``previous`` version is moved to a millisecond after it. ``ahead_us`` is how far the primary's clock is ahead of
    this host's.
    """
    changed_us = stamp.at_us
    if not stamp.watched and version.ctime_ns:
        stayed = previous is not None and previous.inode == version.inode
        changed_us = min(_arrival(stamp, version.ctime_ns, () if stayed else folders, ahead_us), now_us)
    if previous is not None and -_CLOCK_STEP_US < changed_us - previous.changed_us < _STEP_US:
        return previous.changed_us + _STEP_US
    return changed_us


def _arrival(stamp: Stamp, ctime_ns: int, folders: FolderTimes, ahead_us: int) -> int:
    """Estimate when a file came to its path, from its own ctime and the times of the folders above it.

    Moving a folder sets the folder's ctime, but not its mtime. So a folder whose two times differ may have brought the
    file later than the file's ctime says.
    """
    moves_ns = [changed for changed, modified in folders if changed != modified]
    arrived_us, earliest_us = max([ctime_ns, *moves_ns]) // 1000 + ahead_us, stamp.since_us - _COARSE_US
    if arrived_us < earliest_us:  # it was not there yet, so it came with a folder that has changed again, or a mount
        changes_us = (changed // 1000 + ahead_us for changed, _ in folders)
        arrived_us = min([stamp.at_us, *(each for each in changes_us if each >= earliest_us)])
    return max(arrived_us, stamp.since_us)
