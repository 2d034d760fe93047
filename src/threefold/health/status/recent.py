"""Keeps the answers that change rarely, for a process that measures a system again and again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, TypeVar

from threefold.kernel.clock import Clock

MAX_AGE_S: Final = 300.0  # an idle archiver cannot count as hanging any sooner (health/monitor/site_faults.py)

T = TypeVar("T")


class RecentAnswers:
    """No answer that can end the protection belongs here, unless its change also changes the situation.

    Each is kept for a random time up to ``max_age_s``, so that the answers of many systems do not expire together.
    """

    def __init__(self, clock: Clock, max_age_s: float = 0.0) -> None:
        self._max_age_s = min(max_age_s, MAX_AGE_S)
        self._clock = clock
        self._situation: Hashable = None
        self._answers: dict[str, tuple[float, Any]] = {}  # with the time at which each expires

    def expect(self, situation: Hashable) -> None:
        """Drop all answers if the situation is not that in which they were read."""
        if self._situation not in {None, situation}:
            self.clear()
        self._situation = situation

    def clear(self) -> None:
        self._answers = {}

    async def get(self, name: str, read: Callable[[], Awaitable[T]], keep: Callable[[T], object] = lambda _: True) -> T:
        """The kept answer, or else a new one. ``keep`` is false for an answer that must be read again next time."""
        answers, now = self._answers, self._clock.monotonic()
        if name in answers and now < answers[name][0]:
            kept: T = answers[name][1]
            return kept
        answer = await read()
        if keep(answer):
            answers[name] = now + self._max_age_s * (3 + self._clock.random()) / 4, answer
        return answer
