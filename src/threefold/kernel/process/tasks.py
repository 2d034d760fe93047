"""Ends asyncio tasks."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any


def cancel_and_free(task: asyncio.Task[Any]) -> None:
    """Cancel a task that is not awaited, and free its variables as soon as it has ended.

    A cancelled task keeps its frames, in which a time limit refers to the task. Such a cycle stays until the garbage
    collector runs, which counts objects and not their sizes.
    """
    task.cancel()
    task.add_done_callback(_take_error)


def _take_error(task: asyncio.Task[Any]) -> None:
    """Ask an ended task for its error. It gives its cancellation away, and the frames with it."""
    with suppress(asyncio.CancelledError):
        task.exception()


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks and wait until they have ended. Their errors are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
