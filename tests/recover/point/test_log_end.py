"""Whether the log reaches a time, according to its last commit, its snapshots and the leader's last report."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.postgres.wal_pages import BASE, MB, Log
from tests.support.storage.replay_inputs import MB16, T0, Extent, snapshot_at
from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.recover.plan.replay_plan import ReplayPlan, checked_end, choose
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.point.protected_server import LeaderReport
from threefold.recover.point.target_in_log import _newest_commit, complete_until
from threefold.recover.wal.wal_files import TargetWatch

HOUR = timedelta(hours=1)
END = Lsn(100 * MB16)
SECOND = timedelta(seconds=1)


COMMIT, TRANSACTIONS = 0x00, 1


class ReadableLog(Log):
    """A log in memory with the interface that a recovery reads."""

    def commit(self, minutes: int) -> None:
        micros = (T0 + timedelta(minutes=minutes) - datetime(2000, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)
        self.record(b"\xff\x08" + micros.to_bytes(8, "little"), info=COMMIT, manager=TRANSACTIONS)

    async def read(self, start: Lsn, end: Lsn) -> AsyncIterator[tuple[int, Lsn, bytes]]:
        yield 1, start, bytes(self.data[start - BASE : end - BASE])


async def test_the_last_commit_is_found_between_segment_switches_and_large_records() -> None:
    log = ReadableLog()
    for minutes in range(1, 601):  # the log has several pages, and some records continue on the next one
        log.commit(minutes)
        if minutes % 100 == 0:
            log.switch()
        if minutes % 250 == 0:
            log.record(bytes(3 * MB))
        if minutes % 7 == 0 or minutes % 50 < 2:
            plan = ReplayPlan(replace(snapshot_at(1), segment_size=MB), Latest(), 1, Lsn(BASE), Lsn(log.at))
            assert await _newest_commit(plan, log) == T0 + timedelta(minutes=minutes)


@pytest.mark.parametrize("piece", [24, 5000])
def test_a_later_commit_is_noticed_in_the_piece_that_completes_it(piece: int) -> None:
    log = ReadableLog()
    log.commit(1)
    log.record(bytes(20 * piece))
    log.commit(2)
    end = log.at - BASE
    log.record(bytes(20 * piece))
    watch = TargetWatch(replace(snapshot_at(1), segment_size=MB, stop=Lsn(BASE)), T0 + timedelta(minutes=1))
    starts = range(0, log.at - BASE, piece)
    passed = next(at for at in starts if watch.has_passed(Lsn(BASE + at), bytes(log.data[at : at + piece])))
    assert passed < end <= passed + piece


def test_the_log_of_an_idle_database_is_complete_until_now() -> None:
    newest, now = T0 + 11 * HOUR, T0 + 20 * HOUR
    snapshots = [snapshot_at(10)]
    running = LeaderReport((1, 1), now - 2 * SECOND, streaming=True)
    stopped = replace(running, at=T0 + 15 * HOUR)
    assert complete_until(newest, END, snapshots, running, now) == now + SECOND
    assert complete_until(newest, END, snapshots, replace(running, confirms_early=True), now) == running.at + SECOND
    assert complete_until(newest, END, snapshots, stopped, now) == stopped.at + SECOND
    assert complete_until(newest, END, snapshots, replace(running, streaming=False), now) == newest + SECOND
    assert complete_until(None, END, snapshots, None, now) == snapshots[0].stopped + SECOND
    assert complete_until(newest, END, [snapshot_at(10), snapshot_at(12)], None, now) == T0 + 12 * HOUR + SECOND
    assert complete_until(newest, Lsn(11 * MB16), [snapshot_at(10), snapshot_at(12)], None, now) == newest + SECOND


def test_the_last_beacon_proves_an_idle_time_only_for_a_log_that_reaches_its_position() -> None:
    newest, idle, now = T0 + 11 * HOUR, T0 + 15 * HOUR, T0 + 20 * HOUR
    lost = LeaderReport((1, 1), now, streaming=False, confirmed=END, wal_end=(idle, END))
    assert complete_until(newest, END, [], lost, now) == idle + SECOND
    behind = Lsn(END - 8)  # a single store that missed the last entries
    assert complete_until(newest, behind, [], lost, now) == newest + SECOND
    assert complete_until(newest, behind, [], replace(lost, streaming=True), now) == newest + SECOND


def test_a_time_after_the_last_commit_is_accepted_while_the_log_is_complete() -> None:
    plan = choose([snapshot_at(10)], Extent(), Time(T0 + 12 * HOUR))
    assert checked_end(plan, T0 + 13 * HOUR, T0 + 13 * HOUR) == plan
    assert checked_end(plan, T0 + 12 * HOUR, T0 + 12 * HOUR).idle
    assert checked_end(plan, None, T0 + 14 * HOUR).idle
    with pytest.raises(
        BadInput, match="does not reach 2026-11-22T22:00:00Z: its last save was at 2026-11-22T21"
    ) as raised:
        checked_end(plan, T0 + 11 * HOUR, T0 + 11 * HOUR)
    assert "--to latest" in raised.value.hint
