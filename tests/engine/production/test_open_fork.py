"""When the note of a copy needs a person."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

from threefold.engine.production.open_fork import LAPSES_AFTER, OpenFork
from threefold.engine.production.succession import Cause, Succession

NOW = datetime(2026, 11, 22, tzinfo=UTC)
FORK = OpenFork(part=1, lsn=500, parted_at=NOW, host="office", streamed=400, seen_at=NOW)


def test_a_fork_is_open_until_a_person_decides_or_the_copy_is_long_gone() -> None:
    assert FORK.is_open((), NOW + LAPSES_AFTER / 2)
    assert not FORK.is_open((), NOW + LAPSES_AFTER)
    assert not replace(FORK, decided=True).is_open((), NOW)


def test_only_a_replacement_after_the_fork_decides_it() -> None:
    assert not FORK.is_open((Succession(1, Cause.TAKE_OVER, part=1, end=500),), NOW)
    assert FORK.is_open((Succession(1, Cause.RECOVERY, part=0, end=900),), NOW)
    assert FORK.is_open((Succession(1, Cause.DIVERGENCE, part=1, end=900),), NOW)
