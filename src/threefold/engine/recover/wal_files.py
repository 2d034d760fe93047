"""Writes the log as PostgreSQL segment files into ``pg_wal``.

All files have the full segment size: the last one is padded with zeros, which PostgreSQL takes for the end of the WAL.
If the timeline changes within a segment, the file is named after the newer timeline and begins with the bytes of the
older one. PostgreSQL does the same at a promotion, and it looks for the newest timeline's file first.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO, Final, Self

from threefold.engine.recover.destination import sync_folder
from threefold.engine.recover.log import OpenLog
from threefold.engine.recover.replay_plan import Plan, segment_begin
from threefold.engine.recover.wal_scan import Piece, WalScan
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.progress import NoProgress, Progress
from threefold.postgres.wal.layout import segment_name, segment_no
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timeline import history_name
from threefold.storage.vault.manifest import Summary

_ZEROS: Final = bytes(1024 * 1024)
_SEGMENTS: Final = "[0-9A-F]" * 24
UNNAMED: Final = "threefold-segment.new"


class WalFiles:
    """Writes the log's bytes in order, from the start of a segment on. Without ``sync``, `sync_wal` must follow."""

    def __init__(self, pg_wal: Path, segment_size: int, start: Lsn, *, sync: bool = True) -> None:
        if start % segment_size:
            raise Damaged(f"the WAL to replay begins at {start}, which is not the start of a segment")
        self._pg_wal = pg_wal
        self._size = segment_size
        self._at = start
        self._sync = sync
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
        if self._sync:
            sync_folder(self._pg_wal)

    def close(self) -> None:
        """Close an incomplete segment, after an error."""
        if self._file is not None:
            self._file.close()

    def _rename_complete(self, within: int) -> None:
        if self._file is None:
            return
        if self._sync:
            self._file.flush()
            os.fsync(self._file.fileno())
        self._file.close()
        self._file = None
        name = segment_name(self._timeline, segment_no(within, self._size), self._size)
        (self._pg_wal / UNNAMED).rename(self._pg_wal / name)


def sync_wal(pg_wal: Path) -> None:
    """Sync the segments and their folder. Syncing each one when it is complete would stall the other writes."""
    for path in pg_wal.glob(_SEGMENTS):
        with path.open("rb") as file:
            os.fsync(file.fileno())
    sync_folder(pg_wal)


def write_histories(pg_wal: Path, history_files: Mapping[int, bytes]) -> None:
    """Write all known history files, also of abandoned timelines, so that a promotion chooses an unused number."""
    for timeline, content in history_files.items():
        with (pg_wal / history_name(timeline)).open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())


async def prepared_wal(log: OpenLog, scan: WalScan, end: Lsn) -> AsyncIterator[Piece]:
    """The log from the scan's start up to ``end``, prepared for a replay. Raises Damaged where there is a gap."""
    async for timeline, at, data in log.read(scan.end, end):
        if at != scan.end:
            raise Damaged(f"the log has a gap from {scan.end} to {at}", hint="`threefold verify` shows the gap")
        if scan.add(timeline, data):
            for piece in await asyncio.to_thread(scan.take, last=False):
                yield piece
    for piece in await asyncio.to_thread(scan.take, last=True):
        yield piece


async def scan_log(log: OpenLog, snapshot: Summary, end: Lsn, progress: Progress, title: str) -> list[WholeRecord]:
    """Read the log after a snapshot without writing it. Returns the records of wal_scan.py."""
    scan = WalScan(segment_begin(snapshot), snapshot.segment_size)
    progress.step("search-wal", title, total=end - scan.end)
    async for _, _, data in prepared_wal(log, scan, end):
        progress.advance(len(data))
    return scan.found


async def place_wal(
    log: OpenLog, snapshot: Summary, into: Path, progress: Progress, *, end: Lsn, newest: int | None = None
) -> list[WholeRecord]:
    """Write the log into ``pg_wal``, from the position that the snapshot needs up to ``end``. No server may run there.

    ``newest``: the timeline to replay. The history files of later timelines are left out, because PostgreSQL would
    follow them (timelines.py). Returns the records of wal_scan.py; new tablespaces need links (`Destination.extended`).
    """
    _announce(progress, snapshot, end)
    found = await _place(log, snapshot, into, progress.advance, end=end, newest=newest)
    await asyncio.to_thread(sync_wal, into / "pg_wal")
    return found


def _announce(progress: Progress, snapshot: Summary, end: Lsn) -> None:
    progress.step("fetch-wal", "fetching the log", total=end - segment_begin(snapshot))


async def _place(
    log: OpenLog, snapshot: Summary, into: Path, advance: Callable[[int], None], *, end: Lsn, newest: int | None
) -> list[WholeRecord]:
    pg_wal, start = into / "pg_wal", segment_begin(snapshot)
    pg_wal.mkdir(mode=0o700, exist_ok=True)
    files, scan = WalFiles(pg_wal, snapshot.segment_size, start, sync=False), WalScan(start, snapshot.segment_size)
    run = asyncio.get_running_loop().run_in_executor
    with ThreadPoolExecutor(1, "wal") as thread:  # one thread, so that `close` waits for a cancelled write
        try:
            async for timeline, at, data in prepared_wal(log, scan, end):
                await run(thread, files.write, timeline, at, data)
                advance(len(data))
            await run(thread, files.finish, end)
        finally:
            await run(thread, files.close)
    histories = log.extent.history_files
    kept = {number: histories[number] for number in histories if newest is None or number <= newest}
    await asyncio.to_thread(write_histories, pg_wal, kept)
    return scan.found


class BackgroundWal:
    """Does the work of `place_wal` while the snapshot is restored. Leaving the context cancels it."""

    def __init__(self, log: OpenLog, plan: Plan, into: Path) -> None:
        self._plan = plan
        self._pg_wal = into / "pg_wal"
        self._started = asyncio.Event()
        self._progress: Progress = NoProgress()
        self._placed = 0
        self._task = asyncio.create_task(self._run(log, into))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    def start(self) -> None:
        self._started.set()

    async def finish(self, progress: Progress) -> list[WholeRecord]:
        """Report the progress from now on, and wait for the end. Returns and raises what `place_wal` does."""
        self.start()
        self._progress = progress
        _announce(progress, self._plan.snapshot, self._plan.end)
        progress.advance(self._placed)
        found = await self._task
        await asyncio.to_thread(sync_wal, self._pg_wal)
        return found

    async def _run(self, log: OpenLog, into: Path) -> list[WholeRecord]:
        await self._started.wait()
        plan = self._plan
        return await _place(log, plan.snapshot, into, self._advance, end=plan.end, newest=plan.timeline)

    def _advance(self, amount: int) -> None:
        self._placed += amount
        self._progress.advance(amount)
