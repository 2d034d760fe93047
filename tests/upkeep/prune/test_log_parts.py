"""Which segments prune deletes from a log with several parts."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.quorum.object_keys import segment_key
from threefold.storage.vault.copy_records import CopyRecords, Pin
from threefold.storage.vault.manifest import Summary, snapshot_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.reachability import PruneSurvey, decide_prune, deletable_now
from threefold.upkeep.prune.surveyor import _unusable

SIZE = 2**24
T0 = datetime(2026, 11, 22, 12, tzinfo=UTC)
WEEK = RetentionPolicy(timedelta(days=7), 0, 0, 0)


def summary_of(name, part, segment, days):
    at, start = T0 + timedelta(days=days), Lsn(segment * SIZE)
    return Summary(name, "", 7, 18, SIZE, 1, start, Lsn(start + 8), at, at, 0, 0, part=part)


def survey(*snapshots, newest):
    """Each part has segments 0 to 9 of timeline 1, because a restored server writes the same LSNs again."""
    wal = {segment_key(line_of(part, 1), number): {"S1": 1} for part in range(newest + 1) for number in range(10)}
    listed = {"packs": {}, "wal": wal, "snapshots": {snapshot_key(each.id): {"S1": 1} for each in snapshots}}
    packs = {each.id: frozenset() for each in snapshots}
    return PruneSurvey({each.id: each for each in snapshots}, packs, [], {}, listed, Lsn(9 * SIZE), SIZE, newest)


def segments(keys, part):
    return {int(key[-10:], 16) for key in keys if key.startswith(f"wal/{line_of(part, 1):08x}/")}


def test_each_part_keeps_the_log_of_its_own_snapshots():
    found = survey(summary_of("a", 0, 6, 0), summary_of("b", 1, 2, 1), summary_of("c", 1, 4, 2), newest=1)
    deletable = decide_prune(found, WEEK, T0 + timedelta(days=3), fork_bytes=0).keys
    assert segments(deletable, 0) == set(range(6))
    assert segments(deletable, 1) == {0, 1}


def test_a_part_is_deleted_with_its_last_snapshot():
    found = survey(summary_of("a", 0, 6, 0), summary_of("b", 1, 2, 20), summary_of("c", 1, 4, 40), newest=1)
    deletable = decide_prune(found, WEEK, T0 + timedelta(days=40), fork_bytes=0).keys
    assert segments(deletable, 0) == set(range(10))
    assert segments(deletable, 1) == {0, 1}


def test_a_part_with_an_undecided_loss_is_kept():
    found = survey(summary_of("a", 0, 6, 0), summary_of("b", 1, 2, 20), summary_of("c", 1, 4, 40), newest=1)
    for unusable in ({}, {"a": "its part of the log is unreadable"}):
        held = replace(found, with_loss={0}, unusable=unusable)
        deletable = decide_prune(held, WEEK, T0 + timedelta(days=40), fork_bytes=0).keys
        assert snapshot_key("a") not in deletable
        assert segments(deletable, 0) == set(range(6))


def test_a_history_whose_last_part_has_no_snapshot_keeps_its_last_recoverable_state():
    old = summary_of("a", 0, 6, 0), summary_of("b", 1, 7, 1)
    found = survey(*old, summary_of("c", 3, 2, 20), summary_of("d", 3, 4, 40), newest=3)
    assert set(decide_prune(replace(found, with_loss={2}), WEEK, T0 + timedelta(days=40)).kept) == {"b", "c", "d"}


def test_a_snapshot_that_needs_wal_of_an_earlier_part_is_unusable():
    part = SimpleNamespace(timeline=1, history_files={}, system_identifier=7, start=Lsn(4 * SIZE), end=Lsn(9 * SIZE))
    assert _unusable(summary_of("a", 1, 4, 0), {1: part}) == ""
    assert "from before" in _unusable(summary_of("b", 1, 3, 0), {1: part})


def test_the_newest_part_is_kept_completely_until_it_has_a_snapshot():
    found = survey(summary_of("a", 0, 6, 0), summary_of("b", 0, 7, 1), newest=1)
    deletable = decide_prune(found, WEEK, T0 + timedelta(days=40), fork_bytes=0).keys
    assert segments(deletable, 0) == set(range(6))
    assert segments(deletable, 1) == set()


def test_a_locked_snapshot_keeps_only_the_log_of_its_part():
    found = survey(summary_of("a", 0, 6, 0), summary_of("b", 1, 2, 20), newest=1)
    due = found.listed["wal"].keys() | {snapshot_key("a"), snapshot_key("b")}
    free = deletable_now(found, due, {snapshot_key("a")})
    assert segments(free, 0) == set(range(6))
    assert segments(free, 1) == set(range(10))


def test_a_part_with_only_a_pin_keeps_its_own_log_and_its_end_unless_a_loss_is_undecided():
    found = survey(summary_of("a", 0, 2, 0), summary_of("b", 1, 2, 20), summary_of("c", 1, 4, 40), newest=1)
    found = replace(found, records=CopyRecords((Pin("1", "old", "a"),)), tails={0: Lsn(8 * SIZE)})
    now = T0 + timedelta(days=40)
    assert segments(decide_prune(found, WEEK, now).keys, 0) == {0, 1, 3, 4, 5, 6, 7}
    for more in ({"with_loss": {0}}, {"allows_gaps": False}, {"open_fork": (0, 5 * SIZE)}):
        assert segments(decide_prune(replace(found, **more), WEEK, now).keys, 0) == {0, 1}
    unreadable = decide_prune(replace(found, unusable={"a": "its part is unreadable"}, tails={}), WEEK, now)
    assert (unreadable.kept["a"], segments(unreadable.keys, 0)) == ("pinned as old", set())


def test_a_yearly_copy_keeps_no_log_and_has_an_undamaged_substitute():
    damaged = replace(summary_of("b", 0, 2, 1), damaged_pages=("a page",))
    found = survey(summary_of("a", 0, 0, 0), damaged, summary_of("c", 0, 6, 90), summary_of("d", 0, 8, 180), newest=0)
    decision = decide_prune(found, replace(WEEK, yearly=2), T0 + timedelta(days=180))
    assert (decision.singles, segments(decision.keys, 0)) == ({"a", "b"}, {1, 3, 4, 5})
