"""Builds a process's notifier, and gives it the receivers of [alerts]."""

from __future__ import annotations

import socket

from threefold.health.alerts.alerts_wiring import channels_of
from threefold.health.alerts.event_rules import EventRules
from threefold.health.alerts.local_log import LocalLog
from threefold.health.alerts.notifier import Grouping, Notifier
from threefold.health.rules.health_settings import setup_of
from threefold.kernel.clock import Clock
from threefold.kernel.output.hints import Shell
from threefold.kernel.output.user_shell import any_shell
from threefold.kernel.report import log_event
from threefold.protect.guard.guard_wiring import guard_files
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings


def new_notifier(system: str, verb: str, clock: Clock) -> Notifier:
    """Create the notifier of `threefold VERB`, without receivers."""
    return Notifier(system, f"threefold {verb} on {socket.gethostname()}", clock, log_event)


def apply_settings(notifier: Notifier, settings: Settings, clock: Clock) -> None:
    """Apply [alerts] to a notifier."""
    alerts = settings.alerts
    notifier.channels = channels_of(settings) if alerts.faults else {}
    grouped = frozenset(filter(alerts.is_grouped, notifier.channels))
    if not grouped:
        notifier.grouping = None
        return
    # A failing system applies its settings at each attempt, which must not restart the rules' waits.
    rules = notifier.grouping.rules if notifier.grouping else EventRules()
    rules.setup = setup_of(settings)
    rules.reminder_s = alerts.reminder.total_seconds()
    file = deployment_of(settings).settings_file
    shell = any_shell(file) if file else Shell()
    notifier.grouping = Grouping(grouped, rules, LocalLog(guard_files(settings), clock), shell)
    notifier.grouping.local.reserve()
