"""Which part of the log a recovery reads."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.lsn import Lsn
from threefold.recover.plan.log_histories import part_for
from threefold.recover.plan.targets import Immediate, Latest, Position, RestorePoint, Time
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.vault.manifest import Summary

NOON = datetime(2026, 11, 22, 12, tzinfo=UTC)


def snapshot_of(name, part, stop, hours):
    at = NOON + timedelta(hours=hours)
    return Summary(name, "", 7, 18, 2**24, 1, Lsn(stop - 8), Lsn(stop), at, at, 0, 0, part=part)


def part(number, start, end):
    span = Span(number + 1, 5, line_of(number, 1), Lsn(start), Lsn(end))
    return EarlierPart((span,), number + 2, "2026-11-22T13:00:00+00:00", "the replication slot was lost")


# Part 0 has the LSNs 100 to 500. Part 1 comes from a restored primary and has 300 to 900.
EXTENT = SimpleNamespace(part=1, earlier=(part(0, 100, 500),), start=Lsn(300), end=Lsn(900))
OLD, NEW = snapshot_of("old", 0, 200, 0), snapshot_of("new", 1, 600, 2)


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (Latest(), 1),
        (Immediate(), 1),
        (RestorePoint("before"), 1),
        (Time(NOON + timedelta(hours=3)), 1),
        (Time(NOON + timedelta(hours=1)), 0),
        (Time(NOON - timedelta(hours=1)), 1),  # before all snapshots: the plan reports the error
        (Position(Lsn(700)), 1),
        (Position(Lsn(500)), 0),  # part 1 has this LSN too, but no snapshot before it
        (Position(Lsn(501)), 1),
    ],
    ids=str,
)
def test_the_newest_part_that_reaches_the_target_is_read(target, expected):
    assert part_for([OLD, NEW], EXTENT, target) == expected


def test_a_given_snapshot_determines_the_part():
    assert part_for([OLD, NEW], EXTENT, Position(Lsn(700)), snapshot="old") == 0
    assert part_for([OLD, NEW], EXTENT, Latest(), snapshot="new") == 1


def test_the_latest_state_is_never_taken_from_an_older_part():
    with pytest.raises(NotFound, match="since 2026-11-22T13:00:00") as caught:
        part_for([OLD], EXTENT, Latest())
    assert caught.value.hint.startswith("threefold recover --to 0/1F4 --snapshot old ")
    assert part_for([], EXTENT, Latest()) == 1


def test_a_log_of_one_part_needs_no_choice():
    single_part = SimpleNamespace(part=0, earlier=(), start=Lsn(0), end=Lsn(900))
    assert part_for([replace(OLD, part=0)], single_part, Latest()) == 0


def test_a_time_between_a_new_part_and_its_first_snapshot_is_not_served_by_the_earlier_part():
    with pytest.raises(BadInput, match="had no snapshot yet"):
        part_for([OLD, NEW], EXTENT, Time(NOON + timedelta(minutes=90)))
