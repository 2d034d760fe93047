"""Stands in for a small machine: a memory cgroup without swap, whose processes are measured. It needs root."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event
from typing import Final

from threefold.kernel.machine.resources import cgroup_folders

_SAMPLE_INTERVAL_S: Final = 0.2
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
# For each highest byte of an entry of pagemap: 1 if the page is present (bit 63), and shared or of a file (bit 61).
_IS_SHARED: Final = bytes(byte & 0xA0 == 0xA0 for byte in range(256))


class NoCgroupError(Exception):
    """This process cannot create a memory cgroup."""


@dataclass(slots=True)
class Peaks:
    """The highest values of a period, in MB.

    ``threefold`` and ``total``, which includes PostgreSQL, count each resident page once. Unlike proportional set
    sizes, they do not fall while processes elsewhere map the same libraries. ``private`` and ``by_process`` are
    Threefold's anonymous pages.
    """

    threefold: int = 0
    total: int = 0
    private: int = 0
    without_files: int = 0  # of ``total``
    by_process: Counter[str] = field(default_factory=Counter)
    killed_first: set[str] = field(default_factory=set)  # the processes that give way if memory runs out


class SmallMachine:
    """A new cgroup with ``limit`` bytes for its processes and their cached files. Raises NoCgroupError."""

    def __init__(self, limit: int) -> None:
        self._version, parent = _parent_group()
        self._folder = parent / f"threefold-bench-{os.getpid()}"
        try:
            self._folder.mkdir()
        except OSError as error:
            raise NoCgroupError(f"needs root, to create a cgroup: {error.strerror}") from None
        (self._folder / ("memory.max" if self._version == 2 else "memory.limit_in_bytes")).write_text(str(limit))
        for name, value in {"memory.swap.max": 0, "memory.swappiness": 0, "memory.memsw.limit_in_bytes": limit}.items():
            if (self._folder / name).exists():
                (self._folder / name).write_text(str(value))

    def command(self, *words: object) -> list[str]:
        """Return the command line that runs a program on this machine."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self._folder / "cgroup.procs"), *map(str, words)]

    def kills(self) -> int:
        """Return how many processes the kernel has ended for lack of memory."""
        events = (self._folder / ("memory.events" if self._version == 2 else "memory.oom_control")).read_text().split()
        return int(events[events.index("oom_kill") + 1])

    def cut_power(self) -> None:
        """Kill all processes of this machine."""
        while pids := self._pids():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)

    def close(self) -> None:
        self.cut_power()
        self._folder.rmdir()

    @contextmanager
    def measuring(self) -> Iterator[Peaks]:
        """Sample the memory until the context ends."""
        peaks, ended = Peaks(), Event()

        def watch() -> None:
            self._sample(peaks)
            while not ended.wait(_SAMPLE_INTERVAL_S):
                self._sample(peaks)

        with ThreadPoolExecutor(1) as thread:
            watching = thread.submit(watch)
            try:
                yield peaks
            finally:
                ended.set()
                watching.result()

    def _pids(self) -> set[int]:
        return set(map(int, (self._folder / "cgroup.procs").read_text().split()))

    def _sample(self, peaks: Peaks) -> None:
        private, names, without_files = Counter[str](), dict[int, str](), 0
        for pid in self._pids():
            with suppress(OSError, ValueError):  # it has ended
                names[pid] = _name_of(pid)
                if Path(f"/proc/{pid}/oom_score_adj").read_text() == "1000\n":
                    peaks.killed_first.add(names[pid])
                words = Path(f"/proc/{pid}/smaps_rollup").read_text().split()
                private[names[pid]] += int(words[words.index("Pss_Anon:") + 1])
                without_files += sum(int(words[words.index(line) + 1]) for line in ("Pss_Anon:", "Pss_Shmem:"))
        # Counting the shared pages is slow, so it is done only at a new peak of the others.
        if _mb(without_files) > peaks.without_files:
            peaks.without_files = _mb(without_files)
            peaks.total = max(peaks.total, _mb(private.total() + _shared_kib(names)))
        del private[""]
        if _mb(private.total()) > peaks.private:
            peaks.threefold = max(peaks.threefold, _mb(private.total() + _shared_kib(filter(names.get, names))))
        peaks.private = max(peaks.private, _mb(private.total()))
        peaks.by_process |= Counter({name: _mb(kib) for name, kib in private.items()})


def _shared_kib(pids: Iterable[int]) -> int:
    """Return the size of the pages of files and of shared memory that at least one of the processes has resident."""
    pages: dict[tuple[str, str], int] = {}  # for each file, a number with one byte for each page
    for pid in pids:
        with suppress(OSError), Path(f"/proc/{pid}/pagemap").open("rb") as pagemap:
            for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
                addresses, _, offset, device, inode, *_ = line.split()
                if inode == "0":
                    continue
                first, end, skipped = (int(each, 16) // _PAGE_BYTES for each in (*addresses.split("-"), offset))
                flags = os.pread(pagemap.fileno(), 8 * (end - first), 8 * first)[7::8].translate(_IS_SHARED)
                pages[device, inode] = pages.get((device, inode), 0) | int.from_bytes(flags, "little") << 8 * skipped
    return sum(each.bit_count() for each in pages.values()) * _PAGE_BYTES // 1024


def _parent_group() -> tuple[int, Path]:
    """Return the nearest of our cgroups whose children can have a memory limit. Its own limits then still apply."""
    for version, folder in cgroup_folders("memory"):
        with suppress(OSError):
            if (folder / "memory.limit_in_bytes").exists() or "memory" in (
                folder / "cgroup.subtree_control"
            ).read_text():
                return version, folder
    raise NoCgroupError("needs root, and Linux with the memory controller")


def _name_of(pid: int) -> str:
    """Return the verb or the module of a process of Threefold, or "" for another program."""
    words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    if not Path(words[0]).name.startswith("python"):
        return ""
    if "-m" not in words:
        return "python"
    module, verb, *rest = words[words.index("-m") + 1 :]
    if module != "threefold":
        return module.removeprefix("threefold.")
    return f"{verb} {rest[0]}" if verb == "records" else verb


def _mb(kib: int) -> int:
    return round(kib * 1024 / 1e6)
