"""Reads and writes the ``pg_wal`` of a running replica, whose WAL receiver may write the same files.

Only bytes of the log are written, to the files of their timeline. The receiver has the same bytes for these positions,
so the order of the writes does not matter. Unlike standby/feed.py, this module never zeroes the rest of a file and
never replaces one: either could remove WAL that the receiver has flushed. A new file gets its name when it has its full
size. So the replica is intact wherever the process is killed.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from threefold.engine.recover.wal.pg_wal import split, zero_rest
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.folders import sync_folder
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, records, segment_name
from threefold.postgres.wal.timeline import History, begins_at, history_name, parse_history, timeline_at

_TEMPORARY: Final = "xlogtemp.threefold-"  # PostgreSQL removes xlogtemp.* after a crash
_MIN_FREE_SEGMENTS: Final = 4  # PostgreSQL needs some for the promotion
_MAX_FORK_RECORD_BYTES: Final = 64 * 2**20


class Segments:
    """The segment and history files in ``folder``."""

    def __init__(self, folder: Path, size: int) -> None:
        self._folder = folder
        self._size = size

    def history_file(self, timeline: int) -> bytes | None:
        try:
            return (self._folder / history_name(timeline)).read_bytes()
        except FileNotFoundError:
            return None

    def replayed_history(self, replayed: Lsn, known: int) -> History:
        """The history of the last replayed record. ``known``: a timeline that the replay has reached.

        If the files allow two answers, this is the older timeline.
        """
        numbers = (int(path.stem, 16) for path in self._folder.glob(f"{'[0-9A-F]' * 8}.history"))
        for timeline in sorted((each for each in numbers if each > known), reverse=True):
            history = self._history(timeline)
            forks = [each for each in history.switches if each.timeline >= known]
            if not forks or forks[0].timeline != known or begins_at(history) >= replayed:
                continue
            if self._path(timeline, (replayed - 1) // self._size).exists():
                passed = (each.timeline for each in forks if self._has_record(each.timeline, each.at, replayed))
                return self._history(next(passed, timeline))
        return self._history(known)

    def _history(self, timeline: int) -> History:
        return parse_history(timeline, self.history_file(timeline))

    def _has_record(self, timeline: int, at: Lsn, end: Lsn) -> bool:
        start = Lsn(at - at % PAGE_BYTES)
        data = self.read(self._history(timeline), start, Lsn(min(end, at + _MAX_FORK_RECORD_BYTES)))
        return any(records(data, start=start, at=at, segment_size=self._size))

    def read(self, history: History, start: Lsn, end: Lsn) -> bytes:
        """The WAL from ``start`` up to ``end``, or up to the first missing file."""
        lineage = [history.timeline, *(each.timeline for each in reversed(history.switches))]
        found = b""
        while (at := start + len(found)) < end:
            number, offset = divmod(at, self._size)
            newest = timeline_at(history, (number + 1) * self._size - 1)
            files = (_read(self._path(each, number), offset, end - at) for each in lineage if each <= newest)
            if not (piece := next(filter(None, files), b"")):
                break
            found += piece
        return found

    def check_histories(self, files: Mapping[int, bytes]) -> None:
        """Raises Refused if the replica has another history for one of these timelines."""
        for timeline, content in files.items():
            there = self.history_file(timeline)
            if there is not None and _forks(timeline, there) != _forks(timeline, content):
                raise Refused(
                    f"timeline {timeline} has another history on the replica than in the log",
                    hint="promote another node, and rebuild this one",
                )

    def write(self, history: History, start: Lsn, data: bytes) -> None:
        """Write and sync WAL of ``history``. The replica has the bytes before ``start``."""
        with self._errors():
            for at, piece in split(start, data, self._size):
                number, offset = divmod(at, self._size)
                path = self._path(timeline_at(history, (number + 1) * self._size - 1), number)
                if path.exists() or not self._create_segment(path, history, at, piece):
                    with path.open("rb+") as file:
                        file.seek(offset)
                        file.write(piece)
                        _sync(file)

    def _create_segment(self, path: Path, history: History, at: Lsn, piece: memoryview) -> bool:
        """False: PostgreSQL has created the file first."""
        if shutil.disk_usage(self._folder).free < _MIN_FREE_SEGMENTS * self._size:
            raise ThreefoldError(f"{self._folder} has no room for the missing WAL", hint="free space on its disk")
        before = self.read(history, Lsn(at - at % self._size), at)
        if len(before) != at % self._size:
            raise ThreefoldError(f"the replica has no WAL file for {at}", hint="run the command again")
        with self._temporary() as file:
            file.write(before)
            file.write(piece)
            zero_rest(file, at + len(piece), self._size)
            return self._link(file, path)

    def write_histories(self, files: Mapping[int, bytes]) -> None:
        """Call it after `write`: from now on, PostgreSQL prefers the segments of these timelines."""
        with self._errors():
            for timeline in sorted(files, reverse=True):  # newest first: PostgreSQL stops at a missing file
                if self.history_file(timeline) is None:
                    with self._temporary() as file:
                        file.write(files[timeline])
                        self._link(file, self._folder / history_name(timeline))

    @contextmanager
    def _temporary(self) -> Iterator[BinaryIO]:
        for left in self._folder.glob(f"{_TEMPORARY}*"):
            left.unlink(missing_ok=True)
        path, folder = self._folder / f"{_TEMPORARY}{os.getpid()}", self._folder.stat()
        try:
            with path.open("xb") as file:
                os.fchmod(file.fileno(), folder.st_mode & 0o640)
                if os.geteuid() == 0:
                    os.fchown(file.fileno(), folder.st_uid, folder.st_gid)
                yield file
        finally:
            path.unlink(missing_ok=True)

    def _link(self, file: BinaryIO, path: Path) -> bool:
        _sync(file)
        with suppress(FileExistsError):
            os.link(file.name, path)
            sync_folder(self._folder)
            return True
        return False

    def _path(self, timeline: int, number: int) -> Path:
        return self._folder / segment_name(timeline, number, self._size)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise ThreefoldError(
                f"cannot write into {self._folder}: {(error.strerror or 'unknown reason').lower()}",
                hint="run the command as PostgreSQL's user, and check the disk",
            ) from None


def _read(path: Path, offset: int, count: int) -> bytes:
    try:
        with path.open("rb") as file:
            return os.pread(file.fileno(), count, offset)
    except FileNotFoundError:
        return b""


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())


def _forks(timeline: int, content: bytes) -> list[tuple[int, Lsn]]:
    return [(each.timeline, each.at) for each in parse_history(timeline, content).switches]
