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

from threefold.protect.files.sources.file_source import Stat
from threefold.protect.files.sources.workers import Worker, WorkerEndedError, serve, worker_count
from threefold.storage.files.file_version import STAT, Flag, Kind

T = TypeVar("T")
MIN_FILES: Final = 30_000  # a scan starts the processes after this many
_BATCH: Final = 4000  # files and other entries
_Status = tuple[bytes, int]  # the last two fields of `PlainFiles`


class Listed(NamedTuple):
    """A group of neighbouring names in one folder that were listed as regular files, still without their status.

    Their paths in the set begin with ``prefix``, and their folder is at ``real`` in the file system.
    """

    prefix: bytes
    real: bytes
    names: list[bytes]


class PlainFiles(NamedTuple):
    """A group of neighbouring regular files without hard links, together with their status.

    ``stats`` has a packed `STAT` for each file, and ``newest_ns`` is their newest ctime.
    """

    prefix: bytes
    names: list[bytes]
    stats: bytes
    newest_ns: int

    def entries(self) -> Iterator[tuple[bytes, Stat]]:
        """Yield each file of the group with its path and its status, as a walk gives it."""
        for name, found in zip(self.names, STAT.iter_unpack(self.stats), strict=True):
            yield self.prefix + name, Stat(Kind.FILE, *found[1:])


Found = tuple[bytes, Stat | OSError] | PlainFiles  # an element of a scan


def with_status(entries: Iterator[T | Listed], *, in_processes: bool) -> Iterator[T | Listed | PlainFiles]:
    """Read the status of the files in a walk: replace each `Listed` by `PlainFiles`, and keep the order.

    A group stays `Listed` if one of its files is gone, has a hard link, or is no regular file. With ``in_processes``,
    worker processes take over after `MIN_FILES`.
    """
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
    """Start one worker process for each core, which ``stack`` ends. Returns none if one of them cannot start."""
    try:
        workers = [stack.enter_context(closing(Worker(__name__))) for _ in range(worker_count())]
        for worker in workers:
            worker.begin(None)
    except (OSError, WorkerEndedError):
        return []
    return workers


def _batches(entries: Iterable[T | Listed]) -> Iterator[list[T | Listed]]:
    """Divide the entries of a walk into batches of about `_BATCH` files, each of which is one request to a worker."""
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
    """Have the workers read the status of the batches in turn, and yield the completed entries in their order.

    A worker gets its next batch before its last one is compared.
    """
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
    """Build a worker's request for a batch: the folder and the names, joined by slashes, of each `Listed` in it."""
    return [(each.real, b"/".join(each.names)) for each in batch if isinstance(each, Listed)]


def _receive(worker: Worker, batch: list[T | Listed]) -> list[T | Listed | PlainFiles]:
    """Wait for a worker's answer, and return its batch with the status. If the worker has ended, read it here."""
    try:
        answers = iter(worker.receive())
    except WorkerEndedError:
        answers = iter(_answer(_request(batch)))
    return [_joined(each, next(answers)) if isinstance(each, Listed) else each for each in batch]


def _joined(listed: Listed, status: _Status | None) -> Listed | PlainFiles:
    """Combine a group of names with its status into `PlainFiles`. A group without a status stays as it is."""
    return PlainFiles(listed.prefix, listed.names, *status) if status else listed


def _answer(request: list[tuple[bytes, bytes]]) -> list[_Status | None]:
    """Read the status of each group of files in a request. This is the work of a worker process."""
    return [_status(real, names.split(b"/")) for real, names in request]


def _status(real: bytes, names: list[bytes]) -> _Status | None:
    """Read the status of files in the folder ``real``, and return it packed, with the newest ctime.

    Returns None if one of them needs the general code of folder_source.py, as a hard link or a vanished file does.
    """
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
