"""Measures what could grow under `threefold up`, and decides whether it levels off. For bench/month.py."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import psutil

from threefold.protect.guard.guard_process import guard_pid
from threefold.settings.home import Home
from threefold.settings.opened_stores import open_stores
from threefold.storage.kinds import KINDS
from threefold.storage.quorum.objects import SEAL_BYTES
from threefold.storage.stores.read_turns import READS_AT_ONCE
from threefold.upkeep.prune.merged_listing import union

_PREFIXES: Final = [kind.prefix for kind in KINDS if kind.forms]
_PERMANENT: Final = ("epochs", "log seals", "files/claims", "files/runs")  # invariant 4, and files/compaction.py
_MAX_PERMANENT_KB_A_DAY: Final = 10
_TOLERANCE: Final = 1.1
# By how much a figure may also differ, by its unit. The heap keeps freed memory (kernel/machine/malloc.py), and a
# storage server compacts its journal only above 64 MiB.
_NOISE: Final = {"MB of memory": 8, "open files": 1, "kB local": 20, "objects": 2, "kB stored": 50}
_NOISE |= {"MB on disk": 84, "threads": (os.cpu_count() or 1) + 4}  # the threads of asyncio's pool start on demand
_NOISE_OF_ENTRIES: Final = 100  # the log's entries and bundles since the last segment
# The DRaaS server has dozens of threads that start and end on demand. Its memory varies by 20 MB from day to day.
_NOISE_OF_DRAAS_SERVER_MB: Final = 24
_THREADS_OF_READS: Final = 3 * READS_AT_ONCE  # they stay for a while after each walk of the log

Figure = tuple[str, str]  # the unit, and what is measured
Sample = Mapping[Figure, float]


@dataclass(frozen=True, slots=True)
class Trend:
    """The medians of a figure in the three thirds of a run. The first third fills the period of retention."""

    unit: str
    name: str
    thirds: tuple[float, float, float]
    a_day: float  # the growth from the second third to the last
    stays_higher: bool  # than on every earlier day, throughout the last third; a pool of connections only varies

    @property
    def is_permanent(self) -> bool:
        return self.name in _PERMANENT

    @property
    def grows(self) -> bool:
        if self.is_permanent:
            return self.unit == "kB stored" and self.a_day > _MAX_PERMANENT_KB_A_DAY
        noise = _NOISE[self.unit]
        if self.name in {"log", "bundles"}:
            noise *= _NOISE_OF_ENTRIES
        elif (self.unit, self.name) == ("MB of memory", "protect"):
            noise = _NOISE_OF_DRAAS_SERVER_MB
        elif self.unit == "threads":
            noise += _THREADS_OF_READS
        is_higher = self.thirds[2] > self.thirds[1] * _TOLERANCE + noise
        return is_higher and (self.stays_higher or self.unit == "MB of memory")


def trends(samples: Sequence[Sample]) -> list[Trend]:
    """``samples``: one for each day. A figure that a sample lacks counts as zero."""
    days = len(samples) // 3
    thirds = samples[: -2 * days], samples[-2 * days : -days], samples[-days:]
    found = []
    for figure in sorted({figure for sample in samples for figure in sample}):
        first, second, last = (median(sample.get(figure, 0) for sample in third) for third in thirds)
        values = [sample.get(figure, 0) for sample in samples]
        stays_higher = min(values[-days:]) > max(values[:-days])
        found.append(Trend(*figure, (first, second, last), (last - second) / days, stays_higher))
    return found


async def take_sample(home: Home, up_pid: int) -> dict[Figure, float]:
    sample = dict(_processes(home, up_pid))
    for entry in home.folder.iterdir():
        if entry.name != "storage" and entry.is_dir():
            sample["kB local", f"{entry.name}/"] = _bytes_in(entry) / 1e3
    sample["kB local", "other files"] = sum(_size(each) for each in home.folder.iterdir() if each.is_file()) / 1e3
    sample["MB on disk", "one store"] = _bytes_in(home.storage(home.settings.store[0].name)) / 1e6
    return sample | await _objects(home)


def _processes(home: Home, up_pid: int) -> Iterator[tuple[Figure, float]]:
    pids = {"up": up_pid} | ({"guard": guard} if (guard := guard_pid(home.settings)) else {})
    for file in home.pid_file("any").parent.glob("*.pid"):
        with suppress(OSError, ValueError):
            pids[file.stem] = int(file.read_text())
    for name, pid in pids.items():
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            if "--json" not in process.cmdline():  # a job ends by itself
                yield ("MB of memory", name), process.memory_info().rss / 1e6
                yield ("open files", name), process.num_fds()
                yield ("threads", name), process.num_threads()


async def _objects(home: Home) -> dict[Figure, float]:
    """The number and the size of the objects of each kind. An object counts once, on however many stores it is."""
    counts, sizes = Counter[str](), Counter[str]()
    async with open_stores(home.settings) as (stores, _, clock):
        for prefix in _PREFIXES:
            async for seen in union(stores, prefix, clock, {}):
                size = max(seen.sizes.values())
                kind = "/".join(seen.key.split("/")[:2]) if prefix in {"documents", "files"} else prefix
                kind = "log seals" if prefix == "log" and size == SEAL_BYTES else kind
                counts[kind] += 1
                sizes[kind] += size
    found: dict[Figure, float] = {("objects", kind): count for kind, count in counts.items()}
    return found | {("kB stored", kind): size / 1e3 for kind, size in sizes.items()}


def _bytes_in(folder: Path) -> int:
    return sum(_size(Path(parent, name)) for parent, _, names in os.walk(folder) for name in names)


def _size(file: Path) -> int:
    with suppress(FileNotFoundError):
        return file.lstat().st_size
    return 0
