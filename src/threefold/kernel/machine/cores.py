"""Chooses the number of threads for work that keeps a core busy."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.machine.cgroups import cgroup_folders
from threefold.kernel.machine.memory import memory_bytes

_QUOTA_FILES: Final = {1: ("cpu.cfs_quota_us", "cpu.cfs_period_us"), 2: ("cpu.max",)}
_MEMORY_PER_THREAD: Final = 500 * 10**6  # its buffers, or a worker process in its place, take about a tenth of this
_THREADS_MAX: Final = 8  # one event loop feeds them, and each needs some MiB of memory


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
