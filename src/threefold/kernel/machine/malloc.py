"""Configures glibc's malloc: long-running processes return freed memory to the system, short-lived ones reuse it.

**Long-running processes** (`return_large_blocks`). By default, glibc raises M_MMAP_THRESHOLD to the size of the largest
freed block, up to 32 MiB (mallopt(3)). Segments and packs are then allocated from the heaps of several threads, which
never shrink: the DRaaS server used a quarter more memory than it needed. A fixed threshold avoids that.

The threshold is above the size of a log entry (1 MiB), because entries are allocated and freed all the time. Each mmap
costs a page fault for every 4 KiB, which was a third of the DRaaS server's CPU time with much WAL. M_TRIM_THRESHOLD
keeps some free memory at the top of the heap, so that entries do not cause constant returns and new requests. When
the process is quiet, it returns that too, and the free pages within the heap. With little memory, the processes that
handle entries accept those page faults (`return_entries_if_memory_is_short`).

All threads share one heap, so that each reuses the blocks that the others have freed. By default, glibc makes up to
eight heaps for each core.

**Short-lived processes** (`keep_large_blocks`). A recovery allocates blocks of some MiB, dozens at a time. If these
were returned to the system, each would cost its page faults again. A snapshot runs beside the application, so it
returns its packs as a long-running process does. So does every process on a machine with little memory.

With musl and on macOS, nothing is changed: they return large blocks by default.
"""

from __future__ import annotations

import ctypes
import gc
import os
import sys
from functools import cache
from pathlib import Path
from threading import Event, Thread
from time import process_time
from typing import Final

_LIBC: Final = ctypes.CDLL(None) if sys.platform == "linux" else None
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MMAP_THRESHOLD_BYTES: Final = 4 * 1024 * 1024
_TRIM_THRESHOLD_BYTES: Final = 16 * 1024 * 1024
_BUFFER_BYTES: Final = 128 * 1024
_MAX_MMAP_THRESHOLD_BYTES: Final = 32 * 1024 * 1024  # the maximum of older versions of glibc
_LARGE_TRIM_THRESHOLD_BYTES: Final = 128 * 1024 * 1024
_GROWTH_BYTES: Final = 8 * 1024 * 1024  # less is not worth the pause of a garbage collection
_QUIET_INTERVAL_S: Final = 5.0
_QUIET_CORE_SHARE: Final = 0.1  # a busier process would soon need its free pages again


def return_large_blocks() -> None:
    """Make malloc return large freed blocks to the system, for the rest of this long-running process."""
    _mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
    _mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)
    share_one_heap()
    _watch_for_quiet()


def return_entries_if_memory_is_short() -> None:
    """Make malloc return freed log entries too, on a machine with little memory. Call `return_large_blocks` first.

    During an import, the gaps that freed entries leave in the heap reach 100 MB. Segments are too large to reuse them.
    """
    from threefold.kernel.machine.resources import is_memory_short  # noqa: PLC0415 - the smallest processes have no psutil

    if is_memory_short():
        return_all_buffers()


def share_one_heap() -> None:
    """Let all later threads use the main heap. Call it before the first thread starts.

    A heap that exists stays in use, and malloc_trim does not return the free memory at its top.
    """
    _mallopt(_M_ARENA_MAX, 1)


def return_free_pages() -> None:
    """Return the free pages of the heap to the system now, also those between blocks that are in use."""
    _call("malloc_trim", 0)


def return_all_buffers() -> None:
    """Make malloc return even medium-sized freed blocks, such as chunks and entries, to the system.

    This is for a process that would not reuse that memory, as when its later phases run in other threads.
    """
    _mallopt(_M_MMAP_THRESHOLD, _BUFFER_BYTES)


def keep_large_blocks() -> None:
    """Make malloc keep large freed blocks for reuse, in a process that ends when its work is done."""
    from threefold.kernel.machine.resources import is_memory_short  # noqa: PLC0415 - the smallest processes have no psutil

    if is_memory_short():
        return_large_blocks()
        return
    _mallopt(_M_MMAP_THRESHOLD, _MAX_MMAP_THRESHOLD_BYTES)
    _mallopt(_M_TRIM_THRESHOLD, _LARGE_TRIM_THRESHOLD_BYTES)
    share_one_heap()


@cache
def _watch_for_quiet() -> None:
    """Start the one thread that returns the free pages after each interval in which the process did little."""

    def watch() -> None:
        """Compare the processor time before and after each interval, until the process ends."""
        collected_at = _private_bytes()
        while True:
            before_s = process_time()
            Event().wait(_QUIET_INTERVAL_S)
            if process_time() - before_s > _QUIET_CORE_SHARE * _QUIET_INTERVAL_S:
                continue
            return_free_pages()
            collected_at = min(collected_at, _private_bytes())
            if _private_bytes() > collected_at + _GROWTH_BYTES:
                gc.collect()  # a failed request leaves a cycle with its body, and a quiet process rarely collects
                return_free_pages()
                collected_at = _private_bytes()

    Thread(target=watch, name="free pages", daemon=True).start()


def _private_bytes() -> int:
    """Return the resident memory of this process without mapped files, or 0 if that is unknown."""
    try:
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
    except OSError:
        return 0
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")


def _mallopt(parameter: int, value: int) -> None:
    """Set one parameter of glibc's malloc."""
    _call("mallopt", parameter, value)


def _call(name: str, *arguments: int) -> None:
    """Call a function of glibc. Does nothing where it does not exist."""
    function = getattr(_LIBC, name, None)
    if function is not None:
        function(*arguments)
