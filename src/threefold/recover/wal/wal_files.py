"""Fetches the log for a recovery, prepares it for the replay, and places it in ``pg_wal``.

`TargetWatch` ends the fetch when the log has passed a target time. The proof is a record with a later time, as in
stop_point.py, which then finds the exact position. A record that this search misses only makes the recovery fetch more.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Final, Self

from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timed_records import TimedKind, timed_backwards
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import ReplayPlan, segment_begin
from threefold.recover.plan.targets import Time
from threefold.recover.wal.pg_wal import WalFiles, refuse_early_end, refuse_gap, sync_wal, write_histories
from threefold.recover.wal.wal_feed import WalFeed
from threefold.recover.wal.wal_scan import Piece, WalScan
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.vault.manifest import Summary

_KEPT_BYTES: Final = 8 * PAGE_BYTES  # for a record that continues in the next piece

Enough = Callable[[Lsn, bytes], bool]  # gets each piece of the log; True: nothing after it is needed


class TargetWatch:
    """Watches the WAL that is being fetched for a record that is later than the target time ``moment``.

    It has to receive the log without a gap, from the start of a page on.
    """

    def __init__(self, snapshot: Summary, moment: datetime) -> None:
        self._snapshot = snapshot
        self._moment = moment
        self._kept = b""

    def has_passed(self, at: Lsn, data: bytes) -> bool:
        """Take the next piece of WAL, at the LSN ``at``, and decide whether the log has passed the target time.

        The fetch can then stop. A record from before the snapshot's end does not count, because the replay needs the
        WAL up to there.
        """
        start = Lsn(at - len(self._kept))
        wal = self._kept + data
        self._kept = wal[-(len(wal) % PAGE_BYTES + _KEPT_BYTES) :]
        for record in timed_backwards(wal, start=start, segment_size=self._snapshot.segment_size):
            if record.at > self._moment:
                return record.start >= self._snapshot.stop
            if record.kind is not TimedKind.CHECKPOINT:  # a checkpoint has the time of its start
                break
        return False


async def prepared_wal(log: OpenLog, scan: WalScan, end: Lsn, enough: Enough | None = None) -> AsyncIterator[Piece]:
    """Yield the log from the position of ``scan`` up to ``end``, after ``scan`` has prepared it for a replay.

    ``enough`` sees each piece, and can end the reading early, unless at most one segment is left. Raises Damaged if the
    log has a gap.
    """
    reading = log.read(scan.end, end, may_stop=True) if enough else log.read(scan.end, end)
    async with aclosing(reading) as pieces:
        async for timeline, at, data in pieces:
            refuse_gap(scan.end, at)
            if scan.add(timeline, data):
                for piece in await asyncio.to_thread(scan.take, last=False):
                    yield piece
            if enough and end - scan.end > SEGMENT_BYTES and await asyncio.to_thread(enough, at, data):
                break
        else:
            refuse_early_end(scan.end, end)
    for piece in await asyncio.to_thread(scan.take, last=True):
        yield piece


async def scan_log(
    log: OpenLog,
    snapshot: Summary,
    end: Lsn,
    progress: Progress,
    title: str,
    *,
    until: Callable[[list[WholeRecord]], object] | None = None,
) -> list[WholeRecord]:
    """Search the log from a snapshot up to ``end`` for the records that `WalScan` keeps, without writing it.

    ``until`` gets the records found so far, and ends the search by returning a true value. ``title`` names the step in
    the display of the progress.
    """
    scan = WalScan(segment_begin(snapshot), snapshot.segment_size)
    progress.step("search-wal", title, total=end - scan.end)
    enough = (lambda *_: bool(until(scan.found))) if until else None
    async for _, _, data in prepared_wal(log, scan, end, enough):
        progress.advance(len(data))
    return scan.found


async def place_wal(log: OpenLog, snapshot: Summary, into: Path, progress: Progress, *, end: Lsn) -> list[WholeRecord]:
    """Write the log into ``pg_wal``, from the position that the snapshot needs up to ``end``, and sync it.

    No server may run on the folder. Returns the records that `WalScan` keeps; the tablespaces that they create still
    need links (`Destination.extended`).
    """
    _announce(progress, snapshot, end)
    scan = await _place(log, snapshot, into, progress.advance, end=end, newest=None)
    await asyncio.to_thread(sync_wal, into / "pg_wal")
    return scan.found


def _announce(progress: Progress, snapshot: Summary, end: Lsn) -> None:
    """Begin the step "fetching the log" in the display of the progress."""
    progress.step("fetch-wal", "fetching the log", total=end - segment_begin(snapshot))


async def _place(
    log: OpenLog,
    snapshot: Summary,
    into: Path,
    advance: Callable[[int], None],
    *,
    end: Lsn,
    newest: int | None,
    enough: Enough | None = None,
    feed: WalFeed | None = None,
) -> WalScan:
    """Write the history files and the log into ``pg_wal``, and return the scan that has seen the log.

    The segments are not synced. ``newest`` is the timeline to replay: the history files of later ones are left out,
    because PostgreSQL would follow them (recover/placement.py). ``enough`` can end the fetch before ``end``, and
    ``feed`` can slow it down.
    """
    pg_wal = into / "pg_wal"
    start = segment_begin(snapshot)
    pg_wal.mkdir(mode=0o700, exist_ok=True)
    histories = log.extent.history_files
    kept = {number: histories[number] for number in histories if newest is None or number <= newest}
    await asyncio.to_thread(write_histories, pg_wal, kept)
    files = WalFiles(pg_wal, snapshot.segment_size, start, sync=False, owner=feed.owner if feed else None)
    scan = WalScan(start, snapshot.segment_size)
    run = asyncio.get_running_loop().run_in_executor
    with ThreadPoolExecutor(1, "wal") as thread:  # one thread, so that `close` waits for a cancelled write
        try:
            async for timeline, at, data in prepared_wal(log, scan, end, enough):
                await run(thread, files.write, timeline, at, data)
                advance(len(data))
                if feed:
                    await feed.placed(Lsn(at + len(data)), scan.found)
            await run(thread, files.finish, scan.end)
        finally:
            await run(thread, files.close)
    return scan


class BackgroundWal:
    """Fetches the log into ``pg_wal`` in a background task, while the snapshot is restored.

    Leaving the context cancels the task. For a target time, the fetch stops soon after that time. After `finish`,
    ``plan`` ends where the written WAL does. ``feed`` sets the pace, for a replay that begins before the fetch has
    ended.
    """

    def __init__(self, log: OpenLog, plan: ReplayPlan, into: Path, feed: WalFeed | None = None) -> None:
        """Create the task that fetches the plan's WAL from ``log`` into pg_wal of the data folder ``into``."""
        self.plan = plan
        self._feed = feed
        self._pg_wal = into / "pg_wal"
        self._started = asyncio.Event()
        self._progress: Progress = NoProgress()
        self._placed = 0
        self._task = asyncio.create_task(self._run(log, into))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        """Cancel the fetch of the WAL if it is still running, and wait until its task has ended."""
        await cancel_and_wait(self._task)

    def start(self) -> None:
        """Let the fetch begin. Call this when the restore of the snapshot deletes no more files in the folder."""
        self._started.set()

    async def waits_for_replay(self, progress: Progress) -> bool:
        """Let the fetch run until it has to wait for the replay, or until it has ended.

        Returns True in the first case: the caller then starts the replay, and calls `rest`. Otherwise, and without a
        feed, it returns False, and the caller calls `finish`.
        """
        if self._feed is None:
            return False
        self._report_to(progress)
        full = asyncio.create_task(self._feed.is_full.wait())
        try:
            await asyncio.wait((self._task, full), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(full)
        if self._task.done():
            return False
        self._progress = NoProgress()
        return True

    async def rest(self) -> list[WholeRecord]:
        """Wait for the end of a fetch that runs during the replay, and return the records that `WalScan` has kept.

        The segments are not synced.
        """
        return await self._task

    async def finish(self, progress: Progress) -> list[WholeRecord]:
        """Wait for the end of the fetch while showing its progress, and write the WAL to the disk.

        Returns the records that `WalScan` has kept, and raises the error of a fetch that has failed.
        """
        self._report_to(progress)
        found = await self._task
        await asyncio.to_thread(sync_wal, self._pg_wal)
        return found

    def _report_to(self, progress: Progress) -> None:
        """Start the fetch if it still waits, and show it in ``progress``, including what is already written."""
        self.start()
        if self._progress is not progress:
            self._progress = progress
            _announce(progress, self.plan.snapshot, self.plan.end)
            progress.advance(self._placed)

    async def _run(self, log: OpenLog, into: Path) -> list[WholeRecord]:
        """Wait for `start`, fetch the log, and shorten ``plan`` to the WAL that was written."""
        await self._started.wait()
        plan = self.plan
        enough = TargetWatch(plan.snapshot, plan.target.at).has_passed if isinstance(plan.target, Time) else None
        scan = await _place(
            log, plan.snapshot, into, self._advance, end=plan.end, newest=plan.timeline, enough=enough, feed=self._feed
        )
        self.plan = replace(plan, end=scan.end)
        return scan.found

    def _advance(self, amount: int) -> None:
        """Count bytes of WAL as written, also while no progress is shown yet."""
        self._placed += amount
        self._progress.advance(amount)
