"""Calls fanotify(7) and name_to_handle_at(2), which Python does not have. The functions raise OSError.

An event names a folder by its file handle, and an entry of that folder. This needs Linux 5.9. A mark on a whole file
system needs CAP_SYS_ADMIN in the host's user namespace.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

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


class Event(NamedTuple):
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

    def read(self) -> Iterator[Event]:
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
        return iter([Event(_OVERFLOW, b"", b"")]) if is_cut else _decoded(b"".join(parts))


def handle_of(path: bytes) -> bytes:
    """Return the file handle that identifies a folder in its file system, as an `Event` has it."""
    handle = ctypes.create_string_buffer(_HANDLE_SIZE.pack(_MAX_HANDLE_BYTES), _HANDLE_SIZE.size + _MAX_HANDLE_BYTES)
    _call("name_to_handle_at", _AT_FDCWD, path, handle, ctypes.byref(ctypes.c_int()), 0)
    return handle.raw[: _HANDLE_SIZE.size + _HANDLE_SIZE.unpack_from(handle)[0]]


def _decoded(data: bytes) -> Iterator[Event]:
    """Decode the bytes that were read from a fanotify queue into events. One without a handle becomes an overflow."""
    at = 0
    while at < len(data):
        size, metadata_size, mask = _METADATA.unpack_from(data, at)
        if size == metadata_size:  # an overflow, or the kernel could not encode the handle
            yield Event(_OVERFLOW, b"", b"")
        else:
            start = at + metadata_size + _HANDLE_AT
            end = start + _HANDLE_SIZE.size + _HANDLE_SIZE.unpack_from(data, start)[0]
            yield Event(mask, data[start:end], data[end : at + size].partition(b"\0")[0])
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
