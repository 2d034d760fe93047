"""Finds how far PostgreSQL may replay while the rest of the log is still being fetched.

The exact end of a replay is known only when all of its log is in ``pg_wal`` (stop_point.py). The horizon is a segment
boundary that is certain to be before that end. Everything that the search for the end reads or changes is after it:

- A complete record begins after the horizon. PostgreSQL reads the last record of a replay a second time.
- For a target time, two commits follow the horizon. The second is not later than the target, and so far from the first
  that commits in another order cannot move the end before the first.
- The horizon never passes a record that a recovery may have to skip or to prepare for, such as DROP DATABASE.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.tablespace_records import CREATE_TABLESPACE
from threefold.recover.plan.replay_plan import Plan
from threefold.recover.plan.targets import Time
from threefold.recover.wal.restored_wal import ORDERED_BYTES, Horizon, RestoredWal
from threefold.recover.wal.uncommitted import statement
from threefold.recover.wal.wal_scan import PARAMETER_CHANGE

_PREPARED_FOR: Final = {CREATE_TABLESPACE: "CREATE TABLESPACE", PARAMETER_CHANGE: "a restart with other settings"}


def obstacle(found: WholeRecord) -> str:
    """Name the statement of a record that the horizon must not pass. Returns "" for other records."""
    return statement(found) or _PREPARED_FOR.get(found.type, "")


class HorizonSearch:
    """Moves the horizon forward as the segments arrive in ``pg_wal``.

    ``obstacle`` is the first record that the horizon must not pass. ``searched`` is the end of the WAL that was
    examined.
    """

    def __init__(self, pg_wal: Path, plan: Plan) -> None:
        """Put the horizon at the start of the plan's snapshot, with no WAL examined yet."""
        self.horizon = Horizon(plan.start, plan.snapshot.start)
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
