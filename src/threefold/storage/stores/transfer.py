"""Time limits of a large transfer: a slow store may use them up, a silent one ends the transfer early.

A transfer says nothing about the store until it ends, and the kernel of a stopped server still acknowledges packets.
After `WATCH_AFTER_S` the same store is therefore sent small requests on other connections. Any answer shows that the
store works. If none arrives for `SILENCE_MAX_S`, the transfer ends as by its own time-out.

A transfer that ends before `WATCH_AFTER_S` costs a timer: no task, no request.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from threefold.kernel.clock import Clock

WATCH_AFTER_S: Final = 3.0
REQUEST_INTERVAL_S: Final = 2.0
SILENCE_MAX_S: Final = 10.0
_UNANSWERED_MIN: Final = 2  # one request may have been lost, or have timed out because this process was suspended


@asynccontextmanager
async def transfer_timeout(
    seconds: float, store_answers: Callable[[], Awaitable[bool]], clock: Clock
) -> AsyncIterator[None]:
    """Limit a large transfer: raise TimeoutError after ``seconds``, or earlier if the store falls silent.

    ``store_answers`` sends one small request, with a time-out of its own, and raises nothing.
    """
    loop = asyncio.get_running_loop()
    watch: asyncio.Task[None] | None = None

    def start_watch() -> None:
        """Start the task that checks whether the store still answers, because the transfer is taking long."""
        nonlocal watch
        watch = loop.create_task(_end_when_silent(limit, store_answers, clock))

    async with asyncio.timeout(seconds) as limit:
        timer = loop.call_later(WATCH_AFTER_S, start_watch)
        try:
            yield
        finally:
            timer.cancel()
            if watch is not None:
                watch.cancel()


async def _end_when_silent(limit: asyncio.Timeout, store_answers: Callable[[], Awaitable[bool]], clock: Clock) -> None:
    """Send the store small requests, and make ``limit`` expire when none is answered for `SILENCE_MAX_S`."""
    unanswered, silent_since = 0, 0.0
    while True:
        sent_at = clock.monotonic()
        if await store_answers():
            unanswered = 0
        else:
            silent_since = silent_since if unanswered else sent_at
            unanswered += 1
        now = clock.monotonic()
        if unanswered >= _UNANSWERED_MIN and now - silent_since >= SILENCE_MAX_S:
            break
        await clock.sleep(max(sent_at + REQUEST_INTERVAL_S - now, 0.0))
    if not limit.expired():
        limit.reschedule(asyncio.get_running_loop().time())
