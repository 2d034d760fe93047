"""The part of `threefold status` about drills: whether one is overdue, or has failed."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from rich.markup import escape

from threefold.assembly.bootstrap.reports import schedule_of
from threefold.assembly.bootstrap.status import Observed
from threefold.assembly.settings.sections import Settings
from threefold.operations.drill.reports.schedule import day_of
from threefold.operations.drill.reports.wording import reservation
from threefold.operations.monitoring.faults import Finding, of_failed_drill, of_tasks


def faults(settings: Settings, observed: Observed, now: datetime) -> list[Finding]:
    """The faults that the monitoring reports. A system that has neither run nor scheduled a drill has none here."""
    drills = observed.drills
    if drills is None or not (drills.history.passed or drills.history.attempts or settings.drill.next_due):
        return []
    limit_s = schedule_of(settings).max_age_s(drills.proven_at, now)
    overdue = of_tasks({"drill": now.timestamp() - drills.proven}, {"drill": limit_s})
    return [each for each in (*of_failed_drill(drills), *overdue) if each.present]


def facts(settings: Settings, observed: Observed, now: datetime) -> dict[str, Any]:
    if (drills := observed.drills) is None:
        return {"drills": None}
    passed, found = drills.history.passed, faults(settings, observed, now)
    return {
        "drills": {
            "last_passed": passed and passed.began_at,
            "deviations": passed and passed.deviations,
            "next_due": day_of(schedule_of(settings).due(drills.history, now).next_due),
            "overdue": any(each.fault == "drill" for each in found),
            "failed": drills.history.failed is not None,
        }
    }


def human(settings: Settings, observed: Observed, now: datetime) -> list[str]:
    if observed.drills is None:
        return []
    if found := faults(settings, observed, now):
        texts = [f"[yellow]{escape(each.text[:1].upper() + each.text[1:])}[/]" for each in found]
        return [*texts, f"  [bold]hint:[/] {found[0].hint}"]
    history = observed.drills.history
    if history.passed is None:
        return ["No drill has passed yet. To prove the recovery: threefold drill run"]
    passed = f"Last drill passed on {day_of(history.passed.began)}{reservation(history.passed)}."
    return [f"{passed} {schedule_of(settings).due(history, now).text}"]
