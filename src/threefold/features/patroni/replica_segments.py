"""Reads and writes the ``pg_wal`` of a running replica, whose WAL receiver may write the same files.

Only bytes of the log are written, to the files of their timeline. The receiver has the same bytes for these positions,
so the order of the writes does not matter. Unlike features/standby/log_feeder.py, this module never zeroes the rest of
a file and never replaces one: either could remove WAL that the receiver has flushed. A new file gets its name when it
has its full size. So the replica is intact wherever the process is killed.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, records, segment_name
from threefold.postgres.wal.timeline import History, begins_at, history_name, parse_history, timeline_at
from threefold.recover.wal.pg_wal import split, zero_rest

_TEMPORARY: Final = "xlogtemp.threefold-"  # PostgreSQL removes xlogtemp.* after a crash
_MIN_FREE_SEGMENTS: Final = 4  # PostgreSQL needs some for the promotion
_MAX_FORK_RECORD_BYTES: Final = 64 * 2**20


class Segments:
    """The WAL segment files and history files in ``folder``, a replica's pg_wal. ``size`` is its wal_segment_size."""

    def __init__(self, folder: Path, size: int) -> None:
        self._folder = folder
        self._size = size

    def history_file(self, timeline: int) -> bytes | None:
        """Return the content of the replica's history file for a timeline, or None if it has none."""
        try:
            return (self._folder / history_name(timeline)).read_bytes()
        except FileNotFoundError:
            return None

    def replayed_history(self, replayed: Lsn, known: int) -> History:
        """Work out from the files in pg_wal on which timeline the last replayed record is, and return that history.

        That record ends at ``replayed``, and ``known`` is a timeline that the replay has reached. If the files allow
        two answers, the older timeline is returned.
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
        """Return the parsed history of a timeline, from the replica's history file; without one it is empty."""
        return parse_history(timeline, self.history_file(timeline))

    def _has_record(self, timeline: int, at: Lsn, end: Lsn) -> bool:
        """Decide whether a timeline's files have a complete record that begins at ``at`` and ends by ``end``.

        ``at`` is where a later timeline forks. With such a record, the replay may have continued on the older timeline.
        """
        start = Lsn(at - at % PAGE_BYTES)
        data = self.read(self._history(timeline), start, Lsn(min(end, at + _MAX_FORK_RECORD_BYTES)))
        return any(records(data, start=start, at=at, segment_size=self._size))

    def read(self, history: History, start: Lsn, end: Lsn) -> bytes:
        """Return the replica's WAL of ``history`` from ``start`` up to ``end``, or up to the first missing file."""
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
        """Raise Refused if the replica has another history than the log's ``files`` for one of their timelines."""
        for timeline, content in files.items():
            there = self.history_file(timeline)
            if there is not None and _forks(timeline, there) != _forks(timeline, content):
                raise Refused(
                    f"timeline {timeline} has another history on the replica than in the log",
                    hint="promote another node, and rebuild this one",
                )

    def write(self, history: History, start: Lsn, data: bytes) -> None:
        """Write WAL of ``history`` into the segment files, and sync it. The replica must have the bytes before it."""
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
        """Create a complete segment file: the replica's WAL before ``at``, then ``piece``, and then zeros.

        Returns False if PostgreSQL has created the file first.
        """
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
        """Create those of these history files that the replica lacks.

        Call this after `write`: from then on, PostgreSQL prefers the segments of these timelines.
        """
        with self._errors():
            for timeline in sorted(files, reverse=True):  # newest first: PostgreSQL stops at a missing file
                if self.history_file(timeline) is None:
                    with self._temporary() as file:
                        file.write(files[timeline])
                        self._link(file, self._folder / history_name(timeline))

    @contextmanager
    def _temporary(self) -> Iterator[BinaryIO]:
        """Provide a new temporary file in pg_wal, with the folder's permissions and owner, and remove it afterwards.

        Temporary files that earlier runs have left are removed first.
        """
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
        """Sync a temporary file and give it the name ``path``. Return False, and replace nothing, if that exists."""
        _sync(file)
        with suppress(FileExistsError):
            os.link(file.name, path)
            sync_folder(self._folder)
            return True
        return False

    def _path(self, timeline: int, number: int) -> Path:
        """Return the path of the segment file with this timeline and number."""
        return self._folder / segment_name(timeline, number, self._size)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Turn an OSError within the context into an error that names the folder and has a hint."""
        try:
            yield
        except OSError as error:
            raise ThreefoldError(
                f"cannot write into {self._folder}: {(error.strerror or 'unknown reason').lower()}",
                hint="run the command as PostgreSQL's user, and check the disk",
            ) from None


def _read(path: Path, offset: int, count: int) -> bytes:
    """Return up to ``count`` bytes of a file from ``offset`` on, or no bytes if the file does not exist."""
    try:
        with path.open("rb") as file:
            return os.pread(file.fileno(), count, offset)
    except FileNotFoundError:
        return b""


def _sync(file: BinaryIO) -> None:
    """Force everything that was written to an open file onto the disk."""
    file.flush()
    os.fsync(file.fileno())


def _forks(timeline: int, content: bytes) -> list[tuple[int, Lsn]]:
    """Return the timeline switches in a history file, so that files can be compared without their comments."""
    return [(each.timeline, each.at) for each in parse_history(timeline, content).switches]
