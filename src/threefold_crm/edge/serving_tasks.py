"""Background tasks that run while the application serves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event

BackgroundTask = Callable[[], Awaitable[None]]

_RESTART_SECONDS: Final = 1.0


@asynccontextmanager
async def running_tasks(loops: Sequence[BackgroundTask], clock: Clock) -> AsyncIterator[None]:
    """Run the tasks while the context is open. A failed task is logged and restarted after a pause."""
    tasks = [asyncio.ensure_future(_restart_forever(loop, clock)) for loop in loops]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)


async def _restart_forever(loop: BackgroundTask, clock: Clock) -> None:
    while True:
        try:
            await loop()
        except Unavailable as error:  # expected while the database does not answer
            log_event("background work waits", work=_name(loop), reason=error.message)
        except Exception:  # noqa: BLE001 - any error only restarts the task
            log_event("background work failed and is restarted", level="error", exc_info=True, work=_name(loop))
        await clock.sleep(_RESTART_SECONDS)


def _name(loop: BackgroundTask) -> str:
    """The name of the task's function, also inside a partial."""
    return str(getattr(getattr(loop, "func", loop), "__qualname__", loop))
