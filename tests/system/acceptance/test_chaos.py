"""A few chaos rounds with a fixed seed. `make chaos WORLD=machine` runs many."""

from __future__ import annotations

import pytest

from tests.system.acceptance.chaos import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("seed", "rounds", "major"),
    [(1, 5, 18), pytest.param(2, 2, 15, marks=pytest.mark.postgres15)],
)
async def test_no_confirmed_change_is_lost_after_random_kills(seed: int, rounds: int, major: int) -> None:
    said: list[str] = []
    try:
        assert await run(seed, rounds, major=major, report=said.append) > 100
    except BaseException:
        print(f"seed {seed}:", *said, sep="\n")
        raise
