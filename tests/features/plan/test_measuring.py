"""A slow or failed measurement of the protection never keeps a reader from the plan."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

from threefold.features.plan.plan_overview import Measured
from threefold.features.plan.site import Measuring
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable

FINE = Measured((), datetime(2026, 1, 1, tzinfo=UTC))


class _Clock(SystemClock):
    at = 0.0

    def monotonic(self) -> float:
        return self.at


async def test_a_reader_gets_a_recent_measurement_or_unknown() -> None:
    clock, answers = _Clock(), asyncio.Queue[Measured | None]()

    async def measure() -> Measured:
        if (answer := await answers.get()) is None:
            raise Unavailable("no store answers")
        return answer

    measuring = Measuring(measure, ("unknown",), clock, lambda *_, **__: None)
    assert (await measuring.get(0)).findings == ("unknown",)
    answers.put_nowait(FINE)
    assert await measuring.get(None) == await measuring.get(None) == FINE  # one measurement
    clock.at += 3
    assert await measuring.get(0) == FINE
    clock.at += 2
    assert (await measuring.get(0)).findings == ("unknown",)
    answers.put_nowait(FINE)
    assert await measuring.get(None) == FINE
    clock.at += 10
    answers.put_nowait(None)
    assert (await measuring.get(None)).findings == ("unknown",)
    await measuring.close()
