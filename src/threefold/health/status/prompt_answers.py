"""Asks each store, without waiting again for a store that is known to be silent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.storage.quorum.constants import QUORUM, STORES
from threefold.storage.stores.patience import line_timeout
from threefold.storage.stores.store import ObjectStore, Unknown

GRACE_S: Final = 0.3  # for the other stores, once two have answered
_SILENT_FOR_S: Final = 5.0
_LATE: Final = Unknown("")


class SilentStores:
    """The stores with a late read that is still unanswered, for `_SILENT_FOR_S` at most.

    ``places``: the server and bucket of each store, by name. ``reads``: the late reads by place, which the systems of
    a process can share.
    """

    def __init__(self, places: Mapping[str, str], reads: dict[str, asyncio.Task[object]]) -> None:
        self._places = places
        self._reads = reads

    def without(self, stores: Mapping[str, ObjectStore]) -> Mapping[str, ObjectStore]:
        """The stores that are not silent; all of them if these are too few, or while a store is being replaced."""
        others = {name: store for name, store in stores.items() if self._places[name] not in self._reads}
        return others if len(others) >= QUORUM and len(stores) <= STORES else stores

    def add(self, name: str, read: asyncio.Task[object]) -> None:
        place = self._places[name]
        if self._reads.setdefault(place, read) is not read:
            read.cancel()
            return
        read.add_done_callback(lambda _: self._reads.pop(place))
        read.get_loop().call_later(_SILENT_FOR_S, read.cancel)


async def prompt_answers(
    stores: Mapping[str, ObjectStore],
    ask: Callable[[ObjectStore], Coroutine[Any, Any, object]],
    clock: Clock,
    deadline: float,
    silent: SilentStores | None = None,
) -> dict[str, object]:
    """Each store's answer, or the reason why it is missing.

    After two answers, the other stores have only the grace period left. Both times grow with the line's delay.
    """
    asked = silent.without(stores) if silent else stores
    tasks: dict[str, asyncio.Task[object]] = {name: asyncio.create_task(ask(store)) for name, store in asked.items()}
    pending = set(tasks.values())
    with suppress(TimeoutError):
        async with line_timeout(max(deadline - clock.monotonic(), 0)):
            while pending and sum(map(_has_answer, tasks.values())) < QUORUM:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if pending:
                async with line_timeout(GRACE_S):
                    await asyncio.wait(pending)
    answers: dict[str, object] = dict.fromkeys(stores, _LATE)
    for name, task in tasks.items():
        if task.done():
            answers[name] = task.result()
        elif silent:
            silent.add(name, task)
        else:
            task.cancel()
    return answers


def _has_answer(read: asyncio.Task[object]) -> bool:
    return read.done() and not isinstance(read.result(), Unknown)
