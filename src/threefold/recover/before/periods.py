"""Divides the past into periods that `recover --to TIME` accepts, and gaps with their cause.

A part of the log is recoverable from its oldest usable snapshot to its last moment. As in recover/plan/log_part.py, it
ends at the latest when the next part begins or has a snapshot. A part whose end cannot be read is unknown, not
recoverable. A single moment is a period without length.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Literal

from threefold.recover.before.recovery_points import RecoveryPoints

BEGINNING: Final = datetime.min.replace(tzinfo=UTC)
NOT_KEPT: Final = "the log between old copies is not kept"
END: Final = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class Period:
    """A span of time, and whether the database can be recovered to the moments in it.

    ``reason`` says why it is not recoverable. ``points`` are those of the part of the log that serves it.
    """

    since: datetime
    until: datetime
    state: Literal["recoverable", "gap", "unknown"]
    reason: str = ""
    points: RecoveryPoints | None = None
    is_single: bool = False


def periods_of(parts: Sequence[RecoveryPoints]) -> list[Period]:
    """The periods from `BEGINNING` to `END`, in order. ``parts``: oldest first; the last is the newest part."""
    periods: list[Period] = []
    reason = "it is before the oldest snapshot; earlier ones were pruned, or never taken"
    for points in parts:
        ended, cause = _end_of(points, parts[-1])
        for period in _periods_of_part(points, ended):
            reached = periods[-1].until if periods else BEGINNING
            if period.until >= (since := max(period.since, reached)):
                periods += [Period(reached, since, "gap", reason)] if since > reached else []
                periods.append(replace(period, since=since))
                reason = _reason_after(period, cause)
    if not periods:
        reason = "the stores have no snapshot yet" if parts[-1].extent else "the stores have no log yet"
    return [*periods, Period(periods[-1].until if periods else BEGINNING, END, "gap", reason)]


def period_at(periods: Sequence[Period], at: datetime) -> Period:
    """The period of a moment. Both ends of a recoverable period belong to it."""
    found = [each for each in periods if each.since <= at <= each.until]
    return next((each for each in reversed(found) if each.state == "recoverable"), found[-1])


def nearest_recoverable(periods: Sequence[Period], at: datetime) -> datetime | None:
    nearest = (min(max(at, each.since), each.until) for each in periods if each.state == "recoverable")
    return min(nearest, key=lambda each: abs(each - at), default=None)


def neighbours(periods: Sequence[Period], at: datetime) -> list[datetime]:
    """Return the last recoverable moment before ``at`` and the first after it, as far as they exist."""
    recoverable = [each for each in periods if each.state == "recoverable"]
    before = [each.until for each in recoverable if each.until < at]
    after = [each.since for each in recoverable if each.since > at]
    return [*before[-1:], *after[:1]]


def _reason_after(period: Period, end_of_part: str) -> str:
    """Return the cause of a gap that follows this period."""
    if period.is_single:
        return NOT_KEPT
    return period.reason if period.state == "gap" else end_of_part


def _periods_of_part(points: RecoveryPoints, ended: datetime) -> Iterator[Period]:
    usable, part = points.usable, points.extent.part if points.extent else None
    for single in points.singles:
        yield Period(single.stopped, single.stopped, "recoverable", points=points, is_single=True)
    own = [each for each in points.catalogue.summaries if each.part == part and not each.is_single]
    first = min(own, key=lambda each: each.stopped, default=None)
    if first and (why := points.unusable(first)):
        until = min(usable[0].stopped, ended) if usable else first.stopped
        yield Period(first.stopped, until, "gap", f"the snapshot before it is not usable: {why}")
    if usable and points.until:
        yield Period(usable[0].stopped, min(points.until, ended), "recoverable", points=points)
    elif usable:
        yield Period(usable[0].stopped, ended, "unknown", "the end of the log cannot be read", points)


def _end_of(points: RecoveryPoints, newest: RecoveryPoints) -> tuple[datetime, str]:
    """The latest time that a part of the log can serve, and the cause of the gap after it."""
    earlier = newest.extent.earlier if newest.extent else ()
    part = next((each for each in earlier if points.extent and each.number == points.extent.part), None)
    if part is None:
        return END, "the log in the stores ends before it"
    later = (each.stopped for each in points.catalogue.summaries if each.part > part.number)
    cause = f"a part of the log ended ({part.reason}), and the next one had no snapshot yet"
    return min(datetime.fromisoformat(part.ended), *later, END), cause
