"""Builds the archive of drill reports and the drill schedule from the settings."""

from __future__ import annotations

from pathlib import Path

from threefold.features.drill.reports.archive import ReportArchive
from threefold.features.drill.reports.drill_schedule import DrillSchedule
from threefold.protect.components import Components
from threefold.settings.sections.sections import Settings


def schedule_of(settings: Settings) -> DrillSchedule:
    return DrillSchedule(settings.drill.every, settings.drill.next_due, settings.alerts.max_drill_age)


def reports_folder(settings: Settings) -> Path:
    """Each system has a subfolder, because the settings of several systems can be in one folder."""
    return settings.path(settings.drill.reports) / settings.system.name


def archive_of(parts: Components, folder: Path | None = None) -> ReportArchive:
    """Build the archive of the system's drill reports. ``folder`` replaces the folder of the settings."""
    settings = parts.settings
    return ReportArchive(
        folder or reports_folder(settings),
        settings.system.name,
        schedule_of(settings),
        stores=parts.stores,
        keyring=parts.keyring,
        clock=parts.clock,
    )
