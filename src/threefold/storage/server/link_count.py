"""Reads the link count of an open file without reading its timestamps.

After fstat has returned a file's timestamps, Linux 6.13 and newer give its next write an exact one
(Documentation/filesystems/multigrain-ts.rst). The inode then changes with each batch of the journal, and a write with
its fdatasync took 130 instead of 95 µs. statx(2) can ask for the link count alone; Python has no binding before 3.15.
"""

from __future__ import annotations

import ctypes
import os
import sys
from struct import Struct
from typing import Final

_AT_EMPTY_PATH: Final = 0x1000
_STATX_NLINK: Final = 0x4
_Buffer: Final = ctypes.c_char * 256  # struct statx
_MASK_AND_LINKS: Final = Struct("=I12xI")
_statx: Final = getattr(ctypes.CDLL(None), "statx", None) if sys.platform == "linux" else None


def link_count(fd: int) -> int:
    """Return the number of names that an open file has, which is 0 once it was deleted. Raises OSError."""
    buffer = _Buffer()
    if _statx is not None and _statx(fd, b"", _AT_EMPTY_PATH, _STATX_NLINK, buffer) == 0:
        mask, links = _MASK_AND_LINKS.unpack_from(buffer)
        if mask & _STATX_NLINK:
            return int(links)
    return os.fstat(fd).st_nlink
