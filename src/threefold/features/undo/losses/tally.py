"""Finds where the next part of the log leaves a part, and counts the transactions that end after that fork. No I/O.

A fork also says whether a person chose its position. The timelines give the latest possible position. A server that was
restored from an older copy can leave earlier, on the same timeline, which only a comparison of the WAL shows.

The rows of the transactions are counted by table. A commit counts if its transaction wrote a row, a sequence, a logical
message or a record of an extension. Rows of the planner's statistics are left out, because autovacuum commits them. A
transaction that may have begun before the WAL that was read always counts. So does a prepared one without an end: its
coordinator relies on it.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, replace
from typing import Final

from threefold.features.undo.log.file_names import FileNames, changed_rows
from threefold.features.undo.log.server_names import ServerNames
from threefold.features.undo.records_results import TableCounts
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.common_records import end_of_common_records
from threefold.postgres.wal.heap import XidMark, precedes, to_datetime
from threefold.postgres.wal.heap_counts import ChangeCounter
from threefold.postgres.wal.heap_events import FileCreated, LockEvent
from threefold.postgres.wal.splitter import int64, uint32
from threefold.postgres.wal.timeline import History, TimelineSwitch, chosen_ends, parse_history
from threefold.protect.reports.lost_commits import LossCount, LostTable

# The reasons that PostgreSQL writes into a history file when a recovery has reached its recovery_target. A server that
# is promoted before its target writes them too, with an empty name or a value of zero (a time around 2000-01-01).
_TARGET_REACHED: Final = re.compile(
    r"(?:before|after) (?!transaction 0\b|LSN 0/0+\b|2000-01-01 |1999-12-31 )"
    r'|at restore point "[^"]|reached consistency'
)

_RM_XACT: Final = 1
_PREPARE: Final = 0x10  # main data (xl_xact_prepare): 8 bytes, xid u32, database u32, time i64
_OTHER_DATA: Final = frozenset({15, 20, 21, *range(128, 256)})  # sequence, generic, logical message, custom
_STATISTICS: Final = frozenset({2619, 2840, 3429, 3430})  # pg_statistic, pg_statistic_ext_data, their TOAST tables
_MAX_TABLES: Final = 1000


@dataclass(frozen=True, slots=True)
class Fork:
    """The position ``at`` from which on the next primary lacks the records of a part of the log.

    Unless ``exact``, it may lack earlier ones too. ``deliberate`` says that a person chose the position, as the target
    of a recovery.
    """

    at: Lsn
    exact: bool = True
    deliberate: bool = False


def fork_of_timelines(old: History, end: Lsn, timeline: int, history_file: bytes | None) -> Fork:
    """Find from the timeline histories where a new primary on ``timeline`` leaves a part of the log.

    The part has the history ``old`` and ends at ``end``. ``history_file`` is that of the new primary. If the histories
    do not part before ``end``, the fork is at ``end`` and is not exact.
    """
    new = parse_history(timeline, history_file)
    shared = 0
    while shared < min(len(old.switches), len(new.switches)) and _step(old, shared) == _step(new, shared):
        shared += 1
    at = min([end, *(each.at for each in (*old.switches[shared:], *new.switches[shared:]))])
    chosen = chosen_ends(history_file or b"")
    return Fork(at, at < end, any(_is_chosen(each, chosen) for each in new.switches[shared:]))


def fork_of_wal(old: bytes, new: bytes, start: Lsn, segment_size: int) -> Fork:
    """Find where two different copies of the WAL part: at the end of the last record that they have in common.

    Both begin at ``start``, which is the start of a page. Without a common record, the fork is there and is not exact.
    """
    end = end_of_common_records(old, new, start, segment_size)
    return Fork(start, exact=False) if end is None else Fork(end)


def _step(history: History, index: int) -> tuple[int, Lsn, int]:
    """Return one timeline switch of a history for comparison: the old timeline, the position, the new timeline."""
    timelines = [*(each.timeline for each in history.switches), history.timeline]
    return timelines[index], history.switches[index].at, timelines[index + 1]


def _is_chosen(switch: TimelineSwitch, chosen: set[int]) -> bool:
    """Tell whether a timeline ended at a position that a person chose, as the target of a recovery.

    ``chosen`` has the timelines that the history file marks so. PostgreSQL's own reason for the switch counts too.
    """
    return switch.timeline in chosen or _TARGET_REACHED.match(switch.reason) is not None


class LossTally(ChangeCounter):
    """A WAL decoder that counts the transactions that commit after a fork, and their rows by table.

    It reads the WAL from ``start`` on, which is before the fork, because a lost transaction may have begun there.
    """

    def __init__(self, names: ServerNames, start: int, fork: Fork) -> None:
        """Prepare to count the commits after ``fork``. ``names`` tells which table each relation file belongs to."""
        super().__init__(fork.at)
        names.prepare(self)
        self._names, self._start, self._fork = names, start, fork
        self._complete_from: int | None = None  # this xid and later ones have all their records after ``start``
        self._writers: set[int] = set()
        self._prepared: dict[int, int] = {}  # xid -> time
        self._times: tuple[int, ...] = ()  # the first and the last
        self._transactions = self._with_table = 0
        self._all_tables = True
        self._tables: dict[tuple[str, str], LostTable] = {}
        self._rows: Counter[tuple[str, str]] = Counter()

    def feed(self, chunk: bytes) -> None:
        """Parse the next piece of WAL, and add the rows of the transactions that commit in it to the totals."""
        super().feed(chunk)
        self._add_tables()

    def result(self) -> LossCount:
        """Return the count of the loss, in which prepared transactions without an end count as committed.

        Call it once, at the end of the part.
        """
        prepared = len(self._prepared)
        self.subtransactions, self.dropped_files, self.dropped_relations = (), (), ()
        for xid, microseconds in list(self._prepared.items()):
            self._writers.add(xid)
            self.on_end(xid, True, microseconds)
            self._all_tables = False  # the rows of its subtransactions are not counted
        self._add_tables()
        first, last = (to_datetime(each).isoformat() for each in self._times) if self._times else ("", "")
        return LossCount(
            fork=str(self._fork.at),
            transactions=self._transactions,
            exact=self._fork.exact and self._start <= self._fork.at,
            prepared=prepared,
            without_table=self._transactions - self._with_table if self._all_tables else 0,
            first=first,
            last=last,
            tables=tuple(self._tables[key] for key, _ in self._rows.most_common(_MAX_TABLES)),
            all_tables=self._all_tables and len(self._tables) <= _MAX_TABLES,
        )

    def record(self, data: bytes, at: int, length: int) -> None:
        """Decode one WAL record, and also note writes of data other than rows, and transactions that are prepared."""
        manager = data[at + 17]
        if manager in _OTHER_DATA:
            self._writers.add(uint32(data, at + 4))
        elif manager == _RM_XACT and data[at + 16] & 0x70 == _PREPARE and self.start >= self._fork.at:
            main = self.parse_blocks(data, at, length, 24)
            self._prepared[uint32(data, main + 8)] = int64(data, main + 16)
        super().record(data, at, length)

    def on_rows(self, xid: int, operation: int, data: bytes, at: int, length: int) -> None:
        """Count a record's rows, and note that its transaction has written data, unless they are planner statistics."""
        super().on_rows(xid, operation, data, at, length)
        if self.file not in _STATISTICS:
            self._writers.add(xid)

    def on_relation(self, event: LockEvent | FileCreated) -> None:
        """Note a lock or a new file.

        For a file created after the fork, discard the new primary's name for its number.
        """
        super().on_relation(event)
        if isinstance(event, FileCreated) and self.start >= self._fork.at:
            self._names_of(event.database).forget(event.file)  # the new primary may have used the number again

    def on_mark(self, mark: XidMark) -> None:
        """Learn from a mark of running transactions from which id on transactions were read completely."""
        super().on_mark(mark)
        known = self._complete_from
        if mark.position >= self._start and (known is None or precedes(mark.next_xid, known)):
            self._complete_from = mark.next_xid

    def on_end(self, xid: int, committed: bool, microseconds: int) -> None:
        """Count a commit after the fork as lost if its transaction wrote data, or may not have been read completely."""
        super().on_end(xid, committed, microseconds)
        xids = {xid, *self.subtransactions}
        wrote = not xids.isdisjoint(self._writers)
        self._writers -= xids
        self._prepared.pop(xid, None)
        complete = self._complete_from is not None and not precedes(xid, self._complete_from)
        if committed and self.start >= self._fork.at and (wrote or not complete):
            self._transactions += 1
            self._all_tables &= complete
            times = (*self._times, microseconds)
            self._times = min(times), max(times)

    def _names_of(self, database: int) -> FileNames:
        """Return the table names of the database with this OID. An unknown database is named by its OID."""
        return self._names.databases.setdefault(database, FileNames(f"with OID {database}"))

    def _add_tables(self) -> None:
        """Take the transactions that have committed since the last call, and add their rows to the totals by table."""
        batch = self.take()
        for database in {each.database for each in batch.undecided} | {each for each, _, _ in batch.pg_class}:
            self._names_of(database)
        self._names.learn(batch, self.magic)
        for transaction in batch.undecided:
            tables = self._names.counts(transaction, self).tables
            self._with_table += bool(tables)
            for counts in tables:
                self._add_table(self._names_of(transaction.database).database, counts)

    def _add_table(self, database: str, counts: TableCounts) -> None:
        """Add one lost transaction's counts for a table to that table's totals."""
        key = database, counts.table
        before = self._tables.get(key) or LostTable(*key)
        self._rows[key] += changed_rows(counts)
        self._tables[key] = replace(
            before,
            inserted=before.inserted + counts.inserted,
            updated=before.updated + counts.updated,
            deleted=before.deleted + counts.deleted,
            replaced=before.replaced or counts.replaced,
        )
