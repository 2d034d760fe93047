"""Simulates a store that has returned to an older state, in a log whose third copies are in short bundles.

S1 and S2 have each entry in its slot, and S3 is spared. S1 is then rolled back, and S2 is lost or slow. Both remaining
stores say "absent" for slots that were confirmed, so only the bundles show that the log goes on.
"""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from tests.system.simulation.short_log import LAST, short_log, small_scope, world_with
from tests.system.simulation.world import STORES, TIMED_OUT, run_immediately
from threefold.storage.quorum import bundled_slots, bundles, object_keys
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import Delete
from threefold.storage.quorum.start import opening, start

SEEDS = range(200)
LEFT = ("S1", "S3")


def _world(seed: int):
    """Returns the stores after the roll-back, the scope of S1 and S3, and the end of the last bundle."""
    rng, scope = random.Random(seed), small_scope()
    log = short_log(scope)
    world = world_with(scope, log, {})
    if rng.random() < 0.5:  # the bundles belong to a finished epoch
        epoch, found = run_immediately(world, fence(scope), STORES)
        run_immediately(world, start(scope, epoch, opening(found, 1, found.end)), STORES)
    cuts = sorted(rng.sample(range(1, LAST + 1), rng.randint(1, 5)))
    spared = world.stores["S3"]
    for first, stop in zip(cuts, [*cuts[1:], LAST + 1], strict=True):
        if stop > LAST or rng.random() < 0.7:  # otherwise S3 has taken part, and has these entries in their slots
            payload = bundles.joined([each.body for each in log[first:stop]])
            body = scope.codec.encode(bundles.header(scope, 1, first), payload).body
            spared.put(object_keys.short_bundle_key(1, range(first, stop)), body, 0.0)
            _remove(spared, range(first, stop))
    _remove(world.stores["S1"], range(rng.randint(1, LAST), LAST + 1))
    if rng.random() < 0.5:  # S2 was lost before the stores were asked who votes
        scope = replace(scope, stores=LEFT)
        _time_out_at_first(spared, rng.randrange(3))
    return world, scope, log[LAST].header.end


def _remove(store, slots: range) -> None:
    store.perform(Delete(store.name, tuple(object_keys.slot_key(1, slot) for slot in slots)), 0.0, stale=False)


def _time_out_at_first(store, count: int) -> None:
    """Lets the first attempts of each request for short bundles time out."""
    perform, attempts = store.perform, {}

    def unreliably(request, *arguments, **options):
        if "/s" in getattr(request, "key", getattr(request, "after", "")):
            attempts[request] = attempts.get(request, 0) + 1
            if attempts[request] <= count:
                return TIMED_OUT
        return perform(request, *arguments, **options)

    store.perform = unreliably


def _read(world, scope):
    return run_immediately(world, read_log(scope), LEFT).end


def _recover(world, scope):
    return _read(world, replace(scope, thorough=True))


def _take_over(world, scope):
    """Begins the next epoch, and returns the end that a later reader finds."""
    epoch, found = run_immediately(world, fence(scope), LEFT)
    run_immediately(world, start(scope, epoch, opening(found, 1, found.end)), LEFT)
    return _read(world, scope)


def _reaches_the_end(procedure, seed: int) -> bool:
    world, scope, end = _world(seed)
    try:
        return procedure(world, scope) == end
    except TimeoutError:
        return False


@pytest.mark.parametrize("procedure", [_read, _recover, _take_over])
def test_no_bundled_entry_is_taken_for_the_end_of_the_log(procedure) -> None:
    assert [seed for seed in SEEDS if not _reaches_the_end(procedure, seed)] == []


@pytest.mark.parametrize("check", ["_doubted_slots", "_must_be_repeated"])
def test_a_take_over_that_ignores_or_gives_up_the_bundles_is_detected(check, monkeypatch) -> None:
    monkeypatch.setattr(bundled_slots, check, lambda *_: False)
    assert not all(_reaches_the_end(_take_over, seed) for seed in SEEDS)
