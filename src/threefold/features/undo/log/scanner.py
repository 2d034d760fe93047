"""Searches the log in the stores for moments and transactions, and reads its events.

A search reads single windows: backwards from the log's end in growing steps, because most requests are about recent
changes, and then by bisection. It only approximates. The exact result comes from reading on from there.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from typing import Final

from threefold.kernel.errors import NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.wal import readers as wal_readers
from threefold.postgres.wal.heap import HeapDecoder, PositionFinder, XidMark, precedes, to_datetime, to_microseconds
from threefold.postgres.wal.heap_events import FileCreated, HeapEvent, LockEvent, RowEvent, TransactionEnd
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.recover.plan.recovery_log import OpenLog

WINDOW_BYTES: Final = 16 * 2**20  # a segment of the log, which the stores return as a whole
_SINGLE_WINDOWS: Final = 16
_SLICE_BYTES: Final = 2**20  # parsed in one call; it limits the size of a batch and the delay of other tasks
_COMMIT_DISORDER_US: Final = 1_000_000  # a commit gets its time stamp before its position, so the orders can differ


@dataclass
class LoggedTransaction:
    """What the log has of one committed transaction and its committed subtransactions.

    ``rows`` has the changed rows' addresses in the log's order, without their values.
    """

    commit: TransactionEnd
    rows: Iterable[RowEvent]
    locks: list[LockEvent]
    created: list[FileCreated]


def full_xid(xid: int, next_xid: int) -> int:
    """Extend a transaction id of 32 bits from the WAL to the id of 64 bits that users see.

    The result ends in ``xid`` and is nearest to ``next_xid``, the server's pg_snapshot_xmax.
    """
    nearest = next_xid + (xid - next_xid + 2**31) % 2**32 - 2**31
    return nearest if nearest >= 0 else xid


class _CompactRows:
    """A list of row events that takes only 32 bytes for each, for transactions with very many rows."""

    def __init__(self) -> None:
        self._numbers = array("Q")

    def append(self, row: RowEvent) -> None:
        """Store a row event as four numbers, without its WAL record."""
        self._numbers.extend((row.xid << 1 | row.moved, row.database << 32 | row.file, row.old, row.new))

    def __len__(self) -> int:
        """Return the number of row events, each of which is stored as four numbers."""
        return len(self._numbers) // 4

    def __iter__(self) -> Iterator[RowEvent]:
        """Unpack the row events in the order in which they were added. They have no row data."""
        numbers = iter(self._numbers)
        for xid, file, old, new in zip(numbers, numbers, numbers, numbers, strict=True):
            yield RowEvent(xid >> 1, file >> 32, file & 0xFFFFFFFF, old, new, bool(xid & 1), None)


class LogScanner:
    """Searches and reads one part of the log, in windows of 16 MiB.

    All methods raise Damaged, Unavailable and NotFound as `OpenLog.read` does. The log's extent includes pruned WAL, so
    ``start`` moves on when a segment is found missing.
    """

    def __init__(self, log: OpenLog, progress: Progress, gaps_end: int = 0) -> None:
        """Set the range to search, from the first page boundary in ``log`` to its end. No WAL is read yet.

        Before ``gaps_end``, the log has only the pieces that old copies need, which would mislead a search.
        """
        self._log = log
        self._progress = progress
        self.end = log.extent.end
        start = max(log.extent.start, gaps_end)
        self.start = Lsn(min(start + -start % PAGE_BYTES, self.end))
        self._windows: dict[int, PositionFinder] = {}
        self.bytes_read = 0

    async def position_at(self, moment: datetime) -> Lsn:
        """Find the position in the log that corresponds to ``moment``: the start of the first commit after it.

        Without such a commit, it is the end of the last complete record.
        """
        window = await self._window_before(moment)
        finder = wal_readers.PositionFinder(to_microseconds(moment))
        async with aclosing(self.feed(finder, window * WINDOW_BYTES, self.end, searching=True)) as slices:
            async for _ in slices:
                if finder.first_later_commit:
                    return Lsn(finder.first_later_commit)
        # A switch record ends with its segment, whose zeros may not be in the log yet.
        return Lsn(max(self.start, finder.end if finder.end <= self.end else finder.start))

    async def last_end(self, moment: datetime, position: Lsn) -> int:
        """Return the LSN at the end of the last commit or abort up to ``moment``, or 0 if the log has none.

        ``position`` is the result of `position_at` for that moment.
        """
        found, reader, window = 0, wal_readers.EventReader(), await self._window_before(moment)
        async with aclosing(self.feed(reader, window * WINDOW_BYTES, position)) as slices:
            async for _ in slices:
                ends = [each.end for each in reader.take() if isinstance(each, TransactionEnd) and each.at <= moment]
                found = max([found, *ends])
        return found

    async def begins_after(self, moment: datetime) -> datetime | None:
        """Return the time of the log's first commit or abort if the log begins after ``moment``, or else None."""
        first = await self._window_before(moment)
        window = await self._next_with_ends(max(first, self.start // WINDOW_BYTES), self.end // WINDOW_BYTES)
        time = to_datetime((await self._window(window)).first_time)
        return time if time > moment else None

    async def skip_pruned(self) -> None:
        """Move ``start`` past all pruned segments, by bisection. Call it after a NotFound."""
        await self._last_window(lambda _: False, self.end)

    async def events(self, start: Lsn, end: Lsn | None = None) -> AsyncGenerator[list[HeapEvent], None]:
        """Yield the events of the records from ``start`` up to ``end`` in ordered batches, and advance the progress."""
        reader = wal_readers.EventReader()
        async with aclosing(self.feed(reader, start, self.end if end is None else end)) as slices:
            async for size in slices:
                self._progress.advance(size)
                if batch := reader.take():
                    yield batch

    async def open_since(self, position: Lsn) -> Lsn:
        """Return an LSN from which reading finds all records of the transactions that are open at ``position``.

        Returns the log's start if no later position is known to be early enough.
        """
        mark = await self._last_mark(lambda each: each.oldest_running != 0 and each.position <= position, position)
        return (await self._before_xid(mark.oldest_running, mark.position) if mark else None) or self.start

    async def transaction(self, xid: int) -> LoggedTransaction | None:
        """Find the top-level transaction with this id of 32 bits in the log, and read its events.

        Returns None if the log has no commit of it. Raises Refused if the log does not reach back to its first record.
        """
        self._progress.step("find-transaction", "finding the transaction in the log")
        start = await self._before_xid(xid, self.end)
        if start is None:
            raise Refused(
                "the log does not reach back to the start of the transaction",
                hint="`threefold records changes` lists the transactions in the log, `threefold list` its range",
            )
        self._progress.step("read-transaction", "reading the transaction")
        found = await self._collect(xid, {xid}, start, self.end)
        if found is None or not found.commit.subtransactions:
            return found
        # Only the commit names the subtransactions. A second pass avoids keeping the rows of all transactions.
        commit = found.commit
        self._progress.step("read-subtransactions", "reading its subtransactions", total=commit.end - start)
        return await self._collect(xid, {xid, *commit.subtransactions}, start, commit.end)

    async def feed(
        self, decoder: HeapDecoder, start: int, end: int, *, searching: bool = False
    ) -> AsyncGenerator[int, None]:
        """Pass the records from ``start`` up to ``end`` to ``decoder``, and yield the size of each parsed slice.

        The decoder runs in a thread. ``searching`` says that the caller probably stops early, so the first windows are
        read without reading ahead.
        """
        start, end = max(start, self.start), min(end, self.end)
        if start >= end:
            return
        position = decoder.seek(int(start), self._log.extent.segment_size)
        chunks = self._read(position, end, _SINGLE_WINDOWS if searching else 0)
        try:
            async for chunk in chunks:
                self.bytes_read += len(chunk)
                position += len(chunk)
                for offset in range(0, len(chunk), _SLICE_BYTES):
                    piece = chunk[offset : offset + _SLICE_BYTES]
                    await asyncio.to_thread(decoder.feed, piece)
                    yield len(piece)
        except NotFound:
            self.start = Lsn(min((position // WINDOW_BYTES + 1) * WINDOW_BYTES, self.end))
            raise
        finally:
            await chunks.aclose()

    async def _read(self, start: int, end: int, single_windows: int) -> AsyncGenerator[bytes, None]:
        """Yield the WAL from ``start`` to ``end``, requesting the first ``single_windows`` windows one at a time."""
        borders = range(start - start % WINDOW_BYTES + WINDOW_BYTES, end, WINDOW_BYTES)[:single_windows]
        for first, stop in pairwise([start, *borders, end]):
            chunks = self._log.read(Lsn(first), Lsn(stop))
            try:
                async for _, _, chunk in chunks:
                    yield chunk
            finally:
                if isinstance(chunks, AsyncGenerator):
                    await chunks.aclose()

    async def _collect(self, xid: int, xids: set[int], start: int, end: int) -> LoggedTransaction | None:
        """Collect the rows, locks and new files of the transactions ``xids``, from ``start`` until ``xid`` ends.

        Returns None if ``xid`` was aborted, or has no commit before ``end``.
        """
        reader, rows = wal_readers.EventReader(xids), _CompactRows()
        locks: list[LockEvent] = []
        created: list[FileCreated] = []
        async with aclosing(self.feed(reader, start, end, searching=True)) as slices:
            async for size in slices:
                self._progress.advance(size)
                for event in reader.take():
                    if isinstance(event, RowEvent):
                        rows.append(event)
                    elif isinstance(event, LockEvent):
                        locks.append(event)
                    elif isinstance(event, FileCreated):
                        created.append(event)
                    else:
                        return LoggedTransaction(event, rows, locks, created) if event.committed else None
                if reader.oldest_running and precedes(xid, reader.oldest_running):
                    break
        return None

    async def _before_xid(self, xid: int, limit: int) -> Lsn | None:
        """Find a position up to ``limit`` before which transaction ``xid`` and later ones have no record.

        Returns None if the log does not reach back to such a position.
        """
        window = await self._last_window(lambda found: precedes(found.newest_xid, xid), limit)
        mark = await self._last_mark(
            lambda each: not precedes(xid, each.next_xid) and self.start <= each.position <= limit,
            await self._next_with_ends(window + 1, limit // WINDOW_BYTES) * WINDOW_BYTES,
        )
        return Lsn(mark.position) if mark else None

    async def _last_mark(self, accept: Callable[[XidMark], bool], position: int) -> XidMark | None:
        """Search backwards from the window of ``position`` for the last mark that ``accept`` approves, or return None.

        A mark (`XidMark`) tells which transaction ids were in use at a position.
        """
        for window in range(position // WINDOW_BYTES, self.start // WINDOW_BYTES - 1, -1):
            if marks := [mark for mark in (await self._window(window)).marks if accept(mark)]:
                return max(marks)
            if self._is_pruned(window):
                break
        return None

    async def _window_before(self, moment: datetime) -> int:
        """Return the number of a window from which reading on finds every commit after ``moment``."""
        time = to_microseconds(moment) - _COMMIT_DISORDER_US
        return await self._last_window(lambda found: found.first_time <= time, self.end)

    async def _last_window(self, is_early: Callable[[PositionFinder], bool], limit: int) -> int:
        """Search for the last window up to ``limit`` in which transactions end and for which ``is_early`` holds.

        Returns its number. A pruned window counts as early. If no window is early, the number before the log's first
        window is returned.
        """
        low, high, step = self.start // WINDOW_BYTES - 1, limit // WINDOW_BYTES + 1, 1
        while high - low > 1:
            middle = max(high - step, (low + high) // 2)
            window = await self._next_with_ends(middle, high)
            if window < high and (self._is_pruned(window) or is_early(await self._window(window))):
                low = window
            else:
                high = middle
            step *= 4
        return low

    async def _next_with_ends(self, first: int, stop: int) -> int:
        """Return the first window from ``first`` on that is pruned or in which a transaction ends, or else ``stop``."""
        for window in range(first, stop):
            if (await self._window(window)).first_time or self._is_pruned(window):
                return window
        return stop

    def _is_pruned(self, window: int) -> bool:
        """Tell whether the window with this number lies before the part of the log that is known to be kept."""
        return window < self.start // WINDOW_BYTES

    async def _window(self, number: int) -> PositionFinder:
        """Return what a search needs to know about one window of the log, which is read and parsed only once.

        A record that crosses the window's border is missed, so that a search ends at an earlier position.
        """
        if number not in self._windows:
            finder = wal_readers.PositionFinder()
            with suppress(NotFound):
                async for _ in self.feed(finder, number * WINDOW_BYTES, (number + 1) * WINDOW_BYTES):
                    pass
            self._windows[number] = finder
        return self._windows[number]
