"""Which employees have a case open, and which of them write a reply. Pure, and kept in memory only.

Each process holds the visits of all processes: change_hub.py sends them with NOTIFY. A visit expires unless its owner
repeats it, so the visits of a process that was killed disappear.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final
from uuid import UUID

REPEAT_INTERVAL_S: Final = 10.0
LIFETIME_S: Final = 25.0


@dataclass(frozen=True, slots=True)
class CaseVisit:
    """An open page of a case. ``page``: an id of its live stream, or `WRITING` for the user's reply."""

    case: UUID
    user: UUID
    name: str
    page: str


WRITING: Final = "writing"


class CasePresence:
    def __init__(self) -> None:
        self._expiry: dict[UUID, dict[CaseVisit, float]] = {}  # by case
        self._swept_at = 0.0

    def set(self, visit: CaseVisit, now: float, *, present: bool) -> None:
        """Start, repeat or end a visit."""
        self._expiry.setdefault(visit.case, {})[visit] = now + LIFETIME_S if present else now
        if now - self._swept_at > LIFETIME_S:
            self._swept_at = now
            current = {case: self._current(case, now) for case in self._expiry}
            self._expiry = {case: visits for case, visits in current.items() if visits}

    def others(self, case: UUID, user: UUID | None, now: float) -> list[tuple[str, bool]]:
        """The names of the other users who have the case open, and whether each one is writing."""
        visits = [visit for visit in self._current(case, now) if visit.user != user]
        writers = {visit.user for visit in visits if visit.page == WRITING}
        viewers = {visit.user: visit.name for visit in visits if visit.page != WRITING}
        return sorted((name, id_ in writers) for id_, name in viewers.items())

    def _current(self, case: UUID, now: float) -> dict[CaseVisit, float]:
        return {visit: until for visit, until in self._expiry.get(case, {}).items() if until > now}
