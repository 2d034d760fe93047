"""Turns the kernel's queue of events (inotify(7)) into the paths that have to be read again.

The kernel queues an event within the system call. A folder is watched before it is listed, so no file falls between the
two. The kernel reports a new link only as "created", so a created file counts as complete until it is written to.

A write reaches only the watch of the folder through which the file was opened. So these files get a watch of their own:
a hard link, a mounted file, and for a while each new file, which may be open through O_TMPFILE or an earlier name.
"""

from __future__ import annotations

import errno
import os
import threading
from enum import Enum, auto
from typing import Final

from inotify_simple import INotify, flags

from threefold.engine.files.file_watches import FileWatches
from threefold.engine.files.folder import Folder
from threefold.engine.files.mounts import MountWatch
from threefold.kernel.errors import ThreefoldError

_CLOSED: Final = int(flags.CLOSE_WRITE | flags.MOVED_TO | flags.MOVED_FROM | flags.DELETE)
_ITSELF: Final = int(flags.DELETE_SELF | flags.MOVE_SELF)
_MASK: Final = _CLOSED | _ITSELF | flags.CREATE | flags.MODIFY | flags.ATTRIB | flags.DONT_FOLLOW | flags.EXCL_UNLINK
_IS_FOLDER: Final = int(flags.ISDIR)
_RENAMED: Final = int(flags.MOVED_TO | flags.MOVED_FROM | flags.DELETE)


class Happened(Enum):
    TREE = auto()  # anything at or below the path may have changed
    CLOSED = auto()  # also moved or deleted
    CREATED = auto()
    ATTRIBUTES = auto()
    WRITTEN = auto()  # the file is still open


_OF_FILES: Final = (
    (_CLOSED, Happened.CLOSED),
    (int(flags.MODIFY), Happened.WRITTEN),
    (int(flags.CREATE), Happened.CREATED),
    (int(flags.ATTRIB), Happened.ATTRIBUTES),
)


class Watch:
    """Watches each folder that is listed from now on. Raises ThreefoldError."""

    def __init__(self, folder: Folder) -> None:
        try:
            self._inotify = INotify(nonblocking=True)
        except OSError as error:
            raise ThreefoldError(
                f"cannot watch {folder.root}: {error.strerror}", hint="raise the sysctl fs.inotify.max_user_instances"
            ) from None
        self.blind: set[bytes] = set()  # folders for which the kernel had no watch left
        self.remote = ""  # the type of a file system that was mounted since, and that cannot be watched
        self._folder = folder
        self._mounts = MountWatch(folder.real_roots)
        self._paths: dict[int, bytes] = {}
        self._lock = threading.Lock()  # a scan adds watches in another thread
        self._root = folder.identity()
        self._files = FileWatches(self._inotify)
        folder.before_listing, folder.before_reading = self._add, self._add_file

    def fileno(self) -> int:
        return int(self._inotify.fileno())

    def close(self) -> None:
        with self._lock:
            self._inotify.close()
        self._mounts.close()
        self._folder.before_listing, self._folder.before_reading = lambda *_: None, lambda *_: None

    def read(self) -> list[tuple[bytes, Happened]]:
        """Empty the queue."""
        with self._lock:
            found = [each for event in self._inotify.read(timeout=0) for each in self._meanings(*event)]
        root = self._folder.identity()
        if self._mounts.changed() or root != self._root:
            self._root, self.remote = root, self._folder.remote_file_system()
            found.append((b"", Happened.TREE))
        return found

    def take_blind(self) -> set[bytes]:
        """The folders that have to be scanned before a confirmation. That scan tries to watch them again."""
        with self._lock:
            taken = set(self.blind)
            self.blind -= {each for each in taken if not self._folder.has(each)}
            return taken

    def _add(self, path: bytes, real: bytes) -> None:
        with self._lock:
            while not self._inotify.closed:
                try:
                    self._paths[watch := self._inotify.add_watch(real, _MASK)] = path
                    self._files.forget(watch)
                    self.blind.discard(path)
                except OSError as error:  # the listing reports the other errors
                    if error.errno in {errno.ENOSPC, errno.ENOMEM}:
                        if self._files.make_room():
                            continue
                        self.blind.add(path)
                return

    def _add_file(self, path: bytes, real: bytes, lasting: bool) -> None:
        with self._lock:
            if path and not self._inotify.closed:
                self._files.add(path, real, lasting=lasting, taken=self._paths)

    def _meanings(self, watch: int, mask: int, cookie: int, name: str) -> list[tuple[bytes, Happened]]:
        if mask & flags.IGNORED:
            self._files.forget(watch)
        if names := self._files.names(watch):
            return [(path, happened) for bits, happened in _OF_FILES if mask & bits for path in names]
        found = self._meaning(watch, mask, cookie, name)
        if found and mask & _RENAMED:
            self._files.remove(found[0], deep=bool(mask & _IS_FOLDER))
        return [found] if found else []

    def _meaning(self, watch: int, mask: int, _: int, name: str) -> tuple[bytes, Happened] | None:
        if mask & flags.Q_OVERFLOW:
            return b"", Happened.TREE
        folder = self._paths.pop(watch, None) if mask & flags.IGNORED else self._paths.get(watch)
        if folder is None:
            return None
        path = b"/".join(filter(None, (folder, os.fsencode(name))))
        if self._folder.excluded(path):
            return None
        if mask & flags.UNMOUNT or (mask & _ITSELF and not path):
            return path, Happened.TREE
        if mask & _IS_FOLDER and mask & (_CLOSED | flags.CREATE):
            return path, Happened.TREE
        return next(((path, happened) for bits, happened in _OF_FILES if mask & bits), None)
