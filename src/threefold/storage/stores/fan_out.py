"""Queries all stores concurrently and returns the answers that arrive before a deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from threefold.kernel.majority import QUORUM
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.store import ObjectStore, hangs
from threefold.storage.stores.time_limits import line_timeout

T = TypeVar("T")
TIMEOUT_S: Final = 1.0
_HANGING_STORE_WAIT_S: Final = 0.15  # extra time for a store that hangs, so that its recovery is noticed
# For each store that hangs, one request that continues after the deadline. Its answer shows that the store works again.
_background_requests: WeakKeyDictionary[ObjectStore, asyncio.Task[Any]] = WeakKeyDictionary()


async def answers_before_deadline(
    stores: Mapping[str, ObjectStore],
    ask: Callable[[ObjectStore], Coroutine[Any, Any, T]],
    within: float | None = TIMEOUT_S,
    *,
    wait_for_all: bool = False,
) -> dict[str, T]:
    """Run ``ask`` on all stores concurrently, and return the answers that arrive ``within`` seconds, by store.

    Late requests are cancelled. A store that is known to hang gets only a short time once the other stores have
    answered, and one request to it continues in the background. With ``wait_for_all``, such a store gets the full time
    too, because the answer of every store matters. If ``within`` is None, the requests have only the time limits of the
    stores. All times grow with the delay of the line (time_limits.py).
    """
    if not stores:
        return {}
    tasks = {name: asyncio.create_task(ask(store)) for name, store in stores.items()}
    responsive = {task for name, task in tasks.items() if wait_for_all or not hangs(stores[name])}
    if len(responsive) < QUORUM:  # the answers of stores that hang are needed
        responsive = set(tasks.values())
    may_continue = set(tasks.values()) - responsive
    try:
        with suppress(TimeoutError):
            async with line_timeout(within):
                await asyncio.wait(responsive)
        if not all(task.done() for task in responsive) and CONNECTIONS.has_packets_under_way():
            may_continue = set(tasks.values())  # a queue may have filled; only an open connection can measure that
        if hanging := {task for task in tasks.values() if task not in responsive and not task.done()}:
            await asyncio.wait(hanging, timeout=_HANGING_STORE_WAIT_S)
        return {name: task.result() for name, task in tasks.items() if task.done()}
    finally:
        late = []
        for name, task in tasks.items():
            if not task.done() and not (task in may_continue and _keep_running(stores[name], task)):
                task.cancel()
                late.append(task)
        await asyncio.gather(*late, return_exceptions=True)


def _keep_running(store: ObjectStore, task: asyncio.Task[Any]) -> bool:
    """Let a late request to a hanging store continue in the background, so that the store's recovery is noticed.

    Returns False if another request to this store is already running there.
    """
    before = _background_requests.get(store)
    if before is not None and not before.done():
        return False
    _background_requests[store] = task
    return True
