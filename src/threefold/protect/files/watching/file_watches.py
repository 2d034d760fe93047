"""Watches single files, whose writes may not reach the watch of their folder (watch.py says which)."""

from __future__ import annotations

import errno
from collections.abc import Collection, Container
from contextlib import suppress
from typing import Final

from inotify_simple import INotify, flags

from threefold.protect.files.sources.changes import is_within
from threefold.protect.files.sources.links import is_below

# With MASK_ADD, a path that has just become a watched folder keeps the events of a folder.
_MASK: Final = flags.MODIFY | flags.CLOSE_WRITE | flags.DONT_FOLLOW | flags.MASK_ADD
_MAX_RECENT: Final = 500
_MAX_LASTING: Final = 10_000  # the hourly scan finds the changes of further ones


class FileWatches:
    """Keeps the inotify watches of single files. Not thread-safe.

    A hard link or a mounted file needs a *lasting* watch. Of the files that are only new, the latest ones keep theirs.
    ``blind`` has the paths that only a scan covers. A file that needs a lasting watch is in it while it has none.
    """

    def __init__(self, inotify: INotify) -> None:
        self.blind: set[bytes] = set()
        self._inotify = inotify
        self._names: dict[int, set[bytes]] = {}
        self._recent: dict[bytes, int] = {}  # the oldest first
        self._lasting: dict[bytes, int] = {}

    def names(self, watch: int) -> Collection[bytes]:
        """Return the paths of the file that has this watch, or none if it is not the watch of a file."""
        return self._names.get(watch, ())

    def add(self, path: bytes, real: bytes, *, lasting: bool, taken: Container[int]) -> None:
        """Watch the file ``path``, which is at ``real``, unless the kernel refuses or too many lasting watches exist.

        ``lasting`` says that the file needs the watch permanently. ``taken`` has the watches of the folders.
        """
        if lasting and path not in self._lasting and len(self._lasting) >= _MAX_LASTING:
            return
        lasting = lasting or path in self._lasting
        try:
            watch = self._inotify.add_watch(real, _MASK)
        except OSError as error:
            if lasting and error.errno in {errno.ENOSPC, errno.ENOMEM} and not is_within(path, self.blind):
                self.blind.add(path)
            return
        if watch in taken:
            return
        self.blind.discard(path)
        if self._lasting.get(path, self._recent.get(path, watch)) != watch:
            self.remove(path)
        self._recent.pop(path, None)
        (self._lasting if lasting else self._recent)[path] = watch
        self._names.setdefault(watch, set()).add(path)
        if len(self._recent) > _MAX_RECENT:
            self.make_room()

    def remove(self, path: bytes, *, deep: bool = False) -> None:
        """End the watch of a path that has gone or was replaced, and with ``deep`` of those below it."""
        for each in [each for each in (*self._recent, *self._lasting) if is_below(each, path)] if deep else [path]:
            if (watch := self._recent.pop(each, None) or self._lasting.pop(each, None)) is None:
                continue
            self._names[watch].discard(each)
            if not self._names[watch]:
                del self._names[watch]
                with suppress(OSError):  # the kernel has ended it already
                    self._inotify.rm_watch(watch)

    def forget(self, watch: int) -> None:
        """Drop the record of a watch that the kernel has ended, or that belongs to a folder."""
        for path in self._names.pop(watch, ()):
            self._recent.pop(path, None)
            self._lasting.pop(path, None)

    def make_room(self) -> bool:
        """End the least important watch of a file, and return False if there is none.

        That is the oldest watch of a new file, or else a lasting one, whose path becomes blind.
        """
        path = next(iter(self._recent or self._lasting), None)
        if path is not None:
            self.blind.update([path] if path in self._lasting else [])
            self.remove(path)
        return path is not None
