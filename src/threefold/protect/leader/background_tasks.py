"""Background tasks that run while protection runs, such as the renewal of retention locks and the agent.

A failed task is logged and restarted after a pause. Its error does not end the protection.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report

StartTask = Callable[[], Coroutine[Any, Any, None]]

_RESTART_PAUSE_S: Final = 60.0


@asynccontextmanager
async def background_tasks(work: Mapping[str, StartTask], clock: Clock, report: Report) -> AsyncIterator[None]:
    """Run background tasks until the ``async with`` block ends, and restart each task that fails.

    ``work`` maps the name of each task, as the log shows it, to the function that starts the task.
    """
    tasks = [asyncio.create_task(_restart_on_error(name, start, clock, report)) for name, start in work.items()]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)


async def _restart_on_error(name: str, start: StartTask, clock: Clock, report: Report) -> None:
    """Run a task until it returns normally. After an error, log the error and start the task again after a pause."""
    while True:
        try:
            await start()
        except Exception as error:  # noqa: BLE001 - logs any error and restarts the task
            reason = f"{type(error).__name__}: {error}"
            report("background task failed", level="error", what=name, reason=reason, again_s=_RESTART_PAUSE_S)
            await clock.sleep(_RESTART_PAUSE_S)
        else:
            return
