"""Recognises the files that change all the time, such as logs and caches. Pure.

Each change makes the agent read the whole file, and the next commit waits for that. So a large busy file is *deferred*:
it is stored in the background, like a file that stays open. Commits keep waiting for a small one, which costs little.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from threefold.storage.files.version import Kind, Version

_PAUSE_US: Final = 120_000_000  # a longer pause between two changes begins the count again
_QUIET_US: Final = 600_000_000  # after this long without a change, a file is no longer busy
_NAMED_CHANGES: Final = 50
_DEFERRED_CHANGES: Final = 5
_DEFERRED_READ_BYTES: Final = 32_000_000  # of all counted changes together
_SMALL_BYTES: Final = 256 * 1024
_PART_BYTES: Final = 64 * 1024  # a file that grows in larger steps is an upload in parts, which its commit needs
_MAX_COUNTED: Final = 10_000


class _Count(NamedTuple):
    """How often a file has changed without a long pause, and when it changed last."""

    changes: int
    last_us: int


class BusyFiles:
    """Counts the changes of a set's files, to find the busy ones.

    ``deferred`` has the large busy files, which commits do not wait for. ``small`` has the other busy ones.
    """

    def __init__(self) -> None:
        self.deferred: set[bytes] = set()
        self.small: set[bytes] = set()
        self._counts: dict[bytes, _Count] = {}

    def __contains__(self, path: bytes) -> bool:
        """Return whether the file at ``path`` counts as busy, whether it is large or small."""
        return path in self.deferred or path in self.small

    def stored(self, version: Version, previous: Version | None, now_us: int) -> None:
        """Count a newly stored version as a change of its file, to find out whether the file is busy.

        A file that is gone, or was deferred and has become small, stops being busy. A set that is one file is never
        busy: commits always wait for it.
        """
        path = version.path
        if not path or previous is None:
            return
        if version.kind is not Kind.FILE or (path in self.deferred and version.size < _SMALL_BYTES):
            self._forget(path)
        elif path in self.deferred:
            self._counts[path] = self._counts[path]._replace(last_us=now_us)
        elif version.watched and version.data != previous.data and version.size - previous.size < _PART_BYTES:
            self._count(path, version.size, now_us)

    def expire(self, now_us: int) -> None:
        """Forget the files that have stopped changing."""
        for path, count in list(self._counts.items()):
            if now_us - count.last_us > (_QUIET_US if path in self else _PAUSE_US):
                self._forget(path)

    def _count(self, path: bytes, size: int, now_us: int) -> None:
        """Count one more change of a file, and mark the file as busy once it reaches a limit.

        For example, a file of 1 MB is deferred at its 32nd change, and one of 10 kB is named as small at its 50th.
        """
        if path not in self._counts and len(self._counts) >= _MAX_COUNTED:
            return
        changes = self._counts[path].changes + 1 if path in self._counts else 1
        self._counts[path] = _Count(changes, now_us)
        if size >= _SMALL_BYTES and changes >= _DEFERRED_CHANGES and changes * size >= _DEFERRED_READ_BYTES:
            self.small.discard(path)
            self.deferred.add(path)
        elif changes >= _NAMED_CHANGES:
            self.small.add(path)

    def _forget(self, path: bytes) -> None:
        """Stop treating a file as busy, and drop the count of its changes."""
        self._counts.pop(path, None)
        self.deferred.discard(path)
        self.small.discard(path)
