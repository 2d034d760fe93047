"""Observes one system for its metrics and messages, in the DRaaS server, a sentinel or an agent.

It outlives the restarts of the system's work within the process, so a system that cannot start is reported, with its
error.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from threefold.features.drill.reports.drill_schedule import DrillSchedule
from threefold.health.alerts.event_rules import View
from threefold.health.alerts.heartbeat import Heartbeat
from threefold.health.alerts.notifier import Notifier, receiver_of
from threefold.health.facts.fact_cache import SHORT_INTERVAL_S, SlowFacts, read_slot_bytes
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor import faults, guard_faults, system_metrics
from threefold.health.monitor.check_runner import CheckRunner
from threefold.health.monitor.fault_times import FaultTimer, StartGrace
from threefold.health.monitor.files_faults import FilesFaults
from threefold.health.monitor.loss_watch import LossWatch
from threefold.health.monitor.site_faults import SiteFaults
from threefold.health.monitor.source_fault import SourceFault
from threefold.health.monitor.state_log import StateLog
from threefold.health.monitor.system_condition import SystemCondition, WorkFailure, commits_of, condition_of
from threefold.health.monitor.writable_servers import WritableServers
from threefold.health.rules.causes import ERASED, interrupts
from threefold.health.rules.judgement import Setup, Surroundings
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.metrics import Sample
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import Report
from threefold.protect.leader.background_tasks import background_tasks
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.reports.check_results import reported
from threefold.protect.reports.erased_stores import read_contents
from threefold.protect.reports.leader_beacon import find_leader
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.wake_up import may_wake, request_wake_up

_MAX_INTERVAL_S: Final = 5.0
_MIN_INTERVAL_S: Final = 0.5
_ASKED_POLL_S: Final = 1.0
_MAX_READ_AGE_S: Final = 3.0
_CONTENTS_INTERVAL_S: Final = 10.0  # during an outage, the stores are asked this often whether they were erased
_RECOVERED_AFTER_S: Final = 30.0  # work that has run for this time has overcome its last error


@dataclass(frozen=True, slots=True)
class MonitorLimits:
    """From [alerts]. ``max_ages_s``: by snapshot, scrub and upgrade. ``drills`` gives that of a drill."""

    delay_s: float = _MAX_INTERVAL_S
    refresh_s: float = SHORT_INTERVAL_S
    max_ages_s: Mapping[str, float] = field(default_factory=dict)
    drills: DrillSchedule | None = None


class SystemMonitor:
    def __init__(self, notifier: Notifier, clock: Clock, report: Report) -> None:
        self.feed = LeaderFeed()
        self.limits = MonitorLimits()
        self.notifier = notifier
        self.source: SourceFault | None = None
        self.sites: SiteFaults | None = None
        self.files = FilesFaults((), clock, SHORT_INTERVAL_S, 0.0)
        self.setup = Setup()
        self.heartbeat: Heartbeat | None = None
        self.checks = CheckRunner((), tuple, clock)
        self.sets_up: Callable[[], bool] = lambda: False  # whether `threefold up` is setting the system up
        self.boots = False  # whether the machine's boot has started this process
        self._grace = StartGrace()
        self._clock = clock
        self._report = report
        self._access: StoreAccess | None = None
        self._failure: WorkFailure | None = None
        self._retried_at = inf  # when the work opened the stores after that failure
        self.facts = SlowFacts(clock)
        self._losses = LossWatch(report)
        self._servers = WritableServers()
        self._state_log = StateLog(report)
        self._debouncer = faults.Debouncer()
        self._timer = FaultTimer()
        self._evaluated_at = clock.monotonic()
        self._erased: Finding | None = None
        self._contents_read_at = -inf
        self._was_not_production = False
        self._went_on = False  # the guard has confirmed commits during the open fault of the protection
        self._unprotected_s = self._unprotected_for_s = 0.0

    @asynccontextmanager
    async def using(self, access: StoreAccess, primary: Callable[[str], PrimaryAddress]) -> AsyncIterator[None]:
        """Use these stores until the block ends or the next one begins. ``primary`` returns a site's address."""
        self._access = self.notifier.access = access
        self._retried_at = self._clock.monotonic()

        def conninfo() -> str:
            return primary(self._led_site() or "").dsn

        refresh = {
            "the checks": partial(self.checks.run, self.feed),
            "the ages for the metrics": partial(self._refresh_facts, access, primary),
            "the losses": partial(self._losses.run, lambda: self.feed.status, access, self.limits.refresh_s),
            "the count of a loss": partial(self._losses.count, self._leads, access, conninfo),
            "the writable servers": partial(self._servers.run, self._leads, conninfo, self._clock),
        }
        if self.source is not None:
            refresh["the state of the copy"] = partial(self.source.run, self._led_site, self._clock)
        if self.sites is not None:
            refresh["the state of the sites"] = partial(
                self.sites.run, self._led_site, access, self._idle_since, lambda: self.feed.archives
            )
        if self.heartbeat is not None:
            refresh["the heartbeat"] = partial(self.heartbeat.run, self._for_heartbeat, self._clock, self._report)
        refresh["the state of the files"] = partial(self.files.run, self._leads, access)
        try:
            async with background_tasks(refresh, self._clock, self._report):
                yield
        finally:
            if self._access is access:
                self._access = self.notifier.access = None

    def work_failed(self, failure: WorkFailure) -> None:
        """Report this as the cause, also during the next attempt, until that leads or has lasted."""
        self._failure, self._retried_at = failure, inf

    def forget_observations(self) -> None:
        """Discard what was read from the stores, before a change to other stores that may hold another log."""
        self.feed, self.facts, self._losses = LeaderFeed(), SlowFacts(self._clock), LossWatch(self._report)
        self._erased = None

    async def run(self) -> None:
        while True:
            await self._clock.sleep(min(max(self.limits.delay_s, _MIN_INTERVAL_S), _MAX_INTERVAL_S))
            await self._read_beacon()
            await self._wake_leader()
            await self._look_for_erasure()
            condition = self._evaluate()
            self._state_log.observe(condition)
            if self.notifier.channels:
                self._notify(condition)

    def _notify(self, condition: SystemCondition) -> None:
        """Give the notifier the findings that have lasted, and the reasons of the state, which show their cause."""
        state = condition.assessment
        findings = self._grace.applied(
            list(self._findings(condition)),
            state,
            sets_up=self.sets_up(),
            boots=self.boots,
            has_failed=self._failure is not None,
        )
        lasting = self._debouncer.lasting(findings, self._clock.monotonic(), self.limits.delay_s)
        ids = {each.id for each in findings if each.is_fault}
        reasons = [each for each in state.reasons if each.id not in ids and interrupts(each)]
        present, now = [*reasons, *findings], self._clock.monotonic()
        self._timer.observe(present, state.reasons, now)
        times = self._timer.times(self._clock.now().timestamp() - now)
        view = View(present, of_production=self.feed.not_production is None, leads=self._leads(), times=times)
        self.notifier.observe(lasting, view)

    def samples(self) -> Iterator[Sample]:
        yield from system_metrics.of_condition(self._evaluate())
        yield system_metrics.UNPROTECTED.of(self._unprotected_s)
        yield system_metrics.UNPROTECTED_FOR.of(self._unprotected_for_s)
        yield from system_metrics.of_leader(self.feed, self._access, self._clock.monotonic())
        yield from system_metrics.of_slow_facts(self.facts, self._max_ages_s())
        if self.feed.status and self.feed.leads(self._clock.monotonic()):
            yield from self.files.samples(commits_of(self.feed.status))
            yield from system_metrics.of_recovery(self.feed.status, self.facts, self.files.stored())
        yield from self._losses.samples(self.feed.status)
        yield from self._servers.samples()
        yield system_metrics.FAILING_CHANNELS.of(len(self.delivery_failures()))

    def delivery_failures(self) -> dict[str, str]:
        """Return for each receiver that has not accepted its last message, or the last heartbeat, the reason."""
        failures = {name: why for name, why in self.notifier.failures.items() if name in self.notifier.channels}
        if self.heartbeat and self.heartbeat.failure:
            failures["heartbeat"] = self.heartbeat.failure
        return failures

    def not_protecting(self) -> str:
        """Why this process does not protect the system; empty if it does."""
        if problem := self._evaluate().problem:
            return problem.text
        if self._failure is not None:
            return self._failure.text
        return "" if self.feed.leads(self._clock.monotonic()) else "waiting: another DRaaS server leads"

    def not_observing(self) -> str:
        if self._failure is not None and self._retried_at == inf:
            return self._failure.text
        return "" if self.feed.observes(self._clock.monotonic()) else "too few stores answer"

    def _evaluate(self) -> SystemCondition:
        """The current condition. Also counts the time without protection."""
        now, snapshots = self._clock.monotonic(), self.facts.snapshots.value
        running_s = now - self._retried_at
        if running_s > _RECOVERED_AFTER_S or (self.feed.leads(now) and self.feed.age_s(now) <= running_s):
            self._failure = None
        count = len(snapshots.times) if snapshots else None
        condition = condition_of(self.feed, now, count, self.facts.upgrade, self._failure, self._surroundings())
        elapsed, self._evaluated_at = now - self._evaluated_at, now
        self._unprotected_s += 0.0 if condition.assessment.holds else elapsed
        self._unprotected_for_s = 0.0 if condition.assessment.holds else self._unprotected_for_s + elapsed
        return condition

    def _surroundings(self) -> Surroundings:
        """Collect the facts besides the leader's status on which the system's health is judged.

        Only the leader measures the files, the sites, the copy, and the hosts. Others take its checks from its beacon.
        """
        status = self.feed.status if self._leads() else None
        published = self.feed.status.checks if self.feed.status else {}
        found = [*reported(self.feed.checks if status else published)]
        found += faults.reasons_of(self.sites.findings if self.sites else ())
        files = self.files.conditions(commits_of(status)) if status else ()
        copy = self.source.copy if self.source else None
        return Surroundings(
            setup=self.setup,
            faults=found,
            files=files,
            losses=self._losses.losses,
            hosts=self._servers.hosts,
            copy=copy,
            accept=self.checks.accepted(),
            erased=self._erased,
        )

    def _for_heartbeat(self) -> list[str] | None:
        """Return the ids of the present faults for a call of the heartbeat, or None if it must not be called.

        It is called while this process leads, a disaster would lose no more than the settings allow, and a fault could
        be reported. If no receiver works, the missing calls are the only way to say so.
        """
        snapshots = self.facts.snapshots.value
        if not self._leads() or (snapshots is not None and not snapshots.times):
            return None
        assessment, channels = self._evaluate().assessment, self.notifier.channels
        failing = {receiver_of(each) for each in assessment.reasons}
        if not assessment.holds or (channels and channels.keys() <= failing):
            return None
        return [each.id for each in assessment.reasons]

    def _findings(self, condition: SystemCondition) -> Iterator[Finding]:
        self._was_not_production |= self.feed.not_production is not None
        if self._was_not_production:  # production can have a clone's host name, and must not end the clone's fault
            yield faults.of_standing(self.feed.not_production, socket.gethostname())
        if self.feed.not_production is not None:  # the other faults are production's, whose processes report them
            return
        self._went_on = condition.health.commits.goes_on or (
            self._went_on and "protection" in self.notifier.log.open_faults()
        )
        yield faults.of_protection(condition, after_guard=self._went_on)
        if self._erased is not None:
            yield self._erased
        elif condition.problem is None and ERASED in self.notifier.log.open_faults():
            yield Finding(ERASED, Severity.OK, "two stores have the log again")
        yield from faults.of_stores(condition, self.notifier.log.open_faults())
        # Only the leader: the caches of two processes would contradict each other for minutes.
        if self.feed.status and self.feed.leads(self._clock.monotonic()):
            for each in self.files.findings(commits_of(self.feed.status), self.notifier.log.open_faults()):
                yield self.checks.unless_accepted(each) if each.severity is Severity.WARNING else each
            yield from self.checks.alerts(self.notifier.log.open_faults())
            yield from faults.of_upgrade(self.facts.upgrade_age_s(), self.limits.max_ages_s.get("upgrade", 0.0))
            yield from self._losses.findings(self.notifier.log.open_faults())
            yield from self._servers.findings()
            yield from map(self.checks.unless_accepted, faults.of_guard(commits_of(self.feed.status), self.setup))
            yield from guard_faults.left_open(self.notifier.log.open_faults(), protected=condition.problem is None)
            yield from self.source.findings if self.source else ()
            yield from map(self.checks.unless_accepted, self.sites.findings if self.sites else ())

    def _max_ages_s(self) -> Mapping[str, float]:
        schedule, drills = self.limits.drills, self.facts.drills.value
        if schedule is None:
            return self.limits.max_ages_s
        limit_s = schedule.max_age_s(drills.proven_at if drills else None, self._clock.now())
        return {**self.limits.max_ages_s, "drill": limit_s}

    def _leads(self) -> bool:
        return self._led_site() is not None

    def _led_site(self) -> str | None:
        return self.feed.status.site if self.feed.status and self.feed.leads(self._clock.monotonic()) else None

    async def _read_beacon(self) -> None:
        """Read the leader's beacon if the process's own work does not, for example while it cannot connect."""
        access, now = self._access, self._clock.monotonic()
        if access is not None and not self.feed.leads(now) and now - self.feed.read_at > _MAX_READ_AGE_S:
            with suppress(BadInput):  # an outdated key file: the state becomes unknown
                await find_leader(
                    access.stores, access.keyring, lambda copies: self.feed.read_all(copies, self._clock.monotonic())
                )

    async def _look_for_erasure(self) -> None:
        """Find out whether the stores were erased, while commits are not known to be protected."""
        access, now = self._access, self._clock.monotonic()
        if access is None or now - self._contents_read_at < _CONTENTS_INTERVAL_S or self._evaluate().problem is None:
            return
        self._contents_read_at = now
        contents = await read_contents(access.stores, self.feed.newest_epoch)
        self._erased = contents.finding(self._erased)

    async def _wake_leader(self) -> None:
        """A leader is idle only until it knows of this process."""
        access, status = self._access, self.feed.status
        if self.feed.not_production is not None:
            return
        if access is not None and status is not None and not self._leads() and may_wake(status, self._clock):
            await request_wake_up(access.stores, access.keyring, self._clock, status)

    def _idle_since(self) -> float:
        return self.feed.idle_since(self._clock.monotonic())

    async def _refresh_facts(self, access: StoreAccess, primary: Callable[[str], PrimaryAddress]) -> None:
        async def read_slot() -> float | None:
            if (known := self.feed.slot_bytes(self._clock.monotonic())) is not None:
                return known  # a login blocks the event loop for milliseconds
            return await read_slot_bytes(primary(self.feed.status.site if self.feed.status else ""))

        await self._clock.sleep(min(self.limits.refresh_s, _MAX_INTERVAL_S))  # the protection starts first
        await after_starts(self._clock)
        while True:
            began = self._clock.monotonic()
            await self.facts.refresh(access, read_slot, self.limits.refresh_s, self._idle_since())
            due = self._clock.monotonic() + min(self.limits.refresh_s, SHORT_INTERVAL_S)
            while self._clock.monotonic() < due and self.feed.checks_asked_at <= began:
                await self._clock.sleep(_ASKED_POLL_S)
            if self.feed.checks_asked_at > began:
                self.facts.make_due()
