"""Ends asyncio tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

_T = TypeVar("_T")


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


async def first_to_end(*work: Coroutine[Any, Any, _T]) -> _T:
    """Run until one coroutine returns or raises, and cancel the others. Of two that end together, the first counts."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task.result() for task in tasks if task.done())
    finally:
        await cancel_and_wait(*tasks)
