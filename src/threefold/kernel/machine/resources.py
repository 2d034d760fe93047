"""Finds out how much memory and how many cores this process can use.

That is what the machine has, or less within the limits of a control group, as in a container or a systemd unit.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import psutil

_LIMIT_FILES: Final = {1: ("memory.limit_in_bytes",), 2: ("memory.max", "memory.high")}
# The lines of memory.stat for the pages that the kernel cannot drop, as it drops cached files.
_HELD: Final = {1: ("total_rss", "total_shmem"), 2: ("anon", "shmem")}
_SMALL_BYTES: Final = 1500 * 10**6


_QUOTA_FILES: Final = {1: ("cpu.cfs_quota_us", "cpu.cfs_period_us"), 2: ("cpu.max",)}
_MEMORY_PER_THREAD: Final = 500 * 10**6  # its buffers, or a worker process in its place, take about a tenth of this
_THREADS_MAX: Final = 8  # one event loop feeds them, and each needs some MiB of memory


def cgroup_folders(controller: str, root: Path = Path("/")) -> Iterator[tuple[int, Path]]:
    """Yield the cgroup version and the folder of our group for ``controller``, and of each of its parents.

    A folder may not exist: a container can have its own group at the top of the mount. ``root`` contains proc and sys.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:
            version, mount = 2, root / "sys/fs/cgroup"
        elif controller in controllers.split(","):
            version, mount = 1, root / "sys/fs/cgroup" / controller
        else:
            continue
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            yield version, mount / folder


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


def compute_threads(root: Path = Path("/")) -> int:
    """Return how many threads to use for CPU-bound work: one for each core that this process may use, at most 8.

    A container with little memory on a large host gets fewer. ``root`` is the folder that contains proc and sys.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    affordable = max(memory_bytes(root) // _MEMORY_PER_THREAD, 2)
    return min(cores, _THREADS_MAX, affordable, *_quotas(root))


def _quotas(root: Path) -> Iterator[int]:
    """Yield the processor quotas (``docker --cpus``, ``CPUQuota=``) of our cgroup and its parents, in cores."""
    for version, folder in cgroup_folders("cpu", root):
        with suppress(OSError, ValueError):  # no such group, or the quota is "max"
            quota, period = map(int, " ".join((folder / name).read_text() for name in _QUOTA_FILES[version]).split())
            if quota > 0 and period > 0:
                yield math.ceil(quota / period)
