"""Work that no commit waits for follows the start of all systems."""

from __future__ import annotations

import asyncio

import pytest

from threefold.kernel.clock import SystemClock
from threefold.kernel.process.start_order import MAX_TURN_S, TURNS, after_starts, start_turn, starting_systems

pytestmark = pytest.mark.usefixtures("virtual_time")


async def _continues_at() -> float:
    await after_starts(SystemClock())
    return asyncio.get_running_loop().time()


async def test_work_waits_for_the_last_start_and_then_continues_one_by_one() -> None:
    async with starting_systems():
        work = asyncio.gather(_continues_at(), _continues_at())
        await SystemClock().sleep(10)
        started = asyncio.get_running_loop().time()
    first, second = await work
    assert started < first < second


async def test_a_system_that_runs_already_does_not_wait_for_a_reload() -> None:
    async with starting_systems():
        running = asyncio.create_task(_continues_at())
    async with starting_systems():
        await SystemClock().sleep(10)
        assert running.done()


@pytest.mark.parametrize(("takes_s", "waits_s"), [(1, 1), (1000, MAX_TURN_S)])
async def test_a_start_waits_for_a_free_turn_but_not_for_a_slow_system(takes_s: float, waits_s: float) -> None:
    clock, loop = SystemClock(), asyncio.get_running_loop()
    began = loop.time()

    async def start() -> int:
        async with start_turn(clock):
            waited = round(loop.time() - began)
            await clock.sleep(takes_s)
        return waited

    async with starting_systems():
        starts = asyncio.gather(*(start() for _ in range(2 * TURNS + 1)))
        other_work = asyncio.create_task(_continues_at())
    assert await starts == [0] * TURNS + [waits_s] * TURNS + [2 * waits_s]
    assert await other_work > began + 2 * waits_s
