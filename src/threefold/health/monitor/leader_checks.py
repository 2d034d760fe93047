"""Connects the list of checks to the monitor of a DRaaS server."""

from __future__ import annotations

from pathlib import Path

from threefold.health.checks.check_list import checks_of
from threefold.health.checks.context import Context
from threefold.health.checks.settings_file import SettingsFile
from threefold.health.monitor.check_runner import CheckRunner
from threefold.health.monitor.system_monitor import SystemMonitor
from threefold.health.rules.judged_sets import wanted_sets
from threefold.protect.components import Components, primary_of
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.reports.survival import Kept
from threefold.settings.sections.sections import Settings


def leader_checks(file: Path, monitor: SystemMonitor, parts: Components) -> CheckRunner:
    """Return the runner of all checks, for a process with this settings file."""
    settings = parts.settings

    def primary() -> PrimaryAddress:
        return monitor.feed.primary or primary_of(settings)

    def follow_sets(present: Settings) -> None:
        """Watch the sets of files that the settings have now, so that a new one needs no restart of the leader."""
        monitor.files.follow(wanted_sets(present))
        monitor.feed.awaited_agents = present.files_standbys

    def publish(keeping: tuple[Kept, ...]) -> None:
        monitor.feed.keeping = keeping

    context = Context(
        parts=parts,
        primary=primary,
        read_fact=monitor.facts.read_kept,
        file=SettingsFile(file, settings, follow_sets),
        own_status=lambda: monitor.feed.status,
        feed=monitor.feed,
        on_keeping=publish,
        delivery_failures=monitor.delivery_failures,
    )
    return CheckRunner(checks_of(context, monitor.features), context.accepted, parts.clock)
