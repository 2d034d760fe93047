"""Simulates power failures of the disk: it reverts changes that no sync covers.

`kill -9` keeps the kernel's page cache, so it tests the order of writes and responses, but not the syncs. Therefore
`DiskRecorder` replaces the system calls that change files in the server's process. It records each change before it is
made, with the previous content, and each sync after it has returned. The records survive `kill -9`. `fail_power` then
reverts a random selection of the changes that no sync covers:

- bytes in units of 512: any sector of a file, to any of its earlier states;
- names (created, renamed, removed): all after a random moment, for each folder separately.

A sync makes changes permanent: fsync and fdatasync of a file for its bytes, fsync of a folder for its names.
`DiskRecorder` can also kill the process with SIGKILL at a chosen system call: before it, after it, or in the middle of
a write.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import shutil
import signal
import threading
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

SECTOR = 512
_UNSUPPORTED = ("write", "writev", "pwritev", "ftruncate")  # the server must not change recorded files with these
CALLS = ("pwrite", "fdatasync", "fsync", "rename", "unlink")
KILL_MOMENTS = ("before", "after", "half")  # half: of a write; the other calls are then killed before


@dataclass(frozen=True, slots=True)
class KillPoint:
    """Kills the server at the ``count``th such call in ``part``. ``share``: the fraction of a write that is done."""

    call: str
    part: str
    count: int
    moment: str
    share: float


class DiskRecorder:
    """Records the changes below ``journal`` and ``objects``. All threads of the server's process use it."""

    def __init__(self, data_dir: Path, records_dir: Path, kill_point: KillPoint | None) -> None:
        """``records_dir``: the folder for the records and for the files that lost their name."""
        self._root = data_dir.resolve()
        self._recorded = tuple(str(self._root / name) for name in ("journal", "objects"))
        self._kept = records_dir / "kept"
        self._kept.mkdir(parents=True, exist_ok=True)
        self._list = os.open(records_dir / "list", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.write(self._list, b"\n")  # the previous process may have been killed within a line
        self._number = _last_number(records_dir)
        self._lock = threading.Lock()
        self._kill_point = kill_point
        self._calls = 0
        self._real = {name: getattr(os, name) for name in (*CALLS, "open")}

    def install(self) -> None:
        for name in (*CALLS, "open"):
            setattr(os, name, getattr(self, name))
        for name in _UNSUPPORTED:
            setattr(os, name, partial(_refused, self._recorded, name, getattr(os, name)))

    # --- replacements of the system calls ---

    def pwrite(self, fd: int, data: Any, position: int) -> int:
        path = path_of(fd)
        if not path.startswith(self._recorded):
            return self._real["pwrite"](fd, data, position)
        stat = os.fstat(fd)
        overlap = max(0, min(len(data), stat.st_size - position))
        old = os.pread(fd, overlap, position) if overlap else b""
        self._record("write", stat.st_ino, at=position, size=len(data), old=old.rstrip(b"\0").hex())
        moment = self._kill_moment("pwrite", path)
        if moment == "half":
            # O_DIRECT allows only whole blocks.
            fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_DIRECT)
            self._real["pwrite"](fd, bytes(data)[: int(len(data) * self._written_share)], position)
        self._kill_if(moment in {"before", "half"})
        written = self._real["pwrite"](fd, data, position)
        self._kill_if(moment == "after")
        return written

    def fsync(self, fd: int) -> None:
        self._sync("fsync", fd)

    def fdatasync(self, fd: int) -> None:
        self._sync("fdatasync", fd)

    def _sync(self, call: str, fd: int) -> None:
        with self._lock:
            covered = self._number
        path = path_of(fd)
        moment = self._kill_moment(call, path) if path.startswith(self._recorded) else ""
        self._kill_if(moment in {"before", "half"})
        self._real[call](fd)
        if path.startswith(self._recorded):
            self._record("sync", os.fstat(fd).st_ino, covered=covered)
        self._kill_if(moment == "after")

    def open(self, path: Any, flags: int, *more: Any, **named: Any) -> int:
        new = flags & os.O_CREAT and self._is_recorded(path) and not os.path.exists(path)  # noqa: PTH110
        fd: int = self._real["open"](path, flags, *more, **named)
        if new:
            self._record("make", _folder(path), path=os.fspath(path))
        return fd

    def rename(self, source: Any, target: Any, **named: Any) -> None:
        if not self._is_recorded(target):
            self._real["rename"](source, target, **named)
            return
        self._record(
            "rename",
            _folder(target),
            path=os.fspath(target),
            source=os.fspath(source),
            kept=self._link_backup(target),
            moved=os.stat(source).st_ino,  # noqa: PTH116
        )
        moment = self._kill_moment("rename", target)
        self._kill_if(moment in {"before", "half"})
        self._real["rename"](source, target, **named)
        self._kill_if(moment == "after")

    def unlink(self, path: Any, *, dir_fd: int | None = None) -> None:
        if dir_fd is not None or not self._is_recorded(path):
            self._real["unlink"](path, dir_fd=dir_fd)
            return
        self._record("unlink", _folder(path), path=os.fspath(path), kept=self._link_backup(path))
        moment = self._kill_moment("unlink", path)
        self._kill_if(moment in {"before", "half"})
        self._real["unlink"](path)
        self._kill_if(moment == "after")

    # --- the records ---

    def _is_recorded(self, path: Any) -> bool:
        return isinstance(path, str | os.PathLike) and os.path.realpath(path).startswith(self._recorded)

    def _link_backup(self, path: Any) -> str:
        """Links a file that is about to lose its name. Returns the new path, or "" if the file does not exist."""
        if not os.path.exists(path):  # noqa: PTH110
            return ""
        with self._lock:
            kept = str(self._kept / f"{self._number}-{os.urandom(4).hex()}")
        os.link(path, kept)
        return kept

    def _record(self, what: str, node: int, **more: Any) -> None:
        with self._lock:
            self._number += 1
            line = json.dumps({"n": self._number, "what": what, "node": node} | more) + "\n"
            os.write(self._list, line.encode())

    # --- kills ---

    def _kill_moment(self, call: str, path: Any) -> str:
        kill_point = self._kill_point
        if kill_point is None or kill_point.call != call:
            return ""
        if not os.path.realpath(path).startswith(str(self._root / kill_point.part)):
            return ""
        with self._lock:
            self._calls += 1
            return kill_point.moment if self._calls == kill_point.count else ""

    @property
    def _written_share(self) -> float:
        return self._kill_point.share if self._kill_point else 0.0

    def _kill_if(self, now: bool) -> None:
        if now:
            os.kill(os.getpid(), signal.SIGKILL)


