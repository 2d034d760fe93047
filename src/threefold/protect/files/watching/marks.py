"""Watches any number of folders with one fanotify mark on each of their file systems.

The kernel then reports the changes of the whole file system. A table on the disk has the path for the handle of each
folder that was listed, and the events of other folders are dropped. A folder that is moved into the set has an event in
its new parent, and the scan that follows adds it to the table.

Writes have a queue of their own, which does not wake the agent. The kernel merges a process's writes to a file while
they are queued, so a database on the same disk costs a few events for each commit.
"""

from __future__ import annotations

import os
import select
import stat
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from inotify_simple import flags

from threefold.protect.files.sources.mounts import mount_with, own_mounts
from threefold.protect.files.watching.fanotify import Event, Group, handle_of
from threefold.storage.files.version_table import Scratch

_WRITES: Final = int(flags.MODIFY)
_ENTRIES: Final = int(flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO)
_CHANGES: Final = _ENTRIES | int(flags.CLOSE_WRITE | flags.ATTRIB | flags.DELETE_SELF | flags.ISDIR)
_DELETED: Final = int(flags.DELETE_SELF)
_IS_FOLDER: Final = int(flags.ISDIR)
_LAYERED: Final = ("overlay", "fuse")  # the handle of a folder may change there
_MAX_CACHED: Final = 10_000
_SCHEMA: Final = "CREATE TABLE folders (device, handle BLOB, path BLOB, PRIMARY KEY (device, handle)) WITHOUT ROWID;"


class _Queues(NamedTuple):
    """The two fanotify queues of one file system.

    They are in the order of reading: the writes before a close are then read together with it, or earlier.
    """

    changes: Group
    writes: Group


class Marks:
    """Watches the folders of one set through fanotify. Not thread-safe.

    ``poller`` becomes readable when a file is closed, created, moved or deleted.
    """

    def __init__(self, poller: select.epoll) -> None:
        """Create the temporary table for the watched folders. No fanotify queue is opened yet."""
        self._poller = poller
        self._closing = ExitStack()
        self._table = Scratch(_SCHEMA)
        self._closing.callback(self._table.close)
        self._queues: dict[int, _Queues] = {}  # by device
        self._muted: set[int] = set()
        self._is_marked: dict[int, bool] = {}
        self._cached: dict[tuple[int, bytes], bytes | None] = {}  # None: the folder is not in the set

    def __bool__(self) -> bool:
        """Return whether fanotify is in use, which means that at least one file system is marked."""
        return bool(self._queues)

    def close(self) -> None:
        """Close the fanotify queues, and discard the temporary table of folders."""
        self._closing.close()

    def renew(self) -> None:
        """Have `add` mark each file system again, because a mark ends without an event when it is unmounted."""
        self._is_marked.clear()

    def add(self, path: bytes, real: bytes) -> bool:
        """Watch the folder ``path`` of the set, which is at ``real`` in the file system.

        Returns False if that is impossible, as without the privilege, on an overlay, or on a btrfs subvolume.
        """
        try:
            found = os.lstat(real)
            if not stat.S_ISDIR(found.st_mode) or not self._mark(found.st_dev, real):
                return False
            key = found.st_dev, handle_of(real)
        except OSError:
            return False
        self._table.write("INSERT OR REPLACE INTO folders VALUES (?, ?, ?)", [(*key, path)])
        self._cached.pop(key, None)
        return True

    def read(self) -> list[tuple[bytes, int]]:
        """Empty the queues, and return each changed path with the bits of all its events, whose order is unknown."""
        masks: dict[tuple[bytes, int], int] = {}
        for device, queues in self._queues.items():
            changes = list(queues.changes.read())
            own = list(self._in_the_set(device, chain(changes, queues.writes.read())))
            self._mute(device, is_foreign=bool(changes) and not own)
            for path, mask in own:
                key = path, mask & _IS_FOLDER
                masks[key] = masks.get(key, 0) | mask
        return [(path, mask) for (path, _), mask in masks.items()]

    def _mute(self, device: int, *, is_foreign: bool) -> None:
        """Keep the changes of other folders on a file system from waking the agent all the time.

        ``is_foreign`` says that the queue had only such changes. The queue is then not polled until the next commit or
        tick reads it.
        """
        if is_foreign or device in self._muted:
            self._muted ^= {device}
            self._poller.modify(self._queues[device].changes, 0 if device in self._muted else select.EPOLLIN)

    def _mark(self, device: int, real: bytes) -> bool:
        """Mark the file system ``device`` through its folder ``real``, once, and return whether it is marked.

        An overlay or FUSE file system is never marked. The first attempt raises OSError if the kernel refuses.
        """
        if device not in self._is_marked:
            mount = mount_with(Path(os.fsdecode(real)), own_mounts())
            self._is_marked[device] = False
            if mount is None or not mount.kind.startswith(_LAYERED):
                self._mark_queues(device, real)
                self._is_marked[device] = True
        return self._is_marked[device]

    def _mark_queues(self, device: int, real: bytes) -> None:
        """Subscribe both queues of a file system to its events, and create them at the first call. Raises OSError."""
        if device in self._queues:
            for group in self._queues[device]:
                group.mark(real)
            return
        with ExitStack() as opened:
            groups = []
            for mask in (_CHANGES, _WRITES):
                groups.append(group := Group(mask))
                opened.callback(group.close)
                group.mark(real)
            self._queues[device] = queues = _Queues(*groups)
            self._poller.register(queues.changes, select.EPOLLIN)
            self._closing.push(opened.pop_all())

    def _in_the_set(self, device: int, events: Iterator[Event]) -> Iterator[tuple[bytes, int]]:
        """Yield the path and the bits of each event that concerns the set, and forget the folders that were deleted."""
        for mask, handle, name in events:
            if (folder := self._path((device, handle)) if handle else b"") is None:
                continue
            yield folder if name in {b".", b""} else b"/".join(filter(None, (folder, name))), mask
            if mask & _DELETED and name == b".":
                self._table.write("DELETE FROM folders WHERE device = ? AND handle = ?", [(device, handle)])
                self._cached.pop((device, handle), None)

    def _path(self, key: tuple[int, bytes]) -> bytes | None:
        """Return the path in the set for a folder's device and handle, or None if the folder is not in the set."""
        if key not in self._cached:
            if len(self._cached) >= _MAX_CACHED:
                self._cached.clear()
            rows = self._table.query("SELECT path FROM folders WHERE device = ? AND handle = ?", *key)
            self._cached[key] = rows[0][0] if rows else None
        return self._cached[key]
