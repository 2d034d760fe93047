"""Writes the log into the ``pg_wal`` of a past copy, exactly up to a position. PostgreSQL takes zeros for the end."""

from __future__ import annotations

import asyncio
from pathlib import Path

from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.binaries import Account
from threefold.postgres.wal.layout import PAGE_BYTES, segment_name
from threefold.postgres.wal.tablespace_records import keep_tablespaces_inside
from threefold.postgres.wal.timeline import History, timeline_at
from threefold.recover.plan.log import OpenLog
from threefold.recover.wal.pg_wal import create, publish, split
from threefold.storage.quorum.object_keys import SEGMENT_BYTES

_READ_BYTES = 2 * SEGMENT_BYTES


class PastWal:
    """Feeds a past copy with WAL, so that its replay stops at a chosen record. ``end`` is how far it has written."""

    def __init__(self, pg_wal: Path, segment_size: int, history: History, owner: Account, start: Lsn) -> None:
        """Prepare to write WAL from ``start`` on into ``pg_wal``, in files that belong to ``owner``."""
        self.end = int(start)
        self._folder = pg_wal
        self._size = segment_size
        self._history = history
        self._owner = owner
        self._buffer = bytearray()  # from the page of `end` on; the stores return whole segments
        self._buffer_start = int(start)

    async def extend(self, log: OpenLog, position: int, progress: Progress) -> None:
        """Fetch the log and write it into pg_wal exactly up to ``position``, the start or the end of a record."""
        read = self._buffer_start + len(self._buffer)
        if read >= position:
            progress.advance(await asyncio.to_thread(self._write, position))
            return
        until = min(position + -position % SEGMENT_BYTES, log.extent.end)
        # A longer read would fetch more segments at once, each with its memory.
        for begin in range(read - read % SEGMENT_BYTES, until, _READ_BYTES):
            async for _, _, data in log.read(Lsn(max(begin, read)), Lsn(min(begin + _READ_BYTES, until))):
                progress.advance(await asyncio.to_thread(self._receive, data, position))

    def _receive(self, data: bytes, position: int) -> int:
        """Take in fetched WAL, write it up to ``position`` at most, and return the number of bytes written.

        The paths of new tablespaces are rewritten to stay inside the copy. Until the position is reached, the last page
        is held back, because a record in it may have to be rewritten when it is complete.
        """
        self._buffer += data
        keep_tablespaces_inside(self._buffer, start=self._buffer_start, segment_size=self._size)
        read = self._buffer_start + len(self._buffer)
        complete = read + -read % 8 >= position  # the log may lack the padding of its last record
        return self._write(min(position, read) if complete else read - PAGE_BYTES)

    def _write(self, until: int) -> int:
        """Write the buffered WAL up to the LSN ``until``, drop the finished pages, and return the bytes written."""
        began = self.end
        if until > began:
            self._append(memoryview(self._buffer)[began - self._buffer_start : until - self._buffer_start])
        page = self.end - self.end % PAGE_BYTES
        del self._buffer[: page - self._buffer_start]
        self._buffer_start = page
        return self.end - began

    def _append(self, data: memoryview) -> None:
        """Write WAL at ``end`` into the segment files that it belongs to, and advance ``end``."""
        for at, piece in split(self.end, data, self._size):
            with self._segment(at // self._size).open("r+b") as file:
                file.seek(at % self._size)
                file.write(piece)
            self.end += len(piece)

    def _segment(self, number: int) -> Path:
        """Return the path of the WAL segment with this number, and create it filled with zeros if it is missing.

        The server replays while the segment is written, so the file gets its name first. It is never synced.
        """
        timeline = timeline_at(self._history, (number + 1) * self._size - 1)
        path = self._folder / segment_name(timeline, number, self._size)
        if not path.exists():
            with create(self._folder, self._owner) as file:
                file.truncate(self._size)
                publish(file, path, sync=False)
        return path
