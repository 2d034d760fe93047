"""Simulates catch-ups, also with deliberate faults in their fence."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from tests.support.sampling import sampled
from tests.system.simulation.catch_ups import CatchUpRun, HeirLeader, Hook
from tests.system.simulation.focused_worlds import plan_with
from tests.system.simulation.leader import Leader
from tests.system.simulation.protocol_faults.patching import patched
from threefold.kernel.errors import ThreefoldError
from threefold.storage.quorum import heirs, start

CHUNK, SEEDS = 8, 240
PLAN = plan_with(
    seconds=40.0,
    site_loss_every=8.0,
    takeover_at_stall=0.2,
    fault=0.01,
    partition=0.8,
    crash_every=10.0,
    contend_every=5.0,
    stall_seconds=4.0,
    outage_every=15.0,
    read_every=12.0,
    damage_every=0.0,
    wipe_every=0.0,
    skip_read=0.4,
)


def check_seed(seed: int, fault: Callable[[], AbstractContextManager[Any]] = nullcontext) -> tuple[int, str]:
    """Runs a seed. Returns how many promoted servers confirmed commits, and the error."""
    with fault():
        run = CatchUpRun(f"catching-up-{seed}", PLAN)
        try:
            run.execute()
        except (ThreefoldError, AssertionError) as error:
            return 0, f"{type(error).__name__}: {error}"
    return sum(primary.acked > primary.timeline.fork for primary in run.started), ""


@pytest.mark.parametrize("first", sampled(range(0, SEEDS, CHUNK), quick=1))
def test_the_promoted_replica_has_every_confirmed_byte(first: int) -> None:
    confirming = 0
    for seed in range(first, first + CHUNK):
        count, failure = check_seed(seed)
        assert not failure, f"seed {seed}: {failure}"
        confirming += count
    assert confirming > CHUNK // 2, "too few promotions"


def names_no_heir() -> Any:
    """The fence only ends the leader's epoch."""
    return patch.object(heirs, "with_heir", lambda *_: ())


def does_not_repeat_the_heirs() -> Any:
    def make(opening: Any) -> Any:
        return lambda *arguments: replace(opening(*arguments), heirs=())

    return patched(start, "opening", make)


def asks_only_before_the_claim() -> Any:
    def still_continues(self: HeirLeader, found: Any) -> bool:
        return Leader._continues(self, found) and (self.reads_first or self._is_admitted(found))

    return patch.object(HeirLeader, "_still_continues", still_continues)


def admits_every_later_timeline() -> Any:
    def barring_heir(named: heirs.Heirs, _: int, *, timeline: int, **__: Any) -> heirs.Heir | None:
        return next((each for each in named if timeline <= each.timeline), None)

    return patch.object(heirs, "barring_heir", barring_heir)


def takes_a_restarted_server_for_the_newest_heir() -> Any:
    def make(awaited: Any) -> Any:
        return lambda *arguments: awaited(*arguments)[-1:]

    return patched(heirs, "awaited", make)


def promotes_without_the_second_fence() -> Any:
    return patch.object(Hook, "_may_promote", lambda *_: True)


def stops_waiting_for_a_ready_heir() -> Any:
    return patch.object(HeirLeader, "_stops_waiting", lambda self, _: self.world.rng.random() < 0.3)


@pytest.mark.parametrize(
    ("fault", "known_seed"),  # the seed that is known to detect the fault is tried first
    [
        (names_no_heir, 3),
        (does_not_repeat_the_heirs, 4),
        (asks_only_before_the_claim, 34),
        (admits_every_later_timeline, 4),
        (takes_a_restarted_server_for_the_newest_heir, 13),
        (promotes_without_the_second_fence, 3),
        (stops_waiting_for_a_ready_heir, 4),
    ],
)
def test_a_broken_fence_is_detected(fault: Callable[[], AbstractContextManager[Any]], known_seed: int) -> None:
    assert any("8 one heir" in check_seed(seed, fault)[1] for seed in (known_seed, *range(SEEDS)))
