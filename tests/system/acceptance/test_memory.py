"""The DRaaS server does not keep in memory what an unavailable store misses."""

from __future__ import annotations

import pytest

from tests.system.acceptance.memory import measure

pytestmark = pytest.mark.slow


async def test_memory_stays_constant_while_a_store_is_unavailable() -> None:
    curve = await measure(seconds=900, megabytes=400)
    assert curve.written > 200 * 10**6, curve.summary()  # less would show nothing
    half = len(curve.samples) // 2
    first, second = (max(each.rss for each in part) for part in (curve.samples[:half], curve.samples[half:]))
    assert curve.peak < 300 * 10**6, curve.summary()
    assert second < first + 40 * 10**6, curve.summary()
