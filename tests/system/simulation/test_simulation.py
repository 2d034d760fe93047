"""Runs the quorum log in simulated worlds, and repeats seeds that have failed."""

from __future__ import annotations

from unittest.mock import Mock, patch

import pytest

from tests.support.sampling import sampled
from tests.system.simulation.run import Run
from tests.system.simulation.soak import check_seed, command, run_seed
from threefold.storage.quorum import log_walk, takeover
from threefold.storage.quorum.short_bundles import ShortBundler

CHUNK = 50
SEEDS = range(0, 2000, CHUNK)
FOCUSED_CHUNK = 10
FOCUSED_SEEDS = range(0, 150, FOCUSED_CHUNK)

# These seeds find the errors only while the world draws its random numbers in the same order. test_regressions.py tests
# the same errors without the simulation.
FAILED_SEEDS = (
    127,  # a slow take-over, overtaken on a new timeline, reported "the log contradicts itself"
    2536,  # a fork inside a segment, after a tail that slot 0 contained: bytes of the new timeline were skipped
)


def _check_seed(seed: int) -> int:
    _, acks, _, failure = check_seed(("any", seed))
    if failure:
        pytest.fail(f"seed {seed}: {failure}\nreproduce: {command('any', seed)}", pytrace=False)
    return acks


@pytest.mark.parametrize("first", sampled(SEEDS, quick=1, slow=3))
def test_log_keeps_its_invariants(first: int) -> None:
    assert sum(_check_seed(seed) for seed in range(first, first + CHUNK)) > 10 * CHUNK, "too few acknowledgements"


@pytest.mark.parametrize("first", sampled(FOCUSED_SEEDS, quick=1, slow=1))
def test_log_keeps_its_invariants_during_switches(first: int) -> None:
    for seed in range(first, first + FOCUSED_CHUNK):
        *_, failure = check_seed(("switching", seed))
        if failure:
            pytest.fail(f"seed {seed}: {failure}\nreproduce: {command('switching', seed)}", pytrace=False)


@pytest.mark.parametrize("first", sampled(FOCUSED_SEEDS, quick=1, slow=1))
def test_log_keeps_its_invariants_while_stores_are_replaced(first: int) -> None:
    operators = []
    for seed in range(first, first + FOCUSED_CHUNK):
        print(f"reproduce: {command('replacing', seed)}")
        operators.append(run_seed("replacing", seed).operator)
    assert sum(operator.refusals for operator in operators), "no process had old settings"
    assert sum(operator.in_force.generation for operator in operators), "no store was replaced"


@pytest.mark.parametrize("first", sampled(FOCUSED_SEEDS, quick=1, slow=2))
def test_log_keeps_its_invariants_with_batches_for_the_third_store(first: int) -> None:
    for seed in range(first, first + FOCUSED_CHUNK):
        *_, failure = check_seed(("batching", seed))
        if failure:
            pytest.fail(f"seed {seed}: {failure}\nreproduce: {command('batching', seed)}", pytrace=False)


@pytest.mark.parametrize("first", sampled(FOCUSED_SEEDS, quick=1, slow=1))
def test_log_keeps_its_invariants_with_seals_far_ahead(first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated bundles are so short that a take-over would never take a leader for a fast one."""
    seal_ahead = Mock(wraps=takeover._seal_ahead)
    monkeypatch.setattr(takeover, "_seal_ahead", seal_ahead)
    monkeypatch.setattr(log_walk, "_FEW_SLOTS", 0)
    for seed in range(first, first + FOCUSED_CHUNK):
        *_, failure = check_seed(("batching", seed))
        assert not failure, f"seed {seed}"
    assert seal_ahead.called


@pytest.mark.parametrize("seed", sampled(range(150), quick=2, slow=8))
def test_log_keeps_its_invariants_with_a_wide_window(seed: int) -> None:
    *_, failure = check_seed(("wide", seed))
    assert not failure, f"reproduce: {command('wide', seed)}"


@pytest.mark.parametrize("first", sampled(FOCUSED_SEEDS, quick=1, slow=2))
def test_log_keeps_its_invariants_while_a_store_rests(first: int) -> None:
    with patch.object(ShortBundler, "add", autospec=True, side_effect=ShortBundler.add) as bundled:
        for seed in range(first, first + FOCUSED_CHUNK):
            *_, failure = check_seed(("resting", seed))
            assert not failure, f"reproduce: {command('resting', seed)}"
    assert bundled.called


@pytest.mark.parametrize("seed", FAILED_SEEDS)
def test_seeds_that_failed_before(seed: int) -> None:
    _check_seed(seed)


def test_seed_reproduces_a_run_exactly() -> None:
    for seed in (3, 17, 41):
        first, again = Run(seed).execute(), Run(seed).execute()
        assert first.world.trace == again.world.trace
        assert first.world.requests == again.world.requests
    assert Run(3).execute().world.trace != Run(4).execute().world.trace
