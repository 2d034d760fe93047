"""Derives whether a drill is overdue or has failed, by the rules of the monitoring."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from threefold.kernel.finding import Finding
from threefold.operations.drill.reports.schedule import DrillSchedule, Due, History
from threefold.operations.monitoring.faults import of_failed_drill, of_tasks
from threefold.operations.monitoring.stored_facts import Drills


@dataclass(frozen=True, slots=True)
class DrillStatus:
    """A system that has neither run nor scheduled a drill has no ``faults``."""

    history: History
    due: Due
    faults: tuple[Finding, ...]


def drill_status(drills: Drills, schedule: DrillSchedule, now: datetime) -> DrillStatus:
    history = drills.history
    overdue = of_tasks({"drill": now.timestamp() - drills.proven}, {"drill": schedule.max_age_s(drills.proven_at, now)})
    findings = (*of_failed_drill(drills), *overdue) if history.passed or history.attempts or schedule.next_due else ()
    return DrillStatus(history, schedule.due(history, now), tuple(each for each in findings if each.is_fault))
