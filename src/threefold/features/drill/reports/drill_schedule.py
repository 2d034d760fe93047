"""Decides when a drill is due, when it is overdue, and when a failed one is tried again. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Final

from threefold.features.drill.reports.report_summary import ReportSummary
from threefold.recover.estimate.estimate import DEFAULT_RATES, Rates

_MAX_EARLY: Final = timedelta(hours=1)  # a daily timer does not fire at the same second each day
_MAX_GRACE: Final = timedelta(days=2)  # for the daily timer, and for the drill itself
_MAX_CLOCK_ERROR: Final = timedelta(days=1)
_RETRY_DAYS: Final = (1, 2, 4, 7)


@dataclass(frozen=True, slots=True)
class DrillHistory:
    """The recent drills, as far as the schedule depends on them.

    ``passed`` is the newest passed drill. ``attempts`` holds the failed and stopped drills after it, oldest first.
    """

    passed: ReportSummary | None = None
    attempts: tuple[ReportSummary, ...] = ()

    @classmethod
    def of(cls, summaries: Iterable[ReportSummary]) -> DrillHistory:
        ordered = sorted(_without_postdated(summaries), key=lambda each: (each.began, each.number))
        last = max((index for index, each in enumerate(ordered) if each.outcome == "passed"), default=-1)
        return cls(ordered[last] if last >= 0 else None, tuple(ordered[last + 1 :]))

    @property
    def passed_at(self) -> datetime | None:
        return self.passed.began if self.passed else None

    @property
    def rates(self) -> Rates:
        """The rates for estimating a recovery. Each passed drill hands on those that it could not measure itself."""
        return self.passed.rates if self.passed else DEFAULT_RATES

    @property
    def failed(self) -> ReportSummary | None:
        """The newest failed drill, unless one has passed since. A stopped drill proves nothing."""
        return next((each for each in reversed(self.attempts) if each.outcome == "failed"), None)


@dataclass(frozen=True, slots=True)
class Due:
    """The decision whether `drill run --if-due` starts a drill now (``run``), with the reason in ``text``."""

    run: bool
    text: str
    next_due: datetime


@dataclass(frozen=True, slots=True)
class DrillSchedule:
    """Decides when the next drill is due, and when it is overdue.

    ``every`` and ``next_due`` come from [drill]. ``max_age`` is [alerts] max_drill_age, if it is set; zero means never
    overdue.
    """

    every: timedelta
    next_due: date | None = None
    max_age: timedelta | None = None

    def due_at(self, passed_at: datetime | None) -> datetime | None:
        """Return when the next drill is due, given the time of the last passed one.

        Returns None if no drill has passed and no day is set, so that a drill is due now.
        """
        if self.next_due is not None:
            day = datetime.combine(self.next_due, time(), UTC)
            if passed_at is None or passed_at < day - self._early:
                return day
        return None if passed_at is None else passed_at + self.every

    def overdue_at(self, passed_at: datetime | None) -> datetime | None:
        """When the alert begins. None: never, or there is no time to count from."""
        if self.max_age is not None:
            return passed_at + self.max_age if passed_at and self.max_age else None
        due_at = self.due_at(passed_at)
        return due_at and due_at + self._grace

    def max_age_s(self, passed_at: datetime | None, now: datetime) -> float:
        """The age from which the newest passed drill is overdue. 0: none, as before the day of the first drill."""
        if self.max_age is not None:
            return self.max_age.total_seconds()
        overdue_at = self.overdue_at(passed_at)
        if overdue_at and passed_at:
            return (overdue_at - passed_at).total_seconds()
        return 0.0 if overdue_at and now < overdue_at else (self.every + self._grace).total_seconds()

    def due(self, history: DrillHistory, now: datetime) -> Due:
        """A failed drill is repeated until one passes, after 1, 2 and 4 days, and then every week."""
        newest = history.attempts[-1] if history.attempts else history.passed
        if newest is not None and newest.began > now + _MAX_CLOCK_ERROR:
            return Due(True, f"A drill is due: the last one is dated {day_of(newest.began)}, in the future.", now)
        due_at = self.due_at(history.passed_at) or now
        is_due = now >= due_at - self._early
        if history.attempts and (is_due or history.failed):
            last = history.attempts[-1]
            failures = sum(each.outcome == "failed" for each in history.attempts)
            days = _RETRY_DAYS[min(max(failures, 1), len(_RETRY_DAYS)) - 1]
            retry_at = last.began + min(timedelta(days=days), self.every)
            text = f"The drill of {day_of(last.began)} {'failed' if last.outcome == 'failed' else 'was stopped'}."
            if now >= retry_at - self._early:
                return Due(True, f"{text} The next attempt is due now.", due_at)
            return Due(False, f"{text} The next attempt is due on {day_of(retry_at)}.", due_at)
        if not is_due:
            return Due(False, f"The next drill is due on {day_of(due_at)}.", due_at)
        since = f"A drill is due since {day_of(due_at)}."
        return Due(True, since if history.passed else "A drill is due: none has passed yet.", due_at)

    @property
    def _early(self) -> timedelta:
        return min(_MAX_EARLY, self.every / 10)

    @property
    def _grace(self) -> timedelta:
        return min(_MAX_GRACE, self.every / 4)


def _without_postdated(summaries: Iterable[ReportSummary]) -> list[ReportSummary]:
    """Leave out each report that is dated long after the newest one that follows it: its clock was ahead."""
    latest: dict[str, datetime] = {}  # by name: the date of the report that ends its chain
    plausible = []
    for summary in sorted(summaries, key=lambda each: each.number, reverse=True):
        limit = latest.get(summary.name, summary.began)
        if summary.began <= limit + _MAX_CLOCK_ERROR:
            plausible.append(summary)
        for link in summary.previous:
            latest.setdefault(link.name, limit)
    return plausible


def day_of(at: datetime) -> str:
    return at.astimezone(UTC).date().isoformat()
