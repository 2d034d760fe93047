"""Watches any number of folders with one fanotify mark on each of their file systems.

The kernel then reports the changes of the whole file system. A table on the disk has the path for the handle of each
folder that was listed, and the events of other folders are dropped. A folder that is moved into the set has an event in
its new parent, and the scan that follows adds it to the table.

Writes have a queue of their own, which does not wake the agent. The kernel merges a process's writes to a file while
they are queued, so a database on the same disk costs a few events for each commit.

Python has neither fanotify(7) nor name_to_handle_at(2), so this module calls them itself. These calls raise OSError. An
event names a folder by its file handle, and an entry of that folder. This needs Linux 5.9. A mark on a whole file
system needs CAP_SYS_ADMIN in the host's user namespace.
"""

from __future__ import annotations

import ctypes
import errno
import os
import select
import stat
import struct
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from inotify_simple import flags

from threefold.protect.files.sources.mounts import mount_with, own_mounts
from threefold.storage.files.version_table import Scratch

_INIT: Final = 0x1 | 0x2 | 0x10 | 0xC00  # FAN_CLOEXEC, FAN_NONBLOCK, FAN_UNLIMITED_QUEUE, FAN_REPORT_DFID_NAME
_MARK: Final = 0x1 | 0x4 | 0x8 | 0x100  # FAN_MARK_ADD, _DONT_FOLLOW, _ONLYDIR, _FILESYSTEM
_OVERFLOW: Final = 0x4000
_AT_FDCWD: Final = -100
_MAX_HANDLE_BYTES: Final = 128
_METADATA: Final = struct.Struct("=I2xHQ")  # event_len, metadata_len, mask
_HANDLE_AT: Final = 12  # in the record after the metadata: a header and the file system's id come first
_HANDLE_SIZE: Final = struct.Struct("=I4x")  # struct file_handle: handle_bytes, handle_type
_READ_BYTES: Final = 65_536
_MAX_EVENT_BYTES: Final = 1024
_MAX_READS: Final = 500  # about 400,000 events; a scan is faster than more of them

_WRITES: Final = int(flags.MODIFY)
_ENTRIES: Final = int(flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO)
_CHANGES: Final = _ENTRIES | int(flags.CLOSE_WRITE | flags.ATTRIB | flags.DELETE_SELF | flags.ISDIR)
_DELETED: Final = int(flags.DELETE_SELF)
_IS_FOLDER: Final = int(flags.ISDIR)
_LAYERED: Final = ("overlay", "fuse")  # the handle of a folder may change there
_MAX_CACHED: Final = 10_000
_SCHEMA: Final = "CREATE TABLE folders (device, handle BLOB, path BLOB, PRIMARY KEY (device, handle)) WITHOUT ROWID;"


class FanotifyEvent(NamedTuple):
    """One event of fanotify: something has happened to the entry ``name`` of the folder with the handle ``folder``.

    ``mask`` has the bits of inotify. ``name`` is b"." for the folder itself. ``folder`` is b"" after events were lost.
    """

    mask: int
    folder: bytes
    name: bytes


class Group:
    """A fanotify queue that receives the events in ``mask`` from whole file systems.

    It has no limit, so other programs cannot overflow it.
    """

    def __init__(self, mask: int) -> None:
        """Open a new fanotify queue in the kernel, which watches no file system yet."""
        self._mask = mask
        self._descriptor = _call("fanotify_init", _INIT, os.O_RDONLY)

    def fileno(self) -> int:
        """Return the queue's descriptor, so that a poller can wait for its events."""
        return self._descriptor

    def close(self) -> None:
        """Close the fanotify queue, which ends the watching of its file systems."""
        os.close(self._descriptor)

    def mark(self, folder: bytes) -> None:
        """Subscribe the queue to the events of the whole file system that has this folder."""
        _call("fanotify_mark", self._descriptor, _MARK, ctypes.c_uint64(self._mask), _AT_FDCWD, folder)

    def read(self) -> Iterator[FanotifyEvent]:
        """Empty the queue, and return its events, or a single overflow if they are so many that a scan is faster.

        The events are decoded afterwards, so that a busy file system cannot prolong the reading.
        """
        parts, is_cut = [], False
        with suppress(BlockingIOError):
            while len(data := os.read(self._descriptor, _READ_BYTES)) > _READ_BYTES - _MAX_EVENT_BYTES:
                parts.append(data)
                if len(parts) >= _MAX_READS:
                    parts, is_cut = [], True
            parts.append(data)
        return iter([FanotifyEvent(_OVERFLOW, b"", b"")]) if is_cut else _decoded(b"".join(parts))


def handle_of(path: bytes) -> bytes:
    """Return the file handle that identifies a folder in its file system, as an `FanotifyEvent` has it."""
    handle = ctypes.create_string_buffer(_HANDLE_SIZE.pack(_MAX_HANDLE_BYTES), _HANDLE_SIZE.size + _MAX_HANDLE_BYTES)
    _call("name_to_handle_at", _AT_FDCWD, path, handle, ctypes.byref(ctypes.c_int()), 0)
    return handle.raw[: _HANDLE_SIZE.size + _HANDLE_SIZE.unpack_from(handle)[0]]


def _decoded(data: bytes) -> Iterator[FanotifyEvent]:
    """Decode the bytes that were read from a fanotify queue into events. One without a handle becomes an overflow."""
    at = 0
    while at < len(data):
        size, metadata_size, mask = _METADATA.unpack_from(data, at)
        if size == metadata_size:  # an overflow, or the kernel could not encode the handle
            yield FanotifyEvent(_OVERFLOW, b"", b"")
        else:
            start = at + metadata_size + _HANDLE_AT
            end = start + _HANDLE_SIZE.size + _HANDLE_SIZE.unpack_from(data, start)[0]
            yield FanotifyEvent(mask, data[start:end], data[end : at + size].partition(b"\0")[0])
        at += size


def _call(name: str, *arguments: object) -> int:
    """Call the C library's function ``name``, and return its result. Raises OSError if it fails or is missing."""
    if (function := getattr(_libc(), name, None)) is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    if (result := int(function(*arguments))) < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result


@cache
def _libc() -> ctypes.CDLL:
    """Return the C library through ctypes, with errno kept, for calling the functions of fanotify."""
    return ctypes.CDLL(None, use_errno=True)


class _Queues(NamedTuple):
    """The two fanotify queues of one file system.

    They are in the order of reading: the writes before a close are then read together with it, or earlier.
    """

    changes: Group
    writes: Group


class FanotifyMarks:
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

    def _in_the_set(self, device: int, events: Iterator[FanotifyEvent]) -> Iterator[tuple[bytes, int]]:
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
