"""Connects the systems of a process to its metrics endpoint and to the channels of [alerts]."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Final

import psutil

from threefold.health.alerts.alerts_wiring import check_secrets, heartbeat_url
from threefold.health.alerts.heartbeat import Heartbeat
from threefold.health.alerts.notifiers import apply_settings, new_notifier
from threefold.health.alerts.replacement_alert import ReplacementAlert
from threefold.health.facts.fact_table import access_of
from threefold.health.health_feature import HealthFeatures
from threefold.health.monitor.check_runner import CheckRunner
from threefold.health.monitor.endpoint import Endpoint, serve_metrics
from threefold.health.monitor.files_faults import FilesFaults
from threefold.health.monitor.leader_watch import ArchiverWatch
from threefold.health.monitor.system_condition import WorkFailure
from threefold.health.monitor.system_monitor import MonitorLimits, SystemMonitor
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judged_sets import wanted_sets
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Origin
from threefold.kernel.output.remedy import Command
from threefold.kernel.process.planned import SetUpMark
from threefold.kernel.process.stop_mark import STOP_MARK
from threefold.kernel.report import log_event
from threefold.protect.components import Components, primary_of, site_dsn
from threefold.protect.leader.background_tasks import background_tasks
from threefold.protect.leader.production_choice import judge_despite
from threefold.protect.production.primary_judgement import too_few_stores
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.store_memory import recall
from threefold.settings.sections.sections import Settings

_BOOT_S: Final = 180.0


class Monitors:
    """The monitors of one process's systems."""

    def __init__(self, process: str, endpoint: Endpoint, features: HealthFeatures) -> None:
        self._features = features
        self.endpoint = endpoint
        self._process = process
        self._systems: dict[str, SystemMonitor] = {}
        self._settings: dict[str, Settings] = {}
        self._open_stores: dict[str, AsyncExitStack] = {}

    @asynccontextmanager
    async def system(self, name: str) -> AsyncIterator[Callable[[Exception], None]]:
        """Report this system until the block ends, whether or not its work runs. Yields a callback for its errors."""
        clock = SystemClock()
        notifier = new_notifier(name, self._process, clock)
        monitor = self._systems[name] = SystemMonitor(notifier, self._features, clock, log_event)
        not_ready = monitor.not_protecting if self._process == "protect" else monitor.not_observing
        try:
            with self.endpoint.publishing(monitor.samples, not_ready, system=name):
                async with background_tasks(
                    {"the monitoring": monitor.run, "the alerts": notifier.run}, clock, log_event
                ):
                    yield lambda error: monitor.work_failed(_failure(self._process, error))
        finally:
            del self._systems[name]
            self._settings.pop(name, None)
            await self._replace_stores(name, None)

    @asynccontextmanager
    async def observing(
        self,
        settings: Settings,
        opening: AbstractAsyncContextManager[Components],
        checks: Callable[[SystemMonitor, Components], CheckRunner] | None = None,
    ) -> AsyncIterator[tuple[Components, LeaderFeed]]:
        """Enter ``opening``, and monitor through its stores. The settings also apply if that fails.

        The stores stay open after the block, until the next ones are open or the system ends. Between two runs of its
        work, the monitor needs them to read the leader's status, and the notifier to avoid duplicate messages.

        A process that can lead gives the function that builds its ``checks``.
        """
        name = settings.system.name
        monitor = self._systems[name]
        if self._settings.get(name, settings).store != settings.store:
            monitor.judge = None
            await self._replace_stores(name, None)
            monitor.forget_observations()
        self._settings[name] = settings
        _configure(monitor, settings)
        if self._process == "protect":
            monitor.replacement = ReplacementAlert(monitor.notifier, settings, SystemClock())
        monitor.feed.remembered_epoch = recall(settings).epoch
        async with AsyncExitStack() as stack:
            parts = await stack.enter_async_context(opening)
            monitor.judge = partial(judge_despite, too_few_stores(), parts)
            monitor.checks = (
                checks(monitor, parts) if checks else CheckRunner((), lambda: settings.system.accept, parts.clock)
            )
            await stack.enter_async_context(
                monitor.using(access_of(parts), lambda site: primary_of(settings, site_dsn(settings, site)))
            )
            await self._replace_stores(name, stack.pop_all())
        yield parts, monitor.feed

    def feed(self, name: str) -> LeaderFeed:
        """Return the feed of a system's monitor, also if its stores could not be opened."""
        return self._systems[name].feed

    async def _replace_stores(self, name: str, new: AsyncExitStack | None) -> None:
        previous = self._open_stores.pop(name, None)
        if new is not None:
            self._open_stores[name] = new
        if previous is not None:
            await previous.aclose()


@asynccontextmanager
async def monitoring(
    process: str, system: str | None, listen: str | None, features: HealthFeatures
) -> AsyncIterator[Monitors]:
    """Serve the metrics of a process. Without ``system``, the caller adds systems with `Monitors.system`."""
    async with serve_metrics(process, system or "all", listen, log_event) as endpoint:
        monitors = Monitors(process, endpoint, features)
        async with monitors.system(system) if system else nullcontext():
            yield monitors


def _failure(process: str, error: Exception) -> WorkFailure:
    """Describe a process's error for the monitoring.

    Other errors than a ThreefoldError are named only by their type, because their text may contain a secret.
    """
    protects = process == "protect"
    own = Origin.SERVICE if protects else None
    if isinstance(error, ThreefoldError):
        hint = error.hint or Command("check")
        return WorkFailure(process, error.message, hint, protects, error.origin or own)
    return WorkFailure(process, type(error).__name__, "see `system failed` in its log", protects, own)


def _is_started_by_boot() -> bool:
    """Decide whether this is a service that has started within minutes of systemd itself."""
    with suppress(psutil.Error):
        return STOP_MARK in os.environ and psutil.Process().create_time() - psutil.Process(1).create_time() < _BOOT_S
    return False


def _configure(monitor: SystemMonitor, settings: Settings) -> None:
    alerts = settings.alerts
    max_ages = {
        "snapshot": alerts.max_snapshot_age,
        "scrub": alerts.max_scrub_age,
        "upgrade": alerts.max_upgrade_age,
    }
    max_ages_s = {task: age.total_seconds() for task, age in max_ages.items()}
    delay_s = alerts.delay.total_seconds()
    refresh_s = alerts.refresh.total_seconds()

    monitor.settings = settings
    monitor.limits = MonitorLimits(delay_s, refresh_s, max_ages_s)
    apply_settings(monitor.notifier, settings, SystemClock())
    monitor.sets_up = SetUpMark(settings.folder, SystemClock()).holds
    monitor.boots = _is_started_by_boot()
    monitor.setup = setup_of(settings)
    of_features = [watch for each in monitor.features.each for watch in each.watches(settings)]
    monitor.watches = [*of_features, ArchiverWatch(refresh_s)]
    monitor.heartbeat = Heartbeat(lambda: heartbeat_url(settings), delay_s) if alerts.heartbeat else None
    monitor.files = FilesFaults(wanted_sets(settings), SystemClock(), refresh_s, alerts.max_files_lag.total_seconds())
    try:
        if alerts.faults:
            check_secrets(settings)
    except ThreefoldError as error:
        log_event("cannot send alerts", level="error", **error.for_log())
