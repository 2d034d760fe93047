"""The fixture `virtual_time`: the event loop's time moves only when all tasks wait, and then jumps to the next timer.

Sleeps and time-outs take no real time, and durations are exact on every machine. `SystemClock` follows the loop. Time
stands still while a job of the loop's executor runs. Sockets and processes are not waited for, so it suits only code
that uses stores in memory.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from threefold.kernel.clock import SystemClock

_TURN_S = 1e-6  # each turn of the loop takes some time, so that no two of them see the same


@pytest.fixture
async def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    use_virtual_time(monkeypatch)


def use_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Applies to the running loop."""
    loop: Any = asyncio.get_running_loop()
    select, run_in_executor = loop._selector.select, loop.run_in_executor
    began, date = loop.time(), SystemClock().now()
    now = began
    jobs: set[asyncio.Future[Any]] = set()

    def skipping_select(timeout: float | None) -> Any:
        nonlocal now
        now += _TURN_S
        if timeout is None or (jobs and timeout):
            return select(None)
        events = select(0)
        now += 0 if events else timeout
        return events

    def counted_job(*arguments: Any) -> asyncio.Future[Any]:
        jobs.add(job := run_in_executor(*arguments))
        job.add_done_callback(jobs.discard)
        return job

    monkeypatch.setattr(loop._selector, "select", skipping_select)
    monkeypatch.setattr(loop, "run_in_executor", counted_job)
    monkeypatch.setattr(loop, "time", lambda: now)
    monkeypatch.setattr(SystemClock, "monotonic", lambda _: now)
    monkeypatch.setattr(SystemClock, "now", lambda _: date + timedelta(seconds=now - began))
