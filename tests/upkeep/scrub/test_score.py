"""The rate limit of a scrub, and the scores of the stores."""

from __future__ import annotations

import pytest

from threefold.kernel.network.rate_limit import RateLimit
from threefold.upkeep.scrub.score import Tally, scores


async def test_the_rate_limit_applies_to_each_store() -> None:
    class FakeClock:
        now = 0.0
        slept = 0.0

        def monotonic(self) -> float:
            return self.now

        async def sleep(self, seconds: float) -> None:
            self.slept += seconds
            self.now += seconds

    clock = FakeClock()
    limit = RateLimit(clock, 1000.0)  # type: ignore[arg-type]
    for _ in range(10):
        await limit.passed("S1", 500)
    assert clock.slept == pytest.approx(5.0)
    clock.now += 100  # idle time does not allow a higher rate later
    await limit.passed("S2", 500)
    assert clock.slept == pytest.approx(5.5)


def test_the_score_reflects_failures_latency_and_damage() -> None:
    good = Tally(requests=10_000, objects=10_000, p99_ms=20)
    table = scores(
        {
            "good": [good],
            "fails": [Tally(requests=10_000, failures=100, objects=10_000, p99_ms=20)],
            "slow": [Tally(requests=10_000, objects=10_000, p99_ms=300)],
            "damages": [Tally(requests=10_000, objects=10_000, damaged=1, p99_ms=20)],
            "new": [],
        }
    )
    assert {name: round(each.score) for name, each in table.items()} == {
        "good": 100,
        "fails": 90,
        "slow": 45,
        "damages": 50,
        "new": 100,
    }
