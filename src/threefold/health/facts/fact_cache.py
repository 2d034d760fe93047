"""Defines what a fact is, and keeps the answers for a process that needs them again and again.

A status asks when it needs an answer, and waits for the read (`FactCache.get`). The monitor must answer a scrape from
memory, so it reads ahead (`FactCache.refresh`), and later only looks (`FactCache.value`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Concatenate, Final, Generic, NoReturn, ParamSpec, Protocol, TypeVar, cast

from threefold.health.facts.store_access import StoreAccess
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, TooFewStores

MAX_AGE_S: Final = 300.0  # an idle archiver cannot count as hanging any sooner (fact_table.py)
_IDLE_INTERVALS: Final = 6
_GRACE_S: Final = 10.0
_READ_TIMEOUT_S: Final = 30.0

P = ParamSpec("P")
T = TypeVar("T")


def _raise(error: ThreefoldError) -> NoReturn:
    raise error


@dataclass(frozen=True, kw_only=True, eq=False)
class Fact(Generic[P, T]):
    """One question about a system: how it is answered, what an unknown answer is, and how long a known one holds.

    No fact that can end the protection belongs here, unless its change also changes the situation (`FactCache.expect`).
    """

    name: str
    read: Callable[P, Awaitable[T]]
    read_again: Callable[Concatenate[T, P], Awaitable[T]] | None = None  # cheaper, because it has the previous answer
    is_known: Callable[[T], object] = lambda answer: answer is not None  # an unknown answer is never kept

    # For a status:
    after_error: Callable[[ThreefoldError], T] = _raise  # the answer if ``read`` fails
    is_lasting: Callable[[T], object] = lambda _: True  # otherwise the next status reads it again

    # For the monitor:
    is_urgent: Callable[[T], object] = lambda _: False  # a change is expected, so each refresh reads it again
    wakes_leader: bool = False  # a change ends the leader's idle time, so an idle leader reads it rarely
    idle_factor: float = 1.0  # otherwise an idle leader's interval is this many times the usual one

    def about(self, subject: str) -> Fact[P, T]:
        """Return this fact for one of several subjects, such as one files agent. Each has an answer of its own."""
        return replace(self, name=f"{self.name} {subject}")


StoredFact = Fact[[StoreAccess], T]  # one that needs only the stores
ReadFact = Callable[[StoredFact[Any]], Awaitable[Any]]  # asks the stores, or a cache


class KnownFacts(Protocol):
    """The answers that a process has at hand."""

    def __call__(self, fact: Fact[..., T], /) -> T | None:
        """Return the answer without a request, or None if it is unknown."""


async def known(read: ReadFact, fact: StoredFact[T | None]) -> T:
    """Return the answer for a check. Raises Unavailable if it is unknown."""
    answer: T | None = await read(fact)
    if answer is None:
        raise TooFewStores
    return answer


@dataclass(frozen=True, slots=True)
class RefreshPace:
    """How often the monitor reads a fact. ``idle_since`` is the monotonic time since which the leader is idle."""

    interval_s: float
    idle_since: float = inf
    at_once: bool = False


@dataclass(slots=True)
class _Answer:
    value: Any = None
    read_at: float = -inf
    expires_at: float = -inf


class FactCache:
    """The known answers about one system. An answer that has expired is unknown.

    `get` keeps each for a random time up to ``max_age_s``, so that the answers of many systems do not expire together.
    """

    def __init__(self, clock: Clock, max_age_s: float = 0.0) -> None:
        self._max_age_s = min(max_age_s, MAX_AGE_S)
        self._clock = clock
        self._situation: Hashable = None
        self._answers: dict[str, _Answer] = {}

    def value(self, fact: Fact[..., T]) -> T | None:
        """Return the kept answer without a request, or None if there is none."""
        answer = self._current(fact)
        return answer.value if answer else None

    async def read_kept(self, fact: StoredFact[T]) -> T | None:
        """Return `value`, as a `ReadFact`."""
        return self.value(fact)

    async def get(self, fact: Fact[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        """Return the kept answer, or else read a new one."""
        if kept := self._current(fact):
            return cast("T", kept.value)

        # If the cache is cleared during the read, the answer goes into the discarded dictionary.
        answers = self._answers
        now = self._clock.monotonic()
        try:
            value = await fact.read(*arguments, **options)
        except ThreefoldError as error:
            return fact.after_error(error)

        if fact.is_known(value) and fact.is_lasting(value):
            lifetime_s = self._max_age_s * (3 + self._clock.random()) / 4
            answers[fact.name] = _Answer(value, read_at=now, expires_at=now + lifetime_s)
        return value

    async def refresh(self, fact: Fact[P, T], pace: RefreshPace, *arguments: P.args, **options: P.kwargs) -> None:
        """Read the answer again if it is due. After a failed read, the previous one holds for two intervals."""
        now = self._clock.monotonic()
        answer = self._answers.setdefault(fact.name, _Answer())
        previous = self.value(fact)
        interval_s = pace.interval_s if pace.idle_since == inf else fact.idle_factor * pace.interval_s
        expires_at = now + 2 * interval_s + _GRACE_S
        age_s = now - answer.read_at

        cannot_have_changed = fact.wakes_leader and pace.idle_since <= answer.read_at
        if cannot_have_changed and age_s < _IDLE_INTERVALS * interval_s:
            answer.expires_at = expires_at
            return
        is_urgent = pace.at_once or (previous is not None and fact.is_urgent(previous))
        if not is_urgent and age_s < 0.95 * interval_s:  # a timer can fire early
            return

        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_READ_TIMEOUT_S):
                if fact.read_again and previous is not None:
                    value = await fact.read_again(previous, *arguments, **options)
                else:
                    value = await fact.read(*arguments, **options)
            if fact.is_known(value):
                self._answers[fact.name] = _Answer(value, read_at=now, expires_at=expires_at)

    def make_due(self) -> None:
        """Let the next refresh read each answer, whatever its age."""
        for answer in self._answers.values():
            answer.read_at = -inf

    def expect(self, situation: Hashable) -> None:
        """Drop all answers if the situation is not that in which they were read."""
        if self._situation not in {None, situation}:
            self.clear()
        self._situation = situation

    def clear(self) -> None:
        """Drop all answers."""
        self._answers = {}

    def _current(self, fact: Fact[..., Any]) -> _Answer | None:
        answer = self._answers.get(fact.name)
        return answer if answer and self._clock.monotonic() < answer.expires_at else None
