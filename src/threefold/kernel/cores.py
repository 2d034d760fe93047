"""Chooses the number of threads for work that keeps a core busy."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_THREADS_MAX: Final = 8  # one event loop feeds them, and each needs some MiB of memory


def compute_threads(root: Path = Path("/")) -> int:
    """Return how many threads to use for CPU-bound work: one for each core that this process may use, at most 8.

    ``root`` is the folder that contains proc and sys.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(cores, _THREADS_MAX, *_quotas(root))


def _quotas(root: Path) -> Iterator[int]:
    """Yield the processor quotas (``docker --cpus``, ``CPUQuota=``) of our cgroup and its parents, in cores."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:  # cgroup version 2
            mount, files = "sys/fs/cgroup", ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount, files = "sys/fs/cgroup/cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):  # a container may have its own group at the top of the mount
            with suppress(OSError, ValueError):  # no such group, or the quota is "max"
                quota, period = map(int, " ".join((root / mount / folder / name).read_text() for name in files).split())
                if quota > 0 and period > 0:
                    yield math.ceil(quota / period)
