"""Turns the kernel's queues of events into the paths that have to be read again.

The kernel queues an event within the system call. A folder is watched before it is listed, so no file falls between the
two. The kernel reports a new link only as "created", so a created file counts as complete until it is written to.

A write reaches only the watch of the folder through which the file was opened. So these files get a watch of their own:
a hard link, a mounted file, and for a while each new file, which may be open through O_TMPFILE or an earlier name.

Each folder takes one inotify watch. Beyond half of the user's limit, fanotify takes over where the kernel allows it
(fanotify.py). Otherwise the watches may run out, and the remaining folders are *blind*: only a scan finds their
changes.
"""

from __future__ import annotations

import os
import select
import threading
from enum import Enum, auto
from itertools import islice
from typing import Final, NamedTuple
from weakref import WeakSet

from inotify_simple import INotify, flags

from threefold.kernel.errors import ThreefoldError
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.mounts import MountWatch
from threefold.protect.files.watching.fanotify import FanotifyMarks
from threefold.protect.files.watching.inotify_watches import FileWatches, FolderWatches
from threefold.protect.files.watching.watch_limit import WatchLimit, watch_limit

_CLOSED: Final = int(flags.CLOSE_WRITE | flags.MOVED_TO | flags.MOVED_FROM | flags.DELETE)
_ITSELF: Final = int(flags.DELETE_SELF | flags.MOVE_SELF)
_MASK: Final = _CLOSED | _ITSELF | flags.CREATE | flags.MODIFY | flags.ATTRIB | flags.DONT_FOLLOW | flags.EXCL_UNLINK
_IS_FOLDER: Final = int(flags.ISDIR)
_RENAMED: Final = int(flags.MOVED_TO | flags.MOVED_FROM | flags.DELETE)
_FANOTIFY_FROM: Final = 0.5  # fanotify is tried when the set uses this share of the limit of watches
_SHORT_SCAN: Final = 200  # files and folders: a few milliseconds
_MAX_SPARED: Final = 1000  # watches that `spare_watches` ends, and at most a tenth of the set's
_DRAIN_EVERY: Final = 1000  # each watch that is ended queues an event


class Happened(Enum):
    """What an event of the kernel says about a path, reduced to the cases that the observer tells apart."""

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


class Usage(NamedTuple):
    """How a set uses the kernel's watches, for the status.

    ``folders`` counts those that need an inotify watch, and ``has_fanotify`` says that fanotify watches the others.
    ``advice`` is a sentence if the limit is near or reached, and ``remedy`` says how to raise it.
    """

    folders: int = 0
    has_fanotify: bool = False
    advice: str = ""
    remedy: str = ""


