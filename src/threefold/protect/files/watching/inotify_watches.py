"""Gives out the inotify watches of a set, and chooses among its folders when the kernel has too few.

Each folder gets a watch. Applications add files in new folders, and add those near the root. Zammad, for example,
creates five or six levels for each attachment. So the newest folders keep their watch, then the shallow ones.

Single files get one if their writes may not reach the watch of their folder (event_watch.py says which).
"""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from collections.abc import Collection, Container, Iterator
from contextlib import suppress
from typing import Final

from inotify_simple import INotify, flags

from threefold.protect.files.sources.folder_source import FolderSource, is_below
from threefold.protect.files.sources.path_changes import is_within

# With MASK_ADD, a path that has just become a watched folder keeps the events of a folder.
_MASK: Final = flags.MODIFY | flags.CLOSE_WRITE | flags.DONT_FOLLOW | flags.MASK_ADD
_MAX_RECENT: Final = 500
_MAX_LASTING: Final = 10_000  # the hourly scan finds the changes of further ones


_MAX_NEW: Final = 1000  # folders that keep their watch for being new, and at most a quarter of the watches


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


class FolderWatches:
    """Keeps the inotify watches of a set's folders, ranked by how much each is needed. Not thread-safe.

    ``paths`` has the folder of each watch, until the kernel has announced the watch's end. Each folder without a watch
    is in ``blind``, or is below one that is. That set is shared with the watches of files.
    """

    def __init__(self, inotify: INotify, mask: int, folder: FolderSource, files: FileWatches) -> None:
        """Start with no folder watched. ``mask`` has the inotify events that each watch asks for."""
        self.paths: dict[int, bytes] = {}
        self.blind = files.blind
        self._inotify = inotify
        self._mask = mask
        self._folder = folder
        self._files = files
        self._new: dict[int, None] = {}  # the oldest first
        self._by_depth: defaultdict[int, set[int]] = defaultdict(set)  # the others, except the root and the mounts

    def add(self, path: bytes, real: bytes) -> bool:
        """Watch a folder if the kernel has a watch left. Returns False if it has none."""
        try:
            watch = self._inotify.add_watch(real, self._mask)
        except OSError as error:  # the listing reports the other errors
            return error.errno not in {errno.ENOSPC, errno.ENOMEM}
        if self.paths.get(watch) != path:
            is_new = bool(self._folder.folders) and not is_within(path, self.blind)
            self.forget(watch)
            self._files.forget(watch)
            self.paths[watch] = path
            self._rank(watch, is_new=is_new)
        self.watched(path)
        return True

    def add_instead_of_another(self, path: bytes, real: bytes) -> None:
        """Watch a folder with the watch of a file or of a less important folder, or else note it as blind."""
        is_covered = is_within(path, self.blind)
        is_urgent = path in self._folder.places or (bool(self._folder.folders) and not is_covered)
        while self._files.make_room() or self.end_deepest(below=-1 if is_urgent else _depth(path)):
            if self.add(path, real):
                return
        if not is_covered:
            self.blind.add(path)

    def watched(self, path: bytes) -> None:
        """Note that a folder has a watch or a mark. If it was blind, its subfolders are blind until they are listed."""
        if path in self.blind:
            self.blind.update(each for each, is_folder in self.entries(path) if is_folder)
            self.blind.remove(path)

    def entries(self, path: bytes) -> Iterator[tuple[bytes, bool]]:
        """Yield the paths in a folder that are not excluded, each with whether it is a folder.

        An error ends the list.
        """
        with suppress(OSError), os.scandir(self._folder.full(path)) as found:
            for entry in found:
                if not self._folder.excluded(each := b"/".join(filter(None, (path, entry.name)))):
                    yield each, entry.is_dir(follow_symlinks=each in self._folder.roots)

    def end_deepest(self, *, below: int = -1) -> bool:
        """Free a watch by making one of the deepest folders blind, and return whether one was freed.

        The folder must be deeper than ``below``.
        """
        depth = max((depth for depth, watches in self._by_depth.items() if watches), default=-1)
        if depth <= below:
            return False
        watch = self._by_depth[depth].pop()
        self.blind.add(self.paths[watch])
        self.end(watch)
        return True

    def end(self, watch: int) -> None:
        """Ask the kernel to end a watch. Its path stays known, so that its queued events can still be translated."""
        self._unrank(watch)
        with suppress(OSError):  # the kernel has ended it already
            self._inotify.rm_watch(watch)

    def forget(self, watch: int) -> bytes | None:
        """Drop the record of a watch that has ended, and return the path that it had, if any."""
        self._unrank(watch)
        return self.paths.pop(watch, None)

    def _rank(self, watch: int, *, is_new: bool) -> None:
        """Enter a watch in the order in which watches are given up: among the new ones, or else by its folder's depth.

        The oldest new watches move on to the second group. The root and the mount points are never given up.
        """
        if self.paths[watch] in self._folder.places:
            return
        if not is_new:
            self._by_depth[_depth(self.paths[watch])].add(watch)
            return
        self._new[watch] = None
        while len(self._new) > min(_MAX_NEW, len(self.paths) // 4):
            del self._new[oldest := next(iter(self._new))]
            self._rank(oldest, is_new=False)

    def _unrank(self, watch: int) -> None:
        """Remove a watch from the order in which watches are given up."""
        if watch in self.paths:
            self._new.pop(watch, None)
            self._by_depth[_depth(self.paths[watch])].discard(watch)


def _depth(path: bytes) -> int:
    """Return how deep a folder is in the set: 0 for b"a", and 2 for b"a/b/c"."""
    return path.count(b"/")
