"""Connects the systems of a process to its metrics endpoint and to the channels of [alerts]."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

from threefold.bootstrap.alerts import channels_of, check_secrets
from threefold.bootstrap.components import Components, primary_of
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.monitoring.endpoint import Endpoint, serve_metrics
from threefold.monitoring.notifier import Notifier
from threefold.monitoring.source_fault import SourceFault
from threefold.monitoring.stored_facts import StoreAccess
from threefold.monitoring.system_monitor import MonitorLimits, SystemMonitor
from threefold.protect.background import background_tasks
from threefold.protect.leader_feed import LeaderFeed
from threefold.protect.protection import Reason
from threefold.settings.sections import Settings
from threefold.telemetry import report


class Monitors:
    """The monitors of one process's systems."""

    def __init__(self, process: str, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._process = process
        self._systems: dict[str, SystemMonitor] = {}
        self._settings: dict[str, Settings] = {}

    @asynccontextmanager
    async def system(self, name: str) -> AsyncIterator[None]:
        """Report this system until the block ends, whether or not its work runs."""
        clock = SystemClock()
        notifier = Notifier(name, f"threefold {self._process} on {socket.gethostname()}", clock, report)
        monitor = self._systems[name] = SystemMonitor(notifier, clock, report)
        not_ready = monitor.not_protecting if self._process == "protect" else monitor.not_observing
        try:
            with self.endpoint.publishing(monitor.samples, not_ready, system=name):
                async with background_tasks({"the monitoring": monitor.run, "the alerts": notifier.run}, clock, report):
                    yield
        finally:
            del self._systems[name]
            self._settings.pop(name, None)

    @asynccontextmanager
    async def observing(
        self, settings: Settings, opening: AbstractAsyncContextManager[Components]
    ) -> AsyncIterator[tuple[Components, LeaderFeed]]:
        """Enter ``opening``, and monitor through its stores. The settings also apply if that fails."""
        name = settings.system.name
        monitor = self._systems[name]
        if self._settings.get(name, settings).store != settings.store:
            monitor.forget_observations()
        self._settings[name] = settings
        _configure(monitor, settings)
        dsns = {site.name: site.dsn for site in settings.sites()}
        async with opening as parts:
            access = StoreAccess(parts.stores, parts.keyring, parts.health, parts.clock)
            async with monitor.using(access, lambda site: primary_of(settings, dsns.get(site))):
                yield parts, monitor.feed


@asynccontextmanager
async def monitoring(process: str, system: str | None, listen: str | None) -> AsyncIterator[Monitors]:
    """Serve the metrics of a process. Without ``system``, the caller adds systems with `Monitors.system`."""
    async with serve_metrics(process, system or "all", listen, report) as endpoint:
        monitors = Monitors(process, endpoint)
        async with monitors.system(system) if system else nullcontext():
            yield monitors


def _source_fault(settings: Settings) -> SourceFault | None:
    if settings.source is None:
        return None
    from threefold.bootstrap.source import copy_condition  # noqa: PLC0415 - only with [source]

    async def measure(site: str) -> tuple[Reason, ...]:
        dsn = next((each.dsn for each in settings.sites() if each.name == site), None)
        return (await copy_condition(settings, dsn, timeout_s=15)).faults

    return SourceFault(measure, 3 * settings.source.interval.total_seconds())


def _configure(monitor: SystemMonitor, settings: Settings) -> None:
    alerts = settings.alerts
    max_ages = {
        "snapshot": alerts.max_snapshot_age,
        "scrub": alerts.max_scrub_age,
        "drill": alerts.max_drill_age,
        "upgrade": alerts.max_upgrade_age,
    }
    max_ages_s = {task: age.total_seconds() for task, age in max_ages.items()}
    monitor.limits = MonitorLimits(alerts.delay.total_seconds(), alerts.refresh.total_seconds(), max_ages_s)
    monitor.notifier.channels = channels_of(settings) if alerts.faults else {}
    monitor.source = _source_fault(settings) if monitor.notifier.channels else None
    try:
        if alerts.faults:
            check_secrets(settings)
    except ThreefoldError as error:
        report("cannot send alerts", level="error", reason=error.message, hint=error.hint)
