"""Simulates new parts of the log, also with deliberate faults that lose parts."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

import pytest

from tests.support.sampling import sampled
from tests.system.simulation.focused_worlds import plan_with
from tests.system.simulation.log_parts import PartLeader, PartsRun
from tests.system.simulation.protocol_faults.patching import patched
from threefold.kernel.errors import ThreefoldError
from threefold.storage.quorum import object_keys, start
from threefold.storage.quorum.log_parts import timeline_of

CHUNK, SEEDS = 30, 240
PLAN = plan_with(
    seconds=25.0,
    site_loss_every=20.0,
    crash_every=4.0,
    contend_every=5.0,
    damage_every=0.0,
    wipe_every=0.0,
    skip_read=0.5,
)


def check_seed(seed: int, fault: Callable[[], AbstractContextManager[Any]] = nullcontext) -> tuple[int, str]:
    """Runs a seed. Returns how many parts began, and the error."""
    with fault():
        run = PartsRun(f"breaking-{seed}", PLAN)
        try:
            run.execute()
        except (ThreefoldError, AssertionError, LookupError, TypeError, ValueError) as error:
            return run.new_parts, f"{type(error).__name__}: {error}"
    return run.new_parts, ""


@pytest.mark.parametrize("first", sampled(range(0, SEEDS, CHUNK), quick=1))
def test_acknowledged_data_is_in_one_part_of_the_log(first: int) -> None:
    new_parts = 0
    for seed in range(first, first + CHUNK):
        began, failure = check_seed(seed)
        assert not failure, f"seed {seed}: {failure}"
        new_parts += began
    assert new_parts > CHUNK, "too few new parts"


def ignores_the_tail() -> Any:
    """Begins a new part although the last changes may not be on two stores."""

    def make(opening: Any) -> Any:
        return lambda self, found, number: opening(self, replace(found, tail=()), number)

    return patched(PartLeader, "_opening_of_part", make)


def drops_earlier_parts() -> Any:
    """The slot 0 of the next epoch does not list the earlier parts."""

    def make(opening: Any) -> Any:
        return lambda found, *more: replace(opening(found, *more), earlier=())

    return patched(start, "opening", make)


def drops_successors() -> Any:
    """The slot 0 of the next epoch does not repeat the system identifiers of the parts."""

    def make(opening: Any) -> Any:
        def opens(*arguments: Any) -> Any:
            begin = opening(*arguments)
            return replace(begin, earlier=tuple(replace(part, successor=0) for part in begin.earlier))

        return opens

    return patched(start, "opening", make)


def reuses_segment_names() -> Any:
    """Names segments only by PostgreSQL's timeline."""

    def make(key: Any) -> Any:
        return lambda line, number: key(timeline_of(line), number)

    return patched(object_keys, "segment_key", make)


def trims_earlier_parts() -> Any:
    """Trims epochs of earlier parts, as if its own segments covered them."""

    def make(opening: Any) -> Any:
        def opens(self: PartLeader, found: Any) -> Any:
            begin, last = opening(self, found)
            self.spans = (*(span for part in begin.earlier for span in part.spans), *begin.history)
            return begin, last

        return opens

    return patched(PartLeader, "_opening", make)


@pytest.mark.parametrize(
    ("fault", "known_seed"),  # the seed that is known to detect the fault is tried first
    [
        (ignores_the_tail, 136),
        (drops_earlier_parts, 8),
        (drops_successors, 8),
        (reuses_segment_names, 4),
        (trims_earlier_parts, 4),
    ],
)
def test_lost_parts_are_detected(fault: Callable[[], AbstractContextManager[Any]], known_seed: int) -> None:
    found = (check_seed(seed, fault)[1] for seed in (known_seed, *range(200)))
    assert any(failure and "contradiction" not in failure for failure in found)
