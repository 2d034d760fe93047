"""A value that is read only on demand, once for all requests that need it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Generic, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import first_line
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event

T = TypeVar("T")


class Reading(Generic[T]):
    """Shares the result of a slow read among the console's requests, with one read at a time.

    ``value`` is the last result, and None before the first. ``began`` is the monotonic time at which its read began.
    """

    def __init__(self, read: Callable[[], Awaitable[T]], clock: Clock) -> None:
        self.value: T | ThreefoldError | None = None
        self.began = -inf
        self._read = read
        self._clock = clock
        self._task: asyncio.Task[None] | None = None

    async def since(self, oldest: float) -> T | ThreefoldError:
        """The result of a read that began at ``oldest`` or later."""
        while self.began < oldest:
            if self._task is None or self._task.done():
                self._task = asyncio.create_task(self._run())
            await asyncio.shield(self._task)
        return self.value  # type: ignore[return-value]

    async def wait(self, oldest: float, wait_s: float | None) -> None:
        """Wait at most ``wait_s`` for a read that began at ``oldest`` or later. A late read goes on."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.since(oldest)

    def drop_if_before(self, oldest: float) -> None:
        if self.began < oldest:
            self.value, self.began = None, -inf

    async def close(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)

    async def _run(self) -> None:
        began = self._clock.monotonic()
        try:
            self.value = await self._read()
        except ThreefoldError as error:
            self.value = error
        except Exception as error:  # noqa: BLE001 - one system must not hide the others
            log_event("cannot measure a system", level="error", reason=first_line(error), exc_info=True)
            self.value = ThreefoldError(f"internal error: {first_line(error)}", hint="the console's log has it")
        self.began = began
