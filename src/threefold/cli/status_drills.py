"""The part of `threefold status` about drills: whether one is overdue, or has failed."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from rich.markup import escape

from threefold.bootstrap.reports import schedule_of
from threefold.cli.status_observe import Observed
from threefold.drill.reports.schedule import day_of
from threefold.monitoring.faults import Finding, of_failed_drill, of_tasks
from threefold.settings.sections import Settings


def faults(settings: Settings, observed: Observed, now: datetime) -> list[Finding]:
    """The faults that the monitoring reports. Before the first drill, the time counts from the database's creation."""
    if (drills := observed.drills) is None:
        return []
    schedule, passed_at = schedule_of(settings), drills.proven_at
    limit_s = schedule.max_age_s(passed_at, now)
    findings = list(of_failed_drill(drills))
    if passed_at or schedule.overdue_at(None) or _database_age_s(observed, now) > limit_s:
        findings += of_tasks({"drill": now.timestamp() - drills.proven}, {"drill": limit_s})
    return [each for each in findings if each.present]


def _database_age_s(observed: Observed, now: datetime) -> float:
    """initdb puts its time into the upper half of the system identifier."""
    created = observed.leader.system_identifier >> 32 if observed.leader else 0
    return (now - datetime.fromtimestamp(created, UTC)).total_seconds() if created > 0 else 0.0


def facts(settings: Settings, observed: Observed, now: datetime) -> dict[str, Any]:
    if (drills := observed.drills) is None:
        return {"drills": None}
    passed, found = drills.history.passed, faults(settings, observed, now)
    return {
        "drills": {
            "last_passed": passed and passed.began_at,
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
    return [f"Last drill passed on {day_of(history.passed.began)}. {schedule_of(settings).due(history, now).text}"]
