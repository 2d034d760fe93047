"""Fail-overs of a real Patroni cluster under writes."""

from __future__ import annotations

import pytest

from tests.system.patroni.chaos import random_faults, run

pytestmark = pytest.mark.slow


async def test_a_lagging_replica_and_a_deposed_leader_lose_no_confirmed_commit() -> None:
    assert await run(1, ["lagging_replica", "deposed_leader"], nodes=2) > 50


async def test_without_the_hook_confirmed_commits_are_missing() -> None:
    with pytest.raises(AssertionError, match=r"lacks \d+ confirmed commits"):
        await run(1, ["lagging_replica"], nodes=2, hook=False)


@pytest.mark.parametrize(
    ("seed", "major"),
    [
        pytest.param(5, 15, marks=pytest.mark.postgres15),
        *(pytest.param(seed, 18, marks=pytest.mark.soak) for seed in range(1, 5)),
    ],
)
async def test_ten_random_rounds_lose_no_confirmed_commit(seed: int, major: int) -> None:
    assert await run(seed, random_faults(seed, 10), major=major) > 100
