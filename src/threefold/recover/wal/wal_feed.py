"""Keeps the fetch of a long log a little ahead of its replay, and deletes the segments that were replayed.

The fetch reports what it has placed in ``pg_wal``, and waits while it is more than a window ahead. PostgreSQL asks for
each segment before it reads it (replay/overlap.py), and waits until that segment is before the *horizon*.

The exact end of a replay is known only when all of its log is in ``pg_wal`` (stop_point.py). The horizon is a segment
boundary that is certain to be before that end. Everything that the search for the end reads or changes is after it:

- A complete record begins after the horizon. PostgreSQL reads the last record of a replay a second time.
- For a target time, two commits follow the horizon. The second is not later than the target, and so far from the first
  that commits in another order cannot move the end before the first.
- The horizon never passes a record that a recovery may have to skip or to prepare for, such as DROP DATABASE.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import ServerAccount
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.tablespace_records import CREATE_TABLESPACE
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Time
from threefold.recover.wal.pg_wal import delete_before
from threefold.recover.wal.restored_wal import ORDERED_BYTES, ReplayHorizon, RestoredWal
from threefold.recover.wal.uncommitted import statement
from threefold.recover.wal.wal_scan import PARAMETER_CHANGE

_PREPARED_FOR: Final = {CREATE_TABLESPACE: "CREATE TABLESPACE", PARAMETER_CHANGE: "a restart with other settings"}

_WINDOW_SEGMENTS: Final = 16
_MAX_WINDOW_BYTES: Final = 256 * 2**20
_STEPS_IN_A_WINDOW: Final = 8


def obstacle(found: WholeRecord) -> str:
    """Name the statement of a record that the horizon must not pass. Returns "" for other records."""
    return statement(found) or _PREPARED_FOR.get(found.type, "")


class HorizonSearch:
    """Moves the horizon forward as the segments arrive in ``pg_wal``.

    ``obstacle`` is the first record that the horizon must not pass. ``searched`` is the end of the WAL that was
    examined.
    """

    def __init__(self, pg_wal: Path, plan: ReplayPlan) -> None:
        """Put the horizon at the start of the plan's snapshot, with no WAL examined yet."""
        self.horizon = ReplayHorizon(plan.start, plan.snapshot.start)
        self.obstacle: WholeRecord | None = None
        self.searched = plan.start
        self._pg_wal = pg_wal
        self._plan = plan

    def advance(self, placed: Lsn, found: Sequence[WholeRecord]) -> None:
        """Move the horizon as far as the newly written WAL proves to be before the end of the replay.

        ``placed`` is the end of the whole segments in ``pg_wal``. ``found`` has the records that `WalScan` has kept so
        far.
        """
        size = self._plan.snapshot.segment_size
        start = self._plan.snapshot.start
        self.obstacle = next((each for each in found if each.record.start >= start and obstacle(each)), None)
        end = min(placed, self.obstacle.record.start) if self.obstacle else placed
        wal = RestoredWal(self._pg_wal, self._plan, end, self.horizon)
        certain = self._before_the_end(wal, end)
        self.searched = placed
        if certain is None:
            return
        until = Lsn(certain - certain % size)  # PostgreSQL asks for whole segments
        if until > self.horizon.until:
            self.horizon = wal.horizon_at(until)

    def _before_the_end(self, wal: RestoredWal, end: Lsn) -> Lsn | None:
        """Find a record shortly before ``end`` that the replay is certain to apply, and return its start.

        Returns None if no such record is found.
        """
        target = self._plan.target
        size = self._plan.snapshot.segment_size
        if not isinstance(target, Time):
            return wal.first_record(Lsn((end - 1) // size * size))
        second = wal.last_commit_from(self.searched, end)
        if second is None or second.at > target.at:
            return None
        first = wal.last_commit_from(self.horizon.until, second.start - 2 * ORDERED_BYTES)
        return first.start if first else None


def window_bytes(segment_size: int) -> int:
    """Return how many bytes of WAL the fetch may be ahead of the replay.

    A shorter log is fetched completely before the replay begins.
    """
    return max(min(_WINDOW_SEGMENTS * segment_size, _MAX_WINDOW_BYTES), segment_size)


def room_needed(plan: ReplayPlan) -> int:
    """Return the disk space, in bytes, for the WAL of a replay that deletes the segments behind it.

    This includes the WAL that was written during the snapshot, which stays until the replay has passed all of it.
    """
    size = plan.snapshot.segment_size
    return min(plan.min_wal_room, plan.snapshot.stop - plan.start + window_bytes(size) * 3 // 2 + 4 * size)


class WalFeed:
    """Coordinates the fetch of a long log with its replay, so that each waits for the other.

    The fetch calls `placed` and `complete`; `wanted` and `delete_replayed` are called for PostgreSQL's requests.
    ``owner`` is the user of the server that reads the segments. ``on_obstacle`` gets the statement and the position
    from which on the log has to be fetched completely. Segments are deleted only after the caller has set ``deletes``.
    """

    def __init__(
        self, pg_wal: Path, plan: ReplayPlan, owner: ServerAccount, on_obstacle: Callable[[str, Lsn], None]
    ) -> None:
        """Start at the beginning of the plan's WAL, with no segment placed, requested or deleted yet."""
        self.owner = owner
        self.deletes = False
        self.is_full = asyncio.Event()  # the fetch has waited for the replay, which may therefore begin
        self._pg_wal = pg_wal
        self._plan = plan
        self._on_obstacle = on_obstacle
        self._size = plan.snapshot.segment_size
        self._search = HorizonSearch(pg_wal, plan)
        self._horizons: deque[Lsn] = deque()  # the horizons that the replay has not passed yet
        self._released = self._asked = self._deleted = plan.start
        self._is_complete = False
        self._changed = asyncio.Condition()

    @property
    def horizon(self) -> ReplayHorizon:
        """Return the point up to which PostgreSQL may replay while the fetch goes on."""
        return self._search.horizon

    @property
    def is_long(self) -> bool:
        """Tell whether the planned log exceeds the window, so that the replay will probably begin during the fetch."""
        return self._plan.end - self._plan.start > window_bytes(self._size)

    async def placed(self, end: Lsn, found: Sequence[WholeRecord]) -> None:
        """Release more WAL to the replay after the fetch has written up to ``end``, and wait if it is too far ahead.

        ``found`` has the records that `WalScan` has kept so far. After an obstacle, nothing more is released, and the
        fetch no longer waits.
        """
        window = window_bytes(self._size)
        whole = Lsn(end - end % self._size)
        is_worth_a_search = whole - self._search.searched >= window // _STEPS_IN_A_WINDOW
        if self._search.obstacle or not is_worth_a_search:
            return
        await asyncio.to_thread(self._search.advance, whole, found)
        if stopped_by := self._search.obstacle:
            self._on_obstacle(obstacle(stopped_by), stopped_by.record.start)
        async with self._changed:
            self._released = self.horizon.until
            self._horizons.append(self._released)
            self._changed.notify_all()
            while self._released - self._asked > window:
                self.is_full.set()
                await self._changed.wait()

    async def complete(self) -> None:
        """Let the replay read all of the WAL. Call this when the WAL in ``pg_wal`` ends at the target."""
        async with self._changed:
            self._is_complete = True
            self._changed.notify_all()

    async def wanted(self, segment: Lsn) -> None:
        """Wait until PostgreSQL may look for the segment that begins at ``segment``.

        If the file is missing after that, PostgreSQL ends its replay. Raises Damaged for a segment that was already
        deleted.
        """
        if segment < self._deleted:
            raise Damaged(f"PostgreSQL asks again for the WAL at {segment}, which was deleted", hint="report this")
        async with self._changed:
            self._asked = segment
            self._changed.notify_all()
            await self._changed.wait_for(lambda: self._is_complete or segment < self._released)

    async def delete_replayed(self) -> None:
        """Delete the replayed segments that PostgreSQL cannot need again.

        PostgreSQL first reads the snapshot's checkpoint, and goes back from there. After the snapshot's end, it goes
        back only to the start of a record. A record that begins before a horizon ends in the segment after it.
        """
        before = self._deleted
        if not self.deletes or self._asked <= self._plan.snapshot.stop + self._size:
            return
        while self._horizons and self._horizons[0] + self._size < self._asked:
            self._deleted = self._horizons.popleft()
        if self._deleted > before:
            await asyncio.to_thread(delete_before, self._pg_wal, self._deleted, self._size)
