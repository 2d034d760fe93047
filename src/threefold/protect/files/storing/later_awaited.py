"""Tells the agent which stored files a restore has yet to bring into the set (later/record.py).

Such a file is *awaited*: it is missing, but not deleted, and so stays the current version in the stores. A second
recovery gives it, and prune keeps it. A path stops being awaited when the restore has placed it, or when the agent has
stored a version that the application wrote there. From then on, a missing file is a deleted one.

A placed file that is still as the restore left it has its content in the stores already. The agent reads it only after
the restore has ended, so that commits wait only for the application's own changes.
"""

from __future__ import annotations

import threading

from threefold.protect.files.later.record import Mark, Marks, fingerprint, read_marks, read_state, restore_left
from threefold.protect.files.sources.folder import Folder
from threefold.protect.files.sources.source import Stat
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.reports.files_beacon import RestoreLeft
from threefold.storage.files.version import Kind


class AwaitedFiles:
    """What one run of the agent knows of an unfinished restore in its set. ``line`` is the line of that run.

    The methods block, and may run in several threads. ``left`` is the state of the restore at the last look, or None
    without a restore.
    """

    def __init__(self, folder: Folder, stored: StoredFiles, line: int) -> None:
        self.left: RestoreLeft | None = None
        self._folder, self._stored, self._line = folder, stored, line
        self._marks: Marks | None = None  # of the restore that the last review has found
        self._last_run = 0  # the set's last run before the recovery
        self._has_seen_restore = False
        self._lock = threading.Lock()

    def close(self) -> None:
        """Close the marks of the restore's record, if they are open."""
        with self._lock:
            if self._marks is not None:
                self._marks.close()
            self._marks = None

    def review(self) -> None:
        """Find out whether a restore is unfinished. The answer holds until the next scan of the whole set."""
        state, self.left = read_state(self._folder.root), restore_left(self._folder.root)
        with self._lock:
            if self._marks is not None:
                self._marks.close()
            self._marks, self._last_run = (read_marks(self._folder.root), state.run) if state else (None, 0)
            self._has_seen_restore |= state is not None

    def needs_review(self) -> bool:
        """Update ``left``, and return whether a restore has begun or ended since the last review."""
        self.left = restore_left(self._folder.root)
        return (self.left is None) != (self._marks is None)

    def keeps(self, path: bytes) -> bool:
        """Decide whether a path that was found absent must not count as deleted, because a restore is bringing it."""
        if not self._has_seen_restore or self._folder.excluded(path):
            return False
        # The restore marks a path after it has placed it, so the path may have arrived since it was found absent.
        return self._is_awaited(path) or any(self._folder.walk(path, deep=False))

    def is_as_restored(self, path: bytes, found: Stat) -> bool:
        """Decide whether a file needs no reading, as it is unchanged since the restore placed its stored version."""
        if self._marks is None or found.kind is Kind.FOLDER:
            return False
        version = self._stored.current(path)
        if version is None or not self._stored.is_trusted(version):
            return False
        mark = fingerprint(version, found.inode, found.ctime_ns, found.mtime_ns)
        with self._lock:
            return self._marks is not None and mark in self._marks

    def _is_awaited(self, path: bytes) -> bool:
        """Decide whether the restore has yet to place a stored path.

        A path whose current version was stored since the recovery belongs to the application, and is not awaited.
        """
        version = self._stored.current(path)
        with self._lock:
            if self._marks is None or version is None or (version.line == self._line and version.run > self._last_run):
                return False
            return Mark.PLACED.of(path) not in self._marks
