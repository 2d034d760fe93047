"""A short campaign of faults at the HTTP level with a fixed seed; `make weather` runs long ones."""

from __future__ import annotations

import pytest

from tests.system.acceptance.http_faults import run


@pytest.mark.parametrize(
    ("seed", "plan"),
    [
        pytest.param(1, ["take-over"], marks=pytest.mark.slow),
        pytest.param(2, ["snapshot", "disaster", "scrub", "prune", "take-over"], marks=pytest.mark.slow),
    ],
)
async def test_http_faults_lose_nothing_and_block_nothing(seed: int, plan: list[str]) -> None:
    said: list[str] = []
    try:
        acked, selector = await run(seed, plan, report=said.append)
    except BaseException:
        print(f"seed {seed}:", *said, sep="\n")
        raise
    assert acked > 100
    assert len({fault for fault, _ in selector.counts}) > 8
    assert {"create", "read"} <= {kind for _, kind in selector.counts}
