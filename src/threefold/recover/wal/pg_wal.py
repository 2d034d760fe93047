"""Creates the files of a ``pg_wal``: for a recovery, an export, a standby and a past copy.

A new file has a temporary name until it has its full size, so PostgreSQL never opens a short one. The rest of the last
segment is zeros, which PostgreSQL takes for the end of the WAL. If the timeline changes within a segment, the file is
named after the newer timeline and begins with the bytes of the older one. PostgreSQL does the same at a promotion, and
it looks for the newest timeline's file first.

The caller prepares the bytes: CREATE TABLESPACE must be rewritten before a replay reads it (wal_scan.py).
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import ServerAccount
from threefold.postgres.wal.layout import parse_segment_name, segment_name, segment_no
from threefold.postgres.wal.timeline import history_name

_ZEROS: Final = bytes(1024 * 1024)
_SEGMENTS: Final = "[0-9A-F]" * 24
_UNNAMED: Final = "threefold-segment.new"


def create(pg_wal: Path, owner: ServerAccount | None = None) -> BinaryIO:
    """Create an empty file in ``pg_wal`` under a temporary name, which `publish` later replaces.

    There can be only one such file at a time. ``owner`` is the user of a server that may be running, and gets the file.
    """
    file = (pg_wal / _UNNAMED).open("wb")
    if owner is not None:
        os.fchmod(file.fileno(), 0o600)
        if os.geteuid() == 0:
            os.fchown(file.fileno(), owner.uid, owner.gid)
    return file


def publish(file: BinaryIO, path: Path, *, sync: bool = True) -> None:
    """Close a file from `create` and rename it to ``path``, so that PostgreSQL can find it.

    With ``sync``, its content is written to the disk first. The caller syncs the folder.
    """
    with file:
        if sync:
            file.flush()
            os.fsync(file.fileno())
    path.with_name(_UNNAMED).rename(path)


def zero_rest(file: BinaryIO, end: int, segment_size: int) -> None:
    """Fill a segment file with zeros from the LSN ``end`` to the end of the segment.

    Nothing is written if ``end`` is a segment boundary.
    """
    left = -end % segment_size
    file.seek(segment_size - left)
    while left:
        left -= file.write(_ZEROS[:left])


def split(start: int, data: bytes | memoryview, size: int) -> Iterator[tuple[Lsn, memoryview]]:
    """Cut WAL that begins at ``start`` at each multiple of ``size``, and yield each piece with its LSN.

    With a size of 16, the bytes from 10 to 40 give the pieces 10 to 16, 16 to 32, and 32 to 40.
    """
    view = memoryview(data)
    while view:
        piece = view[: size - start % size]
        yield Lsn(start), piece
        start = start + len(piece)
        view = view[len(piece) :]


def refuse_gap(expected: Lsn, start: Lsn) -> None:
    """Raise Damaged unless the next piece of WAL, at ``start``, begins where the previous one ended."""
    if start != expected:
        raise Damaged(f"the log has a gap from {expected} to {start}", hint="`threefold verify` shows the gap")


def refuse_early_end(reached: Lsn, end: Lsn) -> None:
    """Raise Damaged unless the WAL that was read has reached exactly the requested ``end``."""
    if reached != end:
        raise Damaged(f"the log ends at {reached}, before {end}", hint="`threefold verify` shows more")


def write_histories(pg_wal: Path, history_files: Mapping[int, bytes], owner: ServerAccount | None = None) -> None:
    """Write all known history files, also of abandoned timelines, so that a promotion chooses an unused number."""
    for timeline, content in history_files.items():
        with create(pg_wal, owner) as file:
            file.write(content)
            publish(file, pg_wal / history_name(timeline))
    sync_folder(pg_wal)


def sync_wal(pg_wal: Path) -> None:
    """Write all segment files of ``pg_wal``, and the folder itself, to the disk.

    Syncing each segment when it is complete would stall the other writes of a recovery.
    """
    for path in pg_wal.glob(_SEGMENTS):
        with path.open("rb") as file:
            os.fsync(file.fileno())
    sync_folder(pg_wal)


def delete_before(pg_wal: Path, end: Lsn, segment_size: int) -> None:
    """Delete the segments before the position ``end``. A server that runs may delete them at the same time."""
    for path in pg_wal.glob(_SEGMENTS):
        if parse_segment_name(path.name, segment_size)[1] < segment_no(end, segment_size):
            path.unlink(missing_ok=True)


class WalFiles:
    """Writes consecutive WAL into new segment files in ``pg_wal``, from the start of a segment on.

    Without ``sync``, the caller has to call `sync_wal` afterwards. ``owner`` is the user of a server that may be
    running, and gets the files.
    """

    def __init__(
        self, pg_wal: Path, segment_size: int, start: Lsn, *, sync: bool = True, owner: ServerAccount | None = None
    ) -> None:
        """Prepare to write WAL from ``start`` on. Raises Damaged unless that is the start of a segment."""
        if start % segment_size:
            raise Damaged(f"the WAL to replay begins at {start}, which is not the start of a segment")
        self._pg_wal = pg_wal
        self._size = segment_size
        self._at = start
        self._sync = sync
        self._owner = owner
        self._timeline = 0
        self._file: BinaryIO | None = None

    def write(self, timeline: int, start: Lsn, data: bytes | memoryview) -> None:
        """Append WAL that begins at ``start``, and give each segment its name as soon as it is full.

        Raises Damaged if there is a gap before ``start``.
        """
        refuse_gap(self._at, start)
        for at, piece in split(start, data, self._size):
            self._file = self._file or create(self._pg_wal, self._owner)
            self._file.write(piece)
            self._at = Lsn(at + len(piece))
            self._timeline = timeline
            if self._at % self._size == 0:
                self._complete(self._file)

    def finish(self, end: Lsn) -> None:
        """Fill the last segment with zeros, and give it its name.

        Raises Damaged if the WAL that was written does not reach ``end``.
        """
        refuse_early_end(self._at, end)
        if self._file is not None:
            self._complete(self._file)
        if self._sync:
            sync_folder(self._pg_wal)

    def close(self) -> None:
        """Close an incomplete segment, after an error."""
        if self._file is not None:
            self._file.close()

    def _complete(self, file: BinaryIO) -> None:
        """Fill the rest of the current segment with zeros, and name it after the timeline of its last bytes."""
        zero_rest(file, self._at, self._size)
        name = segment_name(self._timeline, segment_no(self._at - 1, self._size), self._size)
        publish(file, self._pg_wal / name, sync=self._sync)
        self._file = None
