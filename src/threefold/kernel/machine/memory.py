"""Finds out how much memory this process can have: that of the machine, or less within a cgroup's limit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import psutil

from threefold.kernel.machine.cgroups import cgroup_folders

_LIMIT_FILES: Final = {1: ("memory.limit_in_bytes",), 2: ("memory.max", "memory.high")}
# The lines of memory.stat for the pages that the kernel cannot drop, as it drops cached files.
_HELD: Final = {1: ("total_rss", "total_shmem"), 2: ("anon", "shmem")}
_SMALL_BYTES: Final = 1500 * 10**6


def memory_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the limit of the container or unit if that is lower."""
    return min([int(psutil.virtual_memory().total), *(limit for limit, _ in _limits(root))])


@cache
def is_memory_short() -> bool:
    """Decide whether the machine or the container is so small that memory matters more than the speed of bulk work."""
    return memory_bytes() < _SMALL_BYTES


def free_memory_bytes(root: Path = Path("/")) -> int:
    """Return the memory that is available without swapping, on the machine and within each limit."""
    return min(int(psutil.virtual_memory().available), room_in_limits(root))


def room_in_limits(root: Path = Path("/")) -> int:
    """Return how much more the processes of our cgroups may use. Without a limit, that is the machine's memory."""
    return min([int(psutil.virtual_memory().total), *(max(limit - held, 0) for limit, held in _limits(root))])


def _limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield each limit (``docker --memory``, ``MemoryMax=``), with the bytes that the processes under it hold."""
    for version, folder in cgroup_folders("memory", root):
        for name in _LIMIT_FILES[version]:
            with suppress(OSError, ValueError):  # no such group, or the limit is "max"
                yield int((folder / name).read_text()), _held_bytes(version, folder)


def _held_bytes(version: int, folder: Path) -> int:
    """Return the private and shared memory of a cgroup's processes, or 0 if the kernel does not say."""
    try:
        lines = (folder / "memory.stat").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(value) for name, value in map(str.split, lines) if name in _HELD[version])
