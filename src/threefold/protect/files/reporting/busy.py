"""Recognises the files that change all the time, such as logs and caches. Pure.

Each change makes the agent read the whole file, and the next commit waits for that. So a large *log*, a file to which
a few lines are appended again and again, is *deferred*: it is stored in the background, like a file that stays open.

Commits keep waiting for every other busy file. A small one costs little. One that is rewritten or replaced may be a
cache, but the agent cannot tell that from a document that is saved often, whose commit needs it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from threefold.storage.files.version import Kind, Version

_PAUSE_US: Final = 120_000_000  # a longer pause between two changes begins the count again
_QUIET_US: Final = 600_000_000  # after this long without a change, a file is no longer busy
_NAMED_CHANGES: Final = 50
_DEFERRED_APPENDS: Final = 20
_DEFERRED_READ_BYTES: Final = 32_000_000  # of all counted appends together
_SMALL_BYTES: Final = 256 * 1024
_PART_BYTES: Final = 64 * 1024  # a file that grows in larger steps is an upload in parts, which its commit needs
_MAX_COUNTED: Final = 10_000


class _Count(NamedTuple):
    """How often a file has changed without a long pause, and when it changed last."""

    changes: int
    appends: int  # so many of the last changes have only appended to the file
    last_us: int


class BusyFiles:
    """Counts the changes of a set's files, to find the busy ones.

    ``deferred`` has the large logs, which commits do not wait for. ``awaited`` has the other busy ones.
    """

    def __init__(self) -> None:
        self.deferred: set[bytes] = set()
        self.awaited: set[bytes] = set()
        self._counts: dict[bytes, _Count] = {}

    def __contains__(self, path: bytes) -> bool:
        """Return whether the file at ``path`` counts as busy, whether or not commits wait for it."""
        return path in self.deferred or path in self.awaited

    def stored(self, version: Version, previous: Version | None, now_us: int, *, appended: bool) -> None:
        """Count a newly stored version as a change of its file, to find out whether the file is busy.

        ``appended`` says that the version begins with the whole content of the previous one. A file that is gone, or
        was deferred and is now rewritten, stops being busy. A set that is one file is never busy.
        """
        path = version.path
        if not path or previous is None:
            return
        is_like_log = appended and version.inode == previous.inode
        if version.kind is not Kind.FILE or (path in self.deferred and not is_like_log):
            self._forget(path)
        elif path in self.deferred:
            self._counts[path] = self._counts[path]._replace(last_us=now_us)
        elif version.watched and version.data != previous.data:
            is_upload = appended and version.size - previous.size >= _PART_BYTES
            if not is_upload:
                self._count(path, version.size, now_us, is_like_log=is_like_log)

    def expire(self, now_us: int) -> None:
        """Forget the files that have stopped changing."""
        for path, count in list(self._counts.items()):
            if now_us - count.last_us > (_QUIET_US if path in self else _PAUSE_US):
                self._forget(path)

    def _count(self, path: bytes, size: int, now_us: int, *, is_like_log: bool) -> None:
        """Count one more change of a file, and mark the file as busy once it reaches a limit.

        For example, a log of 1 MB is deferred at its 32nd change, and one of 10 kB is named at its 50th.
        """
        if path not in self._counts and len(self._counts) >= _MAX_COUNTED:
            return
        before = self._counts.get(path, _Count(0, 0, now_us))
        changes = before.changes + 1
        appends = before.appends + 1 if is_like_log else 0
        self._counts[path] = _Count(changes, appends, now_us)
        if size >= _SMALL_BYTES and appends >= _DEFERRED_APPENDS and appends * size >= _DEFERRED_READ_BYTES:
            self.awaited.discard(path)
            self.deferred.add(path)
        elif changes >= _NAMED_CHANGES:
            self.awaited.add(path)

    def _forget(self, path: bytes) -> None:
        """Stop treating a file as busy, and drop the count of its changes."""
        self._counts.pop(path, None)
        self.deferred.discard(path)
        self.awaited.discard(path)
