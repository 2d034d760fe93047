"""Writes the log into the ``pg_wal`` of a past copy, exactly up to a position. PostgreSQL takes zeros for the end."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import Progress
from threefold.postgres.binaries import Account
from threefold.postgres.timeline import History, timeline_at
from threefold.postgres.wal import segment_name
from threefold.quorum.object_keys import SEGMENT_BYTES
from threefold.recover.log import OpenLog
from threefold.recover.wal_files import UNNAMED


class PastWal:
    def __init__(self, pg_wal: Path, segment_size: int, history: History, owner: Account, start: Lsn) -> None:
        self.end = int(start)
        self._folder = pg_wal
        self._size = segment_size
        self._history = history
        self._owner = owner
        self._ahead = bytearray()  # read, but not written yet: the stores return whole segments

    async def extend(self, log: OpenLog, position: int, progress: Progress) -> None:
        progress.advance(await asyncio.to_thread(self._write, position))
        if self.end < position:
            until = min(position + -position % SEGMENT_BYTES, log.extent.end)
            async for _, _, data in log.read(Lsn(self.end), Lsn(until)):
                self._ahead += data
                progress.advance(await asyncio.to_thread(self._write, position))

    def _write(self, position: int) -> int:
        began = self.end
        while self._ahead and self.end < position:
            number, offset = divmod(self.end, self._size)
            count = min(len(self._ahead), position - self.end, self._size - offset)
            with self._segment(number).open("r+b") as file:
                file.seek(offset)
                file.write(memoryview(self._ahead)[:count])
            del self._ahead[:count]
            self.end += count
        return self.end - began

    def _segment(self, number: int) -> Path:
        """A segment in which the timeline changes has the newer timeline's name."""
        timeline = timeline_at(self._history, (number + 1) * self._size - 1)
        path = self._folder / segment_name(timeline, number, self._size)
        if not path.exists():
            with (self._folder / UNNAMED).open("wb") as file:
                file.truncate(self._size)
                if os.geteuid() == 0:
                    os.fchown(file.fileno(), self._owner.uid, self._owner.gid)
            (self._folder / UNNAMED).rename(path)
        return path