class Watch:
    """The kernel's events for one set. Each folder that ``folder`` lists from now on is watched first.

    The constructor raises ThreefoldError if the user has no inotify instance left.
    """

    def __init__(self, folder: FolderSource) -> None:
        """Open an inotify instance, and hook into ``folder`` so that what it lists or reads is watched first."""
        try:
            self._inotify = INotify(nonblocking=True)
        except OSError as error:
            raise ThreefoldError(
                f"cannot watch {folder.root}: {error.strerror}", hint="raise the sysctl fs.inotify.max_user_instances"
            ) from None
        self.remote = ""  # the type of a file system that was mounted since, and that cannot be watched
        self._folder = folder
        self._mounts = MountWatch(folder.real_roots)
        self._lock = threading.Lock()  # a scan adds watches in another thread
        self._root = folder.identity()
        self._poller = select.epoll()
        self._poller.register(self._inotify.fileno(), select.EPOLLIN)
        self._files = FileWatches(self._inotify)
        self._folders = FolderWatches(self._inotify, _MASK, folder, self._files)
        self._marks: FanotifyMarks | None = None  # None while inotify suffices
        self._limit = watch_limit()
        self._found: list[tuple[bytes, Happened]] = []  # taken from the queue, and not yet returned
        self._additions = 0
        folder.before_listing = self._add
        folder.before_reading = self._add_file
        folder.folders = 0
        _OF_THIS_PROCESS.add(self)

    @property
    def has_blind(self) -> bool:
        """Return whether some folders or files have no watch, so that only a scan finds their changes."""
        return bool(self._folders.blind)

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when the kernel has events for `read`."""
        return self._poller.fileno()

    def close(self) -> None:
        """Release all of the kernel's watches for the set, and remove the hooks from its folder."""
        with self._lock:
            self._inotify.close()
            self._poller.close()
            if self._marks is not None:
                self._marks.close()
        self._mounts.close()
        self._folder.before_listing = lambda *_: None
        self._folder.before_reading = lambda *_: None
        _OF_THIS_PROCESS.discard(self)

    def read(self) -> list[tuple[bytes, Happened]]:
        """Empty the kernel's queues, and return each changed path with what has happened to it.

        After an overflow, a changed mount or a replaced root, the result names the whole set as a tree to compare.
        """
        with self._lock:
            self._drain()
            found = self._found
            self._found = []
            marked = self._marks.read() if self._marks else ()
            for path, mask in marked:
                if mask != flags.MODIFY or self._folder.has(path):  # fanotify also reports the writes to a deleted file
                    found += self._meaning(path, mask)
        root = self._folder.identity()
        if self._mounts.changed() or root != self._root:
            self.remote = self._folder.remote_file_system()
            self._root = root
            found.append((b"", Happened.TREE))
        return found

    def few_blind(self) -> list[bytes] | None:
        """Return the folders without a watch if they are small enough to scan for each commit, and otherwise None.

        The limit is `_SHORT_SCAN` files and folders together. A scan tries to watch them again.
        """
        with self._lock:
            if len(self._folders.blind) > _SHORT_SCAN:
                return None
            blind = list(self._folders.blind)
            self._folders.blind -= {each for each in blind if not self._folder.has(each)}
        todo = blind.copy()
        left = _SHORT_SCAN - len(blind)
        while todo and left >= 0:
            entries = list(islice(self._folders.entries(todo.pop()), left + 1))
            todo += [path for path, is_folder in entries if is_folder]
            left -= len(entries)
        return blind if left >= 0 else None

    def forget_gone(self) -> None:
        """Remove the folders that no longer exist from the list of those without a watch. Blocks."""
        with self._lock:
            blind = list(self._folders.blind)
        for path in [each for each in blind if not self._folder.has(each)]:
            with self._lock:
                if not self._folder.has(path):
                    self._folders.blind.discard(path)

    def spare_watches(self) -> None:
        """End the watches of some of the deepest folders, to leave watches to the user's other programs.

        It is for a set that has many folders without a watch anyway.
        """
        with self._lock:
            for _ in range(min(len(self._folders.paths) // 10, _MAX_SPARED)):
                self._folders.end_deepest()

    def usage(self) -> Usage:
        """Describe this set's use of watches, with advice if the sets of this process together are near the limit."""
        self._limit = watch_limit()
        limit = self._limit or WatchLimit(0)
        needed = sum(each._needed() for each in _OF_THIS_PROCESS)  # noqa: SLF001
        remedy = f"as root: {limit.command(needed)}, and the same value in /etc/sysctl.d"
        advice = ""
        if self.has_blind:
            advice = f"some folders have no inotify watch, so each save waits for a short scan of them; {remedy}"
        elif self._limit and not limit.suffices(needed):
            advice = f"the folders take most of the {limit.watches:,} inotify watches that are allowed; {remedy}"
        return Usage(self._needed(), bool(self._marks), advice, remedy)

    def _needed(self) -> int:
        """Return how many inotify watches the set's folders need, including the folders that have got none."""
        known = len(self._folders.paths) + len(self._folders.blind)
        return max(known, self._folder.folders) if self.has_blind else known

    def _add(self, path: bytes, real: bytes) -> None:
        """Start watching a folder, which is about to be listed. ``real`` is its path in the file system.

        From half of the limit on, fanotify is tried. Without a watch left, the folder takes a less important one, or is
        blind.
        """
        if self._marks is None and self._limit and len(self._folders.paths) >= _FANOTIFY_FROM * self._limit.watches:
            self._begin_fanotify()
        if not self._try_to_add(path, real):
            self._begin_fanotify()
            self._try_to_add(path, real, displace=True)

    def _try_to_add(self, path: bytes, real: bytes, *, displace: bool = False) -> bool:
        """Watch a folder with fanotify or inotify, and return False if no watch is left.

        The root and the mount points prefer inotify, which reports an unmount. With ``displace``, the folder takes
        another's watch or is noted as blind, and the result is always True.
        """
        with self._lock:
            if self._inotify.closed:
                return True
            self._drain_regularly()
            is_place = path in self._folder.places
            if is_place and self._marks is not None:
                self._marks.renew()
            if (not is_place and self._mark(path, real)) or self._folders.add(path, real):
                return True
            if displace and not (is_place and self._mark(path, real)):
                self._folders.add_instead_of_another(path, real)
            return displace

    def _mark(self, path: bytes, real: bytes) -> bool:
        """Try to watch a folder through fanotify, and return whether that has worked. The caller holds the lock."""
        if is_marked := self._marks is not None and self._marks.add(path, real):
            self._folders.watched(path)
        return is_marked

    def _begin_fanotify(self) -> None:
        """Move the folders from inotify to fanotify. Each has its mark before its watch ends."""
        with self._lock:
            if self._marks is not None or self._inotify.closed:
                return
            self._marks = FanotifyMarks(self._poller)
            watched = list(self._folders.paths.items())
        for watch, path in watched:
            with self._lock:
                if self._inotify.closed:
                    return
                self._drain_regularly()
                is_movable = path not in self._folder.places and self._folders.paths.get(watch) == path
                if is_movable and self._mark(path, self._folder.full(path)):
                    self._folders.end(watch)

    def _add_file(self, path: bytes, real: bytes, lasting: bool) -> None:
        """Give a file a watch of its own, because a write to it may not reach the watch of its folder.

        ``lasting`` says that it needs the watch permanently, and not only while it is new.
        """
        with self._lock:
            if path and not self._inotify.closed:
                self._files.add(path, real, lasting=lasting, taken=self._folders.paths)

    def _drain_regularly(self) -> None:
        """Empty the inotify queue once in `_DRAIN_EVERY` calls, so that changing many watches cannot overflow it."""
        self._additions += 1
        if not self._additions % _DRAIN_EVERY:
            self._drain()

    def _drain(self) -> None:
        """Move the events of the inotify queue to the list that the next `read` returns.

        An event of a file's own watch concerns all its names, which can be thousands. Of equal ones, the last counts.
        """
        events = self._inotify.read(timeout=0)
        last = {event: place for place, event in enumerate(events) if len(self._files.names(event.wd)) > 1}
        for place, event in enumerate(events):
            if last.get(event, place) == place:
                self._found += self._meanings(event.wd, event.mask, os.fsencode(event.name))

    def _meanings(self, watch: int, mask: int, name: bytes) -> list[tuple[bytes, Happened]]:
        """Translate one inotify event into the paths that it concerns, each with what has happened to it.

        An overflow concerns the whole set, and the watch of a file concerns all its names.
        """
        if mask & flags.Q_OVERFLOW:
            return [(b"", Happened.TREE)]
        if mask & flags.IGNORED:
            self._files.forget(watch)
            self._folders.forget(watch)
        if names := self._files.names(watch):
            return [(path, happened) for bits, happened in _OF_FILES if mask & bits for path in names]
        if (folder := self._folders.paths.get(watch)) is None:
            return []
        return self._meaning(b"/".join(filter(None, (folder, name))), mask)

    def _meaning(self, path: bytes, mask: int) -> list[tuple[bytes, Happened]]:
        """Translate the event bits of one path into what has happened to it. An excluded path gives nothing.

        A folder that was created, moved or deleted has to be compared as a tree. Of several events of a file, a close
        counts, because the file is read after all of them.
        """
        if self._folder.excluded(path):
            return []
        if mask & _RENAMED:  # a deleted folder was empty
            self._files.remove(path, deep=bool(mask & _IS_FOLDER and mask & _RENAMED & ~flags.DELETE))
        if mask & (flags.UNMOUNT | flags.Q_OVERFLOW) or (mask & _ITSELF and not path):
            return [(path, Happened.TREE)]
        if mask & _IS_FOLDER and mask & (_CLOSED | flags.CREATE):
            return [(path, Happened.TREE)]
        return [(path, happened) for bits, happened in _OF_FILES if mask & bits][:1]


_OF_THIS_PROCESS: Final[WeakSet[Watch]] = WeakSet()  # the watches of all sets share the user's limit
