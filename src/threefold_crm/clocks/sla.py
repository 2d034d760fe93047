"""Service-level clocks: deadlines, the remaining time, and pauses.

A clock counts either all seconds or only those within office hours. `add` and `between` are inverse functions, and all
others use them: a deadline is the start plus a number of counted seconds, a pause moves the deadline by the counted
seconds of the pause, and the remaining time is the number of counted seconds until the deadline. Office hours are
converted from local time to UTC for each day, so that days with a daylight saving change have their correct length.
 Pure.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from enum import StrEnum
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from threefold_crm.model.crm_errors import Invalid

_MAX_YEARS = 40  # of office days that are searched for one deadline


class ClockState(StrEnum):
    """The state of a clock, which pages show as a colour."""

    MET = "met"
    GREEN = "green"
    YELLOW = "yellow"  # less than a quarter of the time is left
    RED = "red"  # overdue
    PAUSED = "paused"


@dataclass(frozen=True, slots=True)
class Office:
    """Office hours. ``days``: the working days, with Monday as 0."""

    zone: str = "UTC"
    opens: time = time(9)
    closes: time = time(17)
    days: tuple[int, ...] = (0, 1, 2, 3, 4)

    def __post_init__(self) -> None:
        wrong = {}
        try:
            _zone(self.zone)
        except (ZoneInfoNotFoundError, ValueError, OSError):  # ZoneInfo reads the name as a file path
            wrong["zone"] = "must be a time zone like Europe/Berlin"
        if self.opens >= self.closes:
            wrong["closes"] = "must be later than the opening time"
        if not self.days or not set(self.days) <= set(range(7)):
            wrong["days"] = "must contain at least one day, from 0 (Monday) to 6 (Sunday)"
        if wrong:
            raise Invalid("invalid office hours", wrong)

    def spans(self, since: datetime) -> Iterator[tuple[datetime, datetime]]:
        """The periods of office hours after ``since``, in order. The first one may begin at ``since``."""
        zone = _zone(self.zone)
        day = since.astimezone(zone).date()
        for offset in range(_MAX_YEARS * 366):
            opened, closed = self._day(day + timedelta(days=offset), zone)
            if opened < closed and closed > since:
                yield max(opened, since), closed

    def _day(self, day: date, zone: tzinfo) -> tuple[datetime, datetime]:
        if day.weekday() not in self.days:
            midnight = datetime.combine(day, time(), UTC)
            return midnight, midnight  # an empty period
        opened = datetime.combine(day, self.opens, zone).astimezone(UTC)
        return opened, datetime.combine(day, self.closes, zone).astimezone(UTC)


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The state of a clock at one time.

    ``remaining``: the counted seconds until the deadline, negative if overdue. ``late``: met, but after the deadline.
    """

    state: ClockState
    due: datetime
    remaining: int
    late: bool = False


def add(start: datetime, seconds: int, office: Office | None) -> datetime:
    """The earliest instant by which ``seconds`` have been counted since ``start``."""
    start = start.astimezone(UTC)
    left = timedelta(seconds=seconds)
    if office is None or left <= timedelta():
        return start + left if office is None else start
    for begun, closed in office.spans(start):
        if left <= closed - begun:
            return begun + left
        left -= closed - begun
    raise Invalid("the deadline is too far in the future", hint="set a shorter time in the service level")


def between(start: datetime, end: datetime, office: Office | None) -> int:
    """Whole counted seconds from ``start`` to ``end``; negative where ``end`` is earlier."""
    if end < start:
        return -between(end, start, office)
    if office is None:
        return int((end - start).total_seconds())
    counted = timedelta()
    for begun, closed in office.spans(start.astimezone(UTC)):
        if begun >= end:
            break
        counted += min(closed, end) - begun
    return int(counted.total_seconds())


def due(start: datetime, minutes: int, office: Office | None = None, paused_seconds: int = 0) -> datetime:
    """The deadline of a clock that started at ``start`` and was paused for ``paused_seconds``."""
    return add(start, minutes * 60 + paused_seconds, office)


def deadline_after_pause(
    due_at: datetime, paused_at: datetime, resumed_at: datetime, office: Office | None
) -> datetime:
    """The deadline after a pause. The remaining time is the same as before it. An overdue deadline does not move."""
    if due_at <= paused_at:
        return due_at
    return add(due_at, between(paused_at, resumed_at, office), office)


def read(
    now: datetime,
    *,
    start: datetime,
    due_at: datetime,
    met_at: datetime | None = None,
    paused_at: datetime | None = None,
    paused_seconds: int = 0,
    office: Office | None = None,
) -> ClockReading:
    """The state of one clock at the time ``now``."""
    if met_at is not None:
        return ClockReading(ClockState.MET, due_at, between(met_at, due_at, office), late=met_at > due_at)
    remaining = between(paused_at or now, due_at, office)
    if paused_at is not None:
        return ClockReading(ClockState.PAUSED, due_at, remaining)
    if now >= due_at:
        return ClockReading(ClockState.RED, due_at, remaining)
    allowed = between(start, due_at, office) - paused_seconds
    return ClockReading(ClockState.YELLOW if remaining * 4 < allowed else ClockState.GREEN, due_at, remaining)


def _zone(name: str) -> tzinfo:
    return UTC if name == "UTC" else ZoneInfo(name)  # UTC works without an installed time zone database
