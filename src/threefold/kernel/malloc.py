"""Configures glibc's malloc: long-running processes return freed memory to the system, short-lived ones reuse it.

**Long-running processes** (`return_large_blocks`). By default, glibc raises M_MMAP_THRESHOLD to the size of the largest
freed block, up to 32 MiB (mallopt(3)). Segments and packs are then allocated from the heaps of several threads, which
never shrink: the DRaaS server used a quarter more memory than it needed. A fixed threshold avoids that.

The threshold is above the size of a log entry (1 MiB), because entries are allocated and freed all the time. Each mmap
costs a page fault for every 4 KiB, which was a third of the DRaaS server's CPU time with much WAL. M_TRIM_THRESHOLD
keeps some free memory at the top of the heap, so that entries do not cause constant returns and new requests.

**Short-lived processes** (`keep_large_blocks`). A snapshot or a recovery allocates blocks of 1 MiB and packs of 16 MiB,
some dozens at a time. If these were returned to the system, the page faults would cost a fifth of the CPU time of a
snapshot that uploads nothing. All threads share one heap, so that each reuses the blocks that the others have freed.

With musl and on macOS, nothing is changed: they return large blocks by default.
"""

from __future__ import annotations

import ctypes
import sys
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MMAP_THRESHOLD_BYTES: Final = 4 * 1024 * 1024
_TRIM_THRESHOLD_BYTES: Final = 16 * 1024 * 1024
_BUFFER_BYTES: Final = 128 * 1024
_MAX_MMAP_THRESHOLD_BYTES: Final = 32 * 1024 * 1024  # the maximum of older versions of glibc
_LARGE_TRIM_THRESHOLD_BYTES: Final = 128 * 1024 * 1024


def return_large_blocks() -> None:
    """Make malloc return large freed blocks to the system, for the rest of this long-running process."""
    _mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
    _mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)


def return_all_buffers() -> None:
    """Make malloc return even medium-sized freed blocks, such as chunks and entries, to the system.

    This is for a process whose later phases cannot reuse the heaps of other threads.
    """
    _mallopt(_M_MMAP_THRESHOLD, _BUFFER_BYTES)


def keep_large_blocks() -> None:
    """Make malloc keep large freed blocks for reuse, in a process that ends when its work is done."""
    _mallopt(_M_MMAP_THRESHOLD, _MAX_MMAP_THRESHOLD_BYTES)
    _mallopt(_M_TRIM_THRESHOLD, _LARGE_TRIM_THRESHOLD_BYTES)
    _mallopt(_M_ARENA_MAX, 1)


def _mallopt(parameter: int, value: int) -> None:
    """Set one parameter of glibc's malloc. Does nothing where mallopt(3) does not exist."""
    if sys.platform != "linux":
        return
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(parameter, value)
