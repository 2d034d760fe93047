"""Identifies a folder or a file across restarts of the machine (statfs(2), statx(2)).

The number of a device can change with each start. An inode number alone is not enough either: the roots of all file
systems of one type have the same, and a new folder can get that of a deleted one. So an identity has the inode number
and the time of the creation. Where that time lacks nanoseconds, it also has the id of the file system, which can change
with the device.
"""

from __future__ import annotations

import ctypes
import os
import struct
from typing import Final

# linux/fcntl.h and linux/stat.h
_AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_MASK_AND_BTIME: Final = struct.Struct("=I76xqI")
_STATX: Final = getattr(ctypes.CDLL(None), "statx", None)


def identify(path: bytes) -> str:
    """Return a text that identifies the folder or file at a path, and stays the same after a restart of the machine.

    Returns "" if nothing is there, or if that is unknown. Blocks.
    """
    try:
        created_ns = _created_ns(path)
        file_system = 0 if created_ns % 10**9 else os.statvfs(path).f_fsid
        return f"{file_system:x}:{os.lstat(path).st_ino:x}:{created_ns:x}"
    except OSError:
        return ""


def is_weak(identity: str) -> bool:
    """Return whether another volume can have the same identity, as on a FUSE or a network file system. Pure."""
    return identity.startswith("0:") and identity.endswith(":0")


def _created_ns(path: bytes) -> int:
    """Return when the entry at a path was created, or 0 where the file system or the C library does not give that."""
    answer = ctypes.create_string_buffer(_STATX_BYTES)
    if _STATX is None or _STATX(_AT_FDCWD, path, _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, answer):
        return 0
    mask, seconds, nanoseconds = _MASK_AND_BTIME.unpack_from(answer)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0
