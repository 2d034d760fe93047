"""Observes one system for its metrics and messages, in the DRaaS server, a sentinel or an agent.

It outlives the restarts of the system's work within the process, so a system that cannot start is reported, with its
error.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from threefold.health.alerts.event_rules import View
from threefold.health.alerts.heartbeat import Heartbeat
from threefold.health.alerts.notifier import Notifier, receiver_of
from threefold.health.alerts.replacement_alert import ReplacementAlert
from threefold.health.facts.fact_cache import FactCache, RefreshPace
from threefold.health.facts.fact_table import MONITORED, SLOT_BYTES, SNAPSHOTS, UPGRADE, upgrade_age_s, upgrade_sentence
from threefold.health.facts.store_access import StoreAccess
from threefold.health.health_feature import HealthFeatures
from threefold.health.monitor import faults, guard_faults, system_metrics
from threefold.health.monitor.check_runner import CheckRunner
from threefold.health.monitor.fault_times import FaultTimer, StartGrace
from threefold.health.monitor.files_faults import FilesFaults
from threefold.health.monitor.leader_watch import LeaderWatch, LedSite
from threefold.health.monitor.loss_watch import LossWatch
from threefold.health.monitor.state_log import StateLog
from threefold.health.monitor.system_condition import SystemCondition, WorkFailure, commits_of, condition_of
from threefold.health.monitor.writable_servers import WritableServers
from threefold.health.rules.causes import interrupts
from threefold.health.rules.judgement import Setup, Surroundings
from threefold.health.rules.protection import Commits
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.metrics import Sample
from threefold.kernel.process.start_order import after_starts
from threefold.kernel.report import Report
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.leader.background_tasks import background_tasks
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.production.primary_judgement import Judgement
from threefold.protect.production.succession import Succession
from threefold.protect.reports.check_results import ERASED, reported
from threefold.protect.reports.erased_stores import read_contents
from threefold.protect.reports.leader_beacon import find_leader
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.suspected_attack import REMOVALS_CHECK
from threefold.protect.reports.wake_up import may_wake, request_wake_up
from threefold.settings.sections.sections import Settings

_SHORT_INTERVAL_S: Final = 60.0  # for the slot, for retries, and for the facts that are urgent
_MAX_INTERVAL_S: Final = 5.0
_MIN_INTERVAL_S: Final = 0.5
_ASKED_POLL_S: Final = 1.0
_MAX_READ_AGE_S: Final = 3.0
_CONTENTS_INTERVAL_S: Final = 10.0  # during an outage, the stores are asked this often whether they were erased
_RECOVERED_AFTER_S: Final = 30.0  # work that has run for this time has overcome its last error


@dataclass(frozen=True, slots=True)
class MonitorLimits:
    """From [alerts]. ``max_ages_s``: by snapshot, scrub and upgrade."""

    delay_s: float = _MAX_INTERVAL_S
    refresh_s: float = _SHORT_INTERVAL_S
    max_ages_s: Mapping[str, float] = field(default_factory=dict)


class SystemMonitor:
    """The observations of one system. monitor_wiring.py sets the public attributes from the settings."""

    def __init__(self, notifier: Notifier, features: HealthFeatures, clock: Clock, report: Report) -> None:
        self.features = features
        self.settings: Settings | None = None  # None until they have been read
        self.feed = LeaderFeed()
        self.limits = MonitorLimits()
        self.notifier = notifier
        # Only a DRaaS server has this. A sentinel or an agent speaks about production, on whichever machine.
        self.replacement: ReplacementAlert | None = None
        self.judge: Callable[[], Awaitable[Judgement | None]] | None = None  # finds only a replaced primary
        self.watches: Sequence[LeaderWatch] = ()
        self.files = FilesFaults((), clock, _SHORT_INTERVAL_S, 0.0)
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
        self.facts = FactCache(clock)
        self._losses = LossWatch(features.losses, report)
        self._servers = WritableServers()
        self._state_log = StateLog(report)
        self._debouncer = faults.Debouncer()
        self._timer = FaultTimer()
        self._evaluated_at = clock.monotonic()
        self._erased: Finding | None = None
        self._contents_read_at = -inf
        self._searched_epoch = 0  # that of the last beacon for which `judge` was asked
        self._successor: Succession | None = None  # its answer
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

        def led_site() -> LedSite | None:
            if (name := self._led_site()) is None:
                return None
            return LedSite(
                name=name, access=access, conninfo=conninfo, idle_since=self._idle_since(), archives=self.feed.archives
            )

        refresh = {
            "the checks": partial(self.checks.run, self.feed),
            "the ages for the metrics": partial(self._refresh_facts, access, primary),
            "the losses": partial(self._losses.run, lambda: self.feed.status, access, self.limits.refresh_s),
            "the count of a loss": partial(self._losses.count, self._leads, access, conninfo),
            "the writable servers": partial(self._servers.run, self._leads, conninfo, self._clock),
        }
        for watch in self.watches:
            refresh[watch.name] = partial(watch.run, led_site, self._clock)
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
        self._failure = failure
        self._retried_at = inf

    def forget_observations(self) -> None:
        """Discard what was read from the stores, before a change to other stores that may hold another log."""
        has_led = self.feed.has_led or self.feed.follows_own_stop
        self.feed = LeaderFeed()
        self.feed.follows_own_stop = has_led
        self.facts = FactCache(self._clock)
        self._losses = LossWatch(self.features.losses, self._report)
        self._erased = None

    async def run(self) -> None:
        while True:
            await self._until_next_turn()
            await self._read_beacon()
            await self._wake_leader()
            await self._look_for_erasure()
            condition = self._evaluate()
            self._state_log.observe(condition)
            if self.notifier.channels and not await self._speaks_as_replaced():
                self._notify(condition)

    async def _until_next_turn(self) -> None:
        """Wait for the usual interval, or only until a further attack is suspected."""
        due = self._clock.monotonic() + min(max(self.limits.delay_s, _MIN_INTERVAL_S), _MAX_INTERVAL_S)
        known = self._suspected_attacks()
        while (left_s := due - self._clock.monotonic()) > 0 and self._suspected_attacks() <= known:
            await self._clock.sleep(min(left_s, _ASKED_POLL_S))

    def _suspected_attacks(self) -> set[str]:
        return {each.id for each in (*self.feed.checks.get(REMOVALS_CHECK, ()), *self.files.attacks())}

    async def _speaks_as_replaced(self) -> bool:
        """Send the one message of a replaced machine. Returns whether that takes the place of all others."""
        if self.replacement is None or self.settings is None:
            return False
        epoch = self.feed.status.epoch if self.feed.status else 0
        if self._leads():
            self._searched_epoch, self._successor = epoch, None
            self.notifier.is_muted = False
            await self.replacement.withdraw()
            return False

        # The folder also knows it while the primary is stopped.
        by = guard_files(self.settings).successor() or self._successor
        if by is None and self.judge and epoch != self._searched_epoch:
            # This beacon may be the successor's. The DRaaS server first compares the log, which takes longer.
            self._searched_epoch = epoch
            judgement = await self.judge()
            by = self._successor = judgement.standing.by if judgement else None
        self.notifier.is_muted = by is not None
        if by is not None:
            await self.replacement.tell(by)
        return by is not None

    def _notify(self, condition: SystemCondition) -> None:
        """Give the notifier the findings that have lasted, and the reasons of the state, which show their cause."""
        state = condition.assessment
        findings = self._grace.applied(
            faults.during_attack(list(self._findings(condition)), state.reasons),
            state,
            sets_up=self.sets_up(),
            boots=self.boots,
            has_failed=self._failure is not None,
        )
        lasting = self._debouncer.lasting(findings, self._clock.monotonic(), self.limits.delay_s)
        ids = {each.id for each in findings if each.is_fault}
        reasons = [each for each in state.reasons if each.id not in ids and interrupts(each)]
        present = [*reasons, *findings]
        now = self._clock.monotonic()
        self._timer.observe(present, state.reasons, now)
        times = self._timer.times(self._clock.now().timestamp() - now)
        view = View(present, of_production=self.feed.not_production is None, leads=self._leads(), times=times)
        self.notifier.observe(lasting, view)

    def samples(self) -> Iterator[Sample]:
        """Yield the metrics. They come from memory: a scrape sends no request."""
        now = self._clock.now()
        yield from system_metrics.of_condition(self._evaluate())
        yield system_metrics.UNPROTECTED.of(self._unprotected_s)
        yield system_metrics.UNPROTECTED_FOR.of(self._unprotected_for_s)
        yield from system_metrics.of_leader(self.feed, self._access, self._clock.monotonic())
        yield from system_metrics.of_facts(self.facts, self.limits.max_ages_s, now)
        if self.settings is not None:
            for feature in self.features.each:
                yield from feature.samples(self.settings, self.facts.value, now)
        if self.feed.status and self.feed.leads(self._clock.monotonic()):
            yield from self.files.samples(commits_of(self.feed.status))
            rates = self.features.rates(self.facts.value)
            yield from system_metrics.of_recovery(self.feed.status, self.facts, self.files.stored(), rates)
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
        return "" if self.feed.leads(self._clock.monotonic()) else "waiting: another protection service leads"

    def not_observing(self) -> str:
        if self._failure is not None and self._retried_at == inf:
            return self._failure.text
        return "" if self.feed.observes(self._clock.monotonic()) else "too few stores answer"

    def _evaluate(self) -> SystemCondition:
        """The current condition. Also counts the time without protection."""
        now = self._clock.monotonic()
        running_s = now - self._retried_at
        if running_s > _RECOVERED_AFTER_S or (self.feed.leads(now) and self.feed.age_s(now) <= running_s):
            self._failure = None

        snapshots = self.facts.value(SNAPSHOTS)
        count = len(snapshots.times) if snapshots else None
        upgrade = upgrade_sentence(self.facts.value(UPGRADE))
        condition = condition_of(self.feed, now, count, upgrade, self._failure, self._surroundings())

        elapsed = now - self._evaluated_at
        self._evaluated_at = now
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
        watched = [each.newest for each in self.watches]
        found += (finding for each in watched for finding in each.findings if finding.is_fault)
        files = self.files.conditions(commits_of(status)) if status else ()
        copy = next((each.copy for each in watched if each.copy), None)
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
        snapshots = self.facts.value(SNAPSHOTS)
        if not self._leads() or (snapshots is not None and not snapshots.times):
            return None
        assessment = self._evaluate().assessment
        channels = self.notifier.channels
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
            yield from self._leaders_findings(commits_of(self.feed.status), condition)

    def _leaders_findings(self, commits: Commits, condition: SystemCondition) -> Iterator[Finding]:
        open_faults = self.notifier.log.open_faults()
        unless_accepted = self.checks.unless_accepted
        for each in self.files.findings(commits, open_faults):
            yield unless_accepted(each) if each.severity is Severity.WARNING else each
        yield from self.checks.alerts(open_faults)

        age_s = upgrade_age_s(self.facts.value(UPGRADE), self._clock.now())
        yield from faults.of_upgrade(age_s, self.limits.max_ages_s.get("upgrade", 0.0))
        yield from self._losses.findings(open_faults)
        yield from self._servers.findings()
        yield from map(unless_accepted, faults.of_guard(commits, self.setup))
        yield from guard_faults.left_open(open_faults, protected=condition.problem is None)
        for watch in self.watches:
            yield from watch.newest.alerts
            yield from map(unless_accepted, watch.newest.findings)

    def _leads(self) -> bool:
        return self._led_site() is not None

    def _led_site(self) -> str | None:
        return self.feed.status.site if self.feed.status and self.feed.leads(self._clock.monotonic()) else None

    async def _read_beacon(self) -> None:
        """Read the leader's beacon if the process's own work does not, for example while it cannot connect."""
        access = self._access
        now = self._clock.monotonic()
        if access is not None and not self.feed.leads(now) and now - self.feed.read_at > _MAX_READ_AGE_S:
            with suppress(BadInput):  # an outdated key file: the state becomes unknown
                await find_leader(
                    access.stores, access.keyring, lambda copies: self.feed.read_all(copies, self._clock.monotonic())
                )

    async def _look_for_erasure(self) -> None:
        """Find out whether the stores were erased, while commits are not known to be protected."""
        access = self._access
        now = self._clock.monotonic()
        if access is None or now - self._contents_read_at < _CONTENTS_INTERVAL_S or self._evaluate().problem is None:
            return
        self._contents_read_at = now
        contents = await read_contents(access.stores, self.feed.newest_epoch)
        self._erased = contents.finding(self._erased)

    async def _wake_leader(self) -> None:
        """A leader is idle only until it knows of this process."""
        access = self._access
        status = self.feed.status
        if self.feed.not_production is not None:
            return
        if access is not None and status is not None and not self._leads() and may_wake(status, self._clock):
            await request_wake_up(access.stores, access.keyring, self._clock, status)

    def _idle_since(self) -> float:
        return self.feed.idle_since(self._clock.monotonic())

    async def _refresh_facts(self, access: StoreAccess, primary: Callable[[str], PrimaryAddress]) -> None:
        """Read the facts when they are due, and all of them when `threefold check` asks for that."""

        def active_primary() -> PrimaryAddress:
            return primary(self.feed.status.site if self.feed.status else "")

        await self._clock.sleep(min(self.limits.refresh_s, _MAX_INTERVAL_S))  # the protection starts first
        await after_starts(self._clock)
        while True:
            began = self._clock.monotonic()
            turn_s = min(self.limits.refresh_s, _SHORT_INTERVAL_S)
            pace = RefreshPace(self.limits.refresh_s, self._idle_since())
            await asyncio.gather(
                self.facts.refresh(SLOT_BYTES, RefreshPace(turn_s), self.feed.slot_bytes(began), active_primary),
                *(self.facts.refresh(fact, pace, access) for fact in (*MONITORED, *self.features.facts)),
            )

            due = self._clock.monotonic() + turn_s
            while self._clock.monotonic() < due and self.feed.checks_asked_at <= began:
                await self._clock.sleep(_ASKED_POLL_S)
            if self.feed.checks_asked_at > began:
                self.facts.make_due()