def _refused(recorded: tuple[str, ...], name: str, real: Any, fd: int, *more: Any) -> Any:
    """Refuses a system call that is not recorded, because its changes could not be reverted."""
    if path_of(fd).startswith(recorded):
        raise AssertionError(f"{name} of a recorded file is not supported")
    return real(fd, *more)


def path_of(fd: int) -> str:
    return str(Path(f"/proc/self/fd/{fd}").readlink())


def _folder(path: Any) -> int:
    return os.stat(os.path.dirname(path)).st_ino  # noqa: PTH116, PTH120


def _last_number(records_dir: Path) -> int:
    return max((record["n"] for record in _read(records_dir)), default=0)


def _read(records_dir: Path) -> list[dict[str, Any]]:
    listed = []
    for line in (records_dir / "list").read_text().splitlines():
        with suppress(ValueError):  # the process was killed within this line, before the change itself
            listed.append(json.loads(line))
    return listed


def fail_power(data_dir: Path, records_dir: Path, rng: random.Random) -> tuple[int, int]:
    """Reverts a random part of the changes that no sync covers. Returns the number of sectors and names."""
    listed = _read(records_dir)
    covered: dict[int, int] = {}
    for record in listed:
        if record["what"] == "sync":
            covered[record["node"]] = max(covered.get(record["node"], 0), record["covered"])
    unsynced = [
        record for record in listed if record["what"] != "sync" and record["n"] > covered.get(record["node"], 0)
    ]
    # Bytes first: they belong to the file, whatever its current name is.
    sectors = _revert_bytes(data_dir, records_dir, [record for record in unsynced if record["what"] == "write"], rng)
    names = _revert_names([record for record in unsynced if record["what"] != "write"], rng)
    (records_dir / "list").write_text("")
    shutil.rmtree(records_dir / "kept")
    (records_dir / "kept").mkdir()
    return sectors, names


def _revert_bytes(data_dir: Path, records_dir: Path, writes: list[dict[str, Any]], rng: random.Random) -> int:
    paths = {path.stat().st_ino: path for root in (data_dir, records_dir) for path in root.rglob("*") if path.is_file()}
    of_sector: dict[tuple[int, int], list[tuple[int, bytes]]] = defaultdict(list)
    for record in writes:
        old = bytes.fromhex(record["old"]).ljust(record["size"], b"\0")
        at, end = record["at"], record["at"] + record["size"]
        while at < end:
            stop = min(end, at - at % SECTOR + SECTOR)
            of_sector[record["node"], at // SECTOR].append((at, old[at - record["at"] : stop - record["at"]]))
            at = stop
    bias = rng.choice([0.0, 0.1, 0.5, 0.9, 1.0])  # the probability that all changes of a sector are reverted
    reverted = 0
    for (node, _), states in sorted(of_sector.items()):
        if node not in paths:
            continue
        kept = 0 if rng.random() < bias else rng.randint(0 if bias else len(states), len(states))
        with paths[node].open("r+b", buffering=0) as file:
            for at, old in reversed(states[kept:]):
                os.pwrite(file.fileno(), old, at)
                reverted += 1
    return reverted


def _revert_names(changes: list[dict[str, Any]], rng: random.Random) -> int:
    of_folder: dict[int, list[dict[str, Any]]] = defaultdict(list)
    for record in changes:
        of_folder[record["node"]].append(record)
    reverted = [
        record
        for records in of_folder.values()
        for record in records[rng.choice([0, len(records), rng.randint(0, len(records))]) :]
    ]
    for record in sorted(reverted, key=lambda record: -record["n"]):
        path = Path(record["path"])
        if record["what"] == "make":
            path.unlink(missing_ok=True)
        elif record["what"] == "rename":
            if path.exists() and path.stat().st_ino == record["moved"]:
                path.rename(record["source"])
                if record["kept"]:
                    os.link(record["kept"], path)
        elif record["kept"] and not path.exists():
            os.link(record["kept"], path)
    return len(reverted)
