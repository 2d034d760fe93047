"""Finds out which stores have an object, by reading it by key. A store that does not answer is unknown.

This follows invariants 2 and 7.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.stores.store import ObjectStore, Unknown

T = TypeVar("T")

_MAX_CONCURRENT: Final = 16
_MAX_CONSECUTIVE_FAILURES: Final = 3


@dataclass(frozen=True, slots=True)
class Presence:
    """The stores that have an object, those that do not, and those that did not answer."""

    on: frozenset[str]
    absent: frozenset[str]
    unknown: frozenset[str]


async def presence_of(
    stores: Mapping[str, ObjectStore],
    things: Iterable[T],
    has: Callable[[ObjectStore, T], Awaitable[bool | Unknown]],
    *,
    enough: int | None = None,
) -> dict[T, Presence]:
    """Find out which stores have each of ``things``, such as object keys. ``has`` asks one store about one thing.

    With ``enough``, the function returns as soon as each thing is found on that many stores, without waiting for slower
    stores. After `_MAX_CONSECUTIVE_FAILURES` failed requests in a row, a store gets no further requests.
    """
    answers: dict[T, dict[str, bool]] = {thing: {} for thing in things}

    async def ask_all(store: ObjectStore) -> None:
        """Ask one store about all things, with up to `_MAX_CONCURRENT` requests at a time."""
        waiting, failures = iter(answers), 0

        async def ask() -> None:
            """Ask the store about one waiting thing after the other, and record its definite answers."""
            nonlocal failures
            for thing in waiting:
                if failures >= _MAX_CONSECUTIVE_FAILURES:
                    continue
                answer = await has(store, thing)
                failures = failures + 1 if isinstance(answer, Unknown) else 0
                if not isinstance(answer, Unknown):
                    answers[thing][store.name] = answer

        await asyncio.gather(*(ask() for _ in range(min(len(answers), _MAX_CONCURRENT))))

    pending = {asyncio.create_task(ask_all(store)) for store in stores.values()}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            if enough is not None and all(sum(found.values()) >= enough for found in answers.values()):
                break
    finally:
        await cancel_and_wait(*pending)
    return {
        thing: Presence(
            on=frozenset(name for name, there in found.items() if there),
            absent=frozenset(name for name, there in found.items() if not there),
            unknown=frozenset(stores.keys() - found.keys()),
        )
        for thing, found in answers.items()
    }


async def has_one(store: ObjectStore, keys: Sequence[str]) -> bool | Unknown:
    """Find out whether the store has an object with any of these keys. The most likely key should be first."""
    found: bool | Unknown = False
    for key in keys:
        answer = await store.read(key, length=1)
        if isinstance(answer, bytes):
            return True
        if isinstance(answer, Unknown):
            found = answer
    return found
