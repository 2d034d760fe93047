"""Runs blocking work in a daemon thread of its own.

In a pool, servers that hang would delay all other work, and the exit of the process.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread
from typing import TypeVar

T = TypeVar("T")


def in_own_thread(work: Callable[[], T]) -> Future[T]:
    """Start blocking ``work`` in a new daemon thread, and return a future for its result.

    The future cannot be cancelled, so several callers may wait for it with `asyncio.wrap_future`.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        """Do the work in the thread, and put its result or its error into the future."""
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - raised where the result is awaited
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future
