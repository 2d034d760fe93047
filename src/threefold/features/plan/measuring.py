"""Measures the findings about the protection and the last drill, only for a reader. They are never stored."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from threefold.features.plan.overview import Measured
from threefold.kernel.clock import Clock
from threefold.kernel.output.words import first_line
from threefold.kernel.report import Report

_PAGE_WAIT_S: Final = 2.5
_SHARED_S: Final = 2.0
_MAX_AGE_S: Final = 30.0
_MAX_ALL_CLEAR_AGE_S: Final = 5.0  # from the start of the measurement


class Measuring:
    """Measures the protection for the plan's findings, and shares each measurement among the readers.

    ``unknown`` holds the findings that are shown without a measurement.
    """

    def __init__(
        self, measure: Callable[[], Awaitable[Measured]], unknown: tuple[str, ...], clock: Clock, report: Report
    ) -> None:
        self._measure = measure
        self._unknown = unknown
        self._clock = clock
        self._report = report
        self._task: asyncio.Task[None] | None = None
        self._began = self._last_began = float("-inf")
        self._last: Measured | None = None

    async def get(self, wait_s: float | None = _PAGE_WAIT_S) -> Measured:
        """Readers share a measurement. If it takes longer than ``wait_s``, they get a recent one, with its time."""
        if self._task is None or (self._task.done() and self._clock.monotonic() - self._began > _SHARED_S):
            self._task, self._began = asyncio.create_task(self._run()), self._clock.monotonic()
        await asyncio.wait({self._task}, timeout=wait_s)
        max_age_s = _MAX_AGE_S if self._last and self._last.findings else _MAX_ALL_CLEAR_AGE_S
        if self._last is not None and self._clock.monotonic() - self._last_began < max_age_s:
            return self._last
        return Measured(self._unknown, self._clock.now())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self) -> None:
        try:
            self._last, self._last_began = await self._measure(), self._began
        except Exception as error:  # noqa: BLE001 - the plan must be readable in any disaster
            self._last = None
            self._report("cannot measure the protection", level="warning", reason=first_line(error))
