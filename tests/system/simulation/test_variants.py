"""The checker detects each deliberate fault in the protocol, and the unchanged protocol passes the same worlds.

test_simulation.py covers the unchanged protocol in the worlds "any", "switching" and "replacing".
"""

from __future__ import annotations

import pytest

from tests.system.simulation.focused_worlds import WORLDS
from tests.system.simulation.soak import check_seed, command
from tests.system.simulation.variants import VARIANTS

pytestmark = pytest.mark.slow

CORRECT_SEEDS = 40


@pytest.mark.parametrize("name", VARIANTS)
def test_fault_is_detected(name: str) -> None:
    variant = VARIANTS[name]
    for seed in (variant.known_seed, *range(variant.seeds)):
        with variant.fault():
            *_, failure = check_seed((variant.world, seed))
        if failure:
            assert "TypeError" not in failure, "the fault no longer fits the code that it replaces"
            return
    pytest.fail(f"not detected within {variant.seeds} seeds: {name}", pytrace=False)


@pytest.mark.parametrize("world", [world for world in WORLDS if world not in {"any", "switching", "replacing"}])
def test_unchanged_protocol_passes_the_same_worlds(world: str) -> None:
    for seed in range(CORRECT_SEEDS):
        *_, failure = check_seed((world, seed))
        if failure:
            pytest.fail(f"{world} {seed}: {failure}\nreproduce: {command(world, seed)}", pytrace=False)
