"""Chooses what the agent's beacon says about the line. Pure.

Each change of a figure costs a write to every store. So a short upload shows none, and a long one changes them rarely.
"""

from __future__ import annotations

from math import inf
from typing import Final

_FIRST_AFTER_S: Final = 2.0
_PERIOD_S: Final = 10.0
_NOTABLE_CHANGE: Final = 0.3  # of the rate


class LineFigures:
    """The ``awaited_bytes`` and the ``rate`` for `AgentStatus`."""

    def __init__(self) -> None:
        self.awaited_bytes = 0
        self.rate = 0
        self._due_at = inf
        self._commits_wait = False

    def update(self, awaited_bytes: int, rate: float, now: float, *, has_backlog: bool) -> None:
        """Take the line's present figures, if they are due. Third copies alone are not reported."""
        commits_wait = bool(awaited_bytes)
        if not commits_wait:
            self.awaited_bytes = 0
        if not commits_wait and not has_backlog:
            self.rate = 0
            self._due_at = inf
        elif self._due_at == inf or (commits_wait and not self._commits_wait):
            self._due_at = now + _FIRST_AFTER_S
        elif now >= self._due_at:
            self._due_at = now + _PERIOD_S
            self.awaited_bytes = awaited_bytes
            if commits_wait or abs(rate - self.rate) > _NOTABLE_CHANGE * self.rate:
                self.rate = round(rate)
        self._commits_wait = commits_wait
