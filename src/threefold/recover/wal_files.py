"""Writes the log as PostgreSQL segment files into ``pg_wal``.

All files have the full segment size: the last one is padded with zeros, which PostgreSQL takes for the end of the WAL.
If the timeline changes within a segment, the file is named after the newer timeline and begins with the bytes of the
older one. PostgreSQL does the same at a promotion, and it looks for the newest timeline's file first.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.tablespace_records import keep_tablespaces_inside
from threefold.postgres.timeline import history_name
from threefold.postgres.wal import PAGE_BYTES, parse_segment_name, segment_name, segment_no
from threefold.recover.destination import sync_folder
from threefold.recover.log import OpenLog
from threefold.recover.plan import segment_begin
from threefold.vault.manifest import Summary

_ZEROS: Final = bytes(1024 * 1024)
UNNAMED: Final = "threefold-segment.new"


class WalFiles:
    """Writes the log's bytes in order, from the start of a segment on."""

    def __init__(self, pg_wal: Path, segment_size: int, start: Lsn) -> None:
        if start % segment_size:
            raise Damaged(f"the WAL to replay begins at {start}, which is not the start of a segment")
        self._pg_wal = pg_wal
        self._size = segment_size
        self._at = start
        self._timeline = 0
        self._file: BinaryIO | None = None

    def write(self, timeline: int, start: Lsn, data: bytes) -> None:
        """Write the next bytes. Raises Damaged where there is a gap."""
        if start != self._at:
            raise Damaged(f"the log has a gap from {self._at} to {start}", hint="`threefold verify` shows the gap")
        view = memoryview(data)
        while view:
            if self._file is None:
                self._file = (self._pg_wal / UNNAMED).open("wb")
            taken = view[: self._size - self._at % self._size]
            self._file.write(taken)
            self._at = Lsn(self._at + len(taken))
            self._timeline = timeline
            view = view[len(taken) :]
            if self._at % self._size == 0:
                self._rename_complete(self._at - 1)

    def finish(self, end: Lsn) -> None:
        """Pad the last segment. Raises Damaged where the bytes do not reach ``end``."""
        if self._at != end:
            raise Damaged(f"the log ends at {self._at}, before {end}", hint="`threefold verify` shows more")
        if self._file is not None:
            left = self._size - self._at % self._size
            while left:
                left -= self._file.write(_ZEROS[:left])
            self._rename_complete(self._at)
        sync_folder(self._pg_wal)

    def _rename_complete(self, within: int) -> None:
        if self._file is None:
            return
        self._file.flush()
        os.fsync(self._file.fileno())
        self._file.close()
        self._file = None
        name = segment_name(self._timeline, segment_no(within, self._size), self._size)
        (self._pg_wal / UNNAMED).rename(self._pg_wal / name)


def write_histories(pg_wal: Path, history_files: Mapping[int, bytes]) -> None:
    """Write all known history files, also of abandoned timelines, so that a promotion chooses an unused number."""
    for timeline, content in history_files.items():
        with (pg_wal / history_name(timeline)).open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())


def isolate_new_tablespaces(pg_wal: Path, segment_size: int) -> None:
    """Make the replay create tablespaces inside the copy, and not in the folders of the server that still works."""
    paths = sorted(pg_wal.glob("[0-9A-F]" * 24), key=lambda path: path.name[8:])
    for place, path in enumerate(paths):
        parts = list(zip(paths[place : place + 2], (segment_size, PAGE_BYTES), strict=False))  # a record may span both
        wal = bytearray()
        for part, size in parts:
            with part.open("rb") as file:
                wal += file.read(size)
        start = parse_segment_name(path.name, segment_size)[1] * segment_size
        for part, size in parts if keep_tablespaces_inside(wal, start=start, segment_size=segment_size) else ():
            with part.open("r+b") as file:
                file.write(wal[:size])
                file.flush()
                os.fsync(file.fileno())
            del wal[:size]


async def place_wal(
    log: OpenLog, snapshot: Summary, into: Path, progress: Progress, *, end: Lsn, newest: int | None = None
) -> None:
    """Write the log into ``pg_wal``, from the position that the snapshot needs up to ``end``. No server may run there.

    ``newest``: the timeline to replay. The history files of later timelines are left out, because PostgreSQL would
    follow them (timelines.py).
    """
    pg_wal, start = into / "pg_wal", segment_begin(snapshot)
    pg_wal.mkdir(mode=0o700, exist_ok=True)
    progress.step("fetch-wal", "fetching the log", total=end - start)
    files = WalFiles(pg_wal, snapshot.segment_size, start)
    async for timeline, at, data in log.read(start, end):
        await asyncio.to_thread(files.write, timeline, at, data)
        progress.advance(len(data))
    await asyncio.to_thread(files.finish, end)
    histories = log.extent.history_files
    kept = {number: histories[number] for number in histories if newest is None or number <= newest}
    await asyncio.to_thread(write_histories, pg_wal, kept)
