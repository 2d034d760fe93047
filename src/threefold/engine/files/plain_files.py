"""Reads the status of neighbouring regular files in bulk, and for a large scan in one child process for each core.

The agent lists and watches the folders itself, and passes on only names. The status comes back in the form that a
stored version has, so that one comparison covers hundreds of files (stored.py). A worker only reads and has no keys.
If it fails, the agent reads its files itself.
"""

from __future__ import annotations

import os
import stat
import struct
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Final, NamedTuple, TypeVar

from threefold.engine.files.source import Stat
from threefold.engine.files.workers import Worker, WorkerEndedError, serve, worker_count
from threefold.storage.files.version import STAT, Flag, Kind

T = TypeVar("T")
MIN_FILES: Final = 30_000  # a scan starts the processes after this many
_BATCH: Final = 4000  # files and other entries
_Status = tuple[bytes, int]  # the last two fields of `PlainFiles`


class Listed(NamedTuple):
    """Neighbours that were listed as regular files. Their paths begin with ``prefix``, and their folder is ``real``."""

    prefix: bytes
    real: bytes
    names: list[bytes]


class PlainFiles(NamedTuple):
    """Neighbours that are regular files with one name each. ``stats``: a `STAT` for each. ``newest_ns``: a ctime."""

    prefix: bytes
    names: list[bytes]
    stats: bytes
    newest_ns: int

    def entries(self) -> Iterator[tuple[bytes, Stat]]:
        """Return each file as a walk gives it."""
        for name, found in zip(self.names, STAT.iter_unpack(self.stats), strict=True):
            yield self.prefix + name, Stat(Kind.FILE, *found[1:])


Found = tuple[bytes, Stat | OSError] | PlainFiles  # an element of a scan


def with_status(entries: Iterator[T | Listed], *, in_processes: bool) -> Iterator[T | Listed | PlainFiles]:
    """Replace each `Listed` by `PlainFiles`, unless one of its files is no longer such a file. Keeps the order."""
    files = 0
    for each in entries:
        if not isinstance(each, Listed):
            yield each
            continue
        yield _joined(each, _status(each.real, each.names))
        files += len(each.names)
        if in_processes and files >= MIN_FILES:
            in_processes = False
            with ExitStack() as stack:
                if workers := _start_workers(stack):
                    yield from _in_workers(_batches(entries), workers)


def _start_workers(stack: ExitStack) -> list[Worker]:
    try:
        workers = [stack.enter_context(closing(Worker(__name__))) for _ in range(worker_count())]
        for worker in workers:
            worker.begin(None)
    except (OSError, WorkerEndedError):
        return []
    return workers


def _batches(entries: Iterable[T | Listed]) -> Iterator[list[T | Listed]]:
    batch, size = [], 0
    for each in entries:
        batch.append(each)
        size += len(each.names) if isinstance(each, Listed) else 1
        if size >= _BATCH:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _in_workers(batches: Iterable[list[T | Listed]], idle: list[Worker]) -> Iterator[T | Listed | PlainFiles]:
    """Give the batches to the workers in turn. A worker gets its next batch before the last one is compared."""
    busy: deque[tuple[Worker, list[T | Listed]]] = deque()
    for batch in batches:
        worker, earlier = (idle.pop(), []) if idle else busy.popleft()
        answered = _receive(worker, earlier) if earlier else []
        with suppress(WorkerEndedError):
            worker.send(_request(batch))
        busy.append((worker, batch))
        yield from answered
    for worker, batch in busy:
        yield from _receive(worker, batch)


def _request(batch: Iterable[object]) -> list[tuple[bytes, bytes]]:
    return [(each.real, b"/".join(each.names)) for each in batch if isinstance(each, Listed)]


def _receive(worker: Worker, batch: list[T | Listed]) -> list[T | Listed | PlainFiles]:
    try:
        answers = iter(worker.receive())
    except WorkerEndedError:
        answers = iter(_answer(_request(batch)))
    return [_joined(each, next(answers)) if isinstance(each, Listed) else each for each in batch]


def _joined(listed: Listed, status: _Status | None) -> Listed | PlainFiles:
    return PlainFiles(listed.prefix, listed.names, *status) if status else listed


def _answer(request: list[tuple[bytes, bytes]]) -> list[_Status | None]:
    return [_status(real, names.split(b"/")) for real, names in request]


def _status(real: bytes, names: list[bytes]) -> _Status | None:
    """Read the status of files in the folder ``real``. None: one of them needs the general code of folder.py."""
    pack, file, flag = STAT.pack, int(Kind.FILE), Flag.ATTRIBUTES_READ - stat.S_IFREG
    try:
        folder = os.open(real, getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY)
        try:
            found = [os.lstat(name, dir_fd=folder) for name in names]
        finally:
            os.close(folder)
        if any(links != 1 or not stat.S_ISREG(mode) for mode, links in {(s.st_mode, s.st_nlink) for s in found}):
            return None
        stats = [
            pack(file, s.st_mode + flag, s.st_uid, s.st_gid, s.st_size, s.st_mtime_ns, s.st_ctime_ns, s.st_ino)
            for s in found
        ]
    except (OSError, struct.error):  # the latter for a time beyond the year 2262
        return None
    return b"".join(stats), max([s.st_ctime_ns for s in found])


if __name__ == "__main__":
    serve(lambda _: _answer)
