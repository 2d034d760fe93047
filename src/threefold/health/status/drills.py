"""Derives whether a drill is overdue or has failed, by the rules of the monitoring."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from threefold.features.drill.reports.drill_schedule import DrillHistory, DrillSchedule, Due
from threefold.health.facts.fact_table import Drills
from threefold.health.monitor.faults import of_drills, uses_drills
from threefold.kernel.output.finding import Finding


@dataclass(frozen=True, slots=True)
class DrillStatus:
    """A system that has neither run nor scheduled a drill has no ``faults``."""

    history: DrillHistory
    due: Due
    faults: tuple[Finding, ...]


def drill_status(drills: Drills, schedule: DrillSchedule, now: datetime) -> DrillStatus:
    history = drills.history
    findings = of_drills(drills, schedule, now) if uses_drills(drills, schedule) else []
    return DrillStatus(history, schedule.due(history, now), tuple(each for each in findings if each.is_fault))
