"""The rules for deleted rows that need hours or days, on made-up counts. test_stored_evidence.py has real WAL."""

from __future__ import annotations

import pytest

from threefold.features.undo.log.alert_rules import AlertRules
from threefold.features.undo.log.row_harm import HarmTally
from threefold.features.undo.log.stored_names import StoredNames
from threefold.postgres.wal.heap import to_microseconds
from threefold.postgres.wal.heap_counts import ChangeCounter, CountedTransaction
from threefold.postgres.wal.pg_class import ClassRow
from threefold.recover.attack.log_evidence import Harm

SECOND, HOUR = 10**6, 3600 * 10**6
ONE, OTHER = 20000, 20001


async def _destroyed_at(*steps: tuple[int, int, int]) -> list[int]:
    """Each step has a time, a table, and the rows that it gains. Both tables are empty in the snapshot."""
    names, counter, transactions = StoredNames(None), ChangeCounter(0), []
    names.of(1).add_logged(ClassRow(oid, f"t{oid}", 2200, oid, True, 0) for oid in (ONE, OTHER))
    for xid, (at, table, rows) in enumerate(steps):
        transactions.append(transaction := CountedTransaction(xid))
        transaction.microseconds = at
        counts = transaction.counts_of(counter.file_of(1, table))
        counts.inserted, counts.deleted = max(rows, 0), max(-rows, 0)
    tally = HarmTally(names, counter, rules=AlertRules(1000, 50, 5, ()), own=(), snapshots=[], since=0)
    await tally.add(transactions)
    _, changes = await tally.finish()
    return [to_microseconds(each.at) for each in changes if each.harm is Harm.DESTROYED]


def _daily(*steps: tuple[int, int]) -> list[tuple[int, int, int]]:
    return [((24 * day + hour) * HOUR, ONE, rows) for day in range(3) for hour, rows in steps]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        pytest.param([(0, ONE, 200), (2 * HOUR, ONE, -200)], [2 * HOUR], id="an import, hours later"),
        pytest.param([*((hour * HOUR, ONE, 20) for hour in range(10)), (20 * HOUR, ONE, -200)], [], id="events"),
        pytest.param(_daily((1, 200), (5, -200)), [], id="a daily batch"),
        pytest.param([(0, ONE, 20), (5 * HOUR, ONE, -20)], [], id="a small table alone"),
        pytest.param(
            [(0, ONE, 5), (0, OTHER, 200), (5 * HOUR, ONE, -5), (5 * HOUR + 1, OTHER, -200)],
            [5 * HOUR, 5 * HOUR + 1],
            id="a small table first",
        ),
        pytest.param(
            [(0, ONE, 200), (5 * HOUR - 90 * SECOND, ONE, -1), *((5 * HOUR + n * SECOND, ONE, -1) for n in range(150))],
            [5 * HOUR],
            id="row by row, after a deletion by the application",
        ),
    ],
)
async def test_deletions_destroy_only_rows_that_were_meant_to_stay(steps, expected) -> None:
    assert await _destroyed_at(*steps) == expected
