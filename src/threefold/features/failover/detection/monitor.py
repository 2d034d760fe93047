"""A monitor: probes every site's PostgreSQL and the stores, and compiles a report.

A sentinel publishes its report. An agent evaluates its own report together with those of the other monitors
(`SiteDiagnoser`). Both monitor *every* site's PostgreSQL, whichever is active, so a switch needs no change of the
monitors.

Test commits are made only on the server that the DRaaS server streams from: its beacon shows the same timeline and
site. An old primary that has come back is probed without commits.

A calm monitor sends fewer requests to the stores. A monitor is calm when the active primary, the leader and the stores
have worked for `CALM_AFTER_S`, and no probe has changed its result. The probes of PostgreSQL keep their pace, and the
first late answer ends the calm. So the time until a site is given up is the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from threefold.features.failover.detection.diagnosis import Diagnosis, DiagnosisKind
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.monitoring_session import ServerState
from threefold.features.failover.detection.postgres_monitor import WRITE_INTERVAL_S, PostgresMonitor, SiteMonitor
from threefold.features.failover.detection.site_detector import AwakeClock, SiteDetector
from threefold.features.failover.detection.store_monitor import StoreMonitor, report_beacon
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.features import Feature, FeatureGate
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.reports.leader_beacon import PERIOD_S, LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.store_writes import StoreWrites
from threefold.protect.sites import monitor_report
from threefold.protect.sites.monitor_report import (
    CALM_INTERVAL_S,
    REPORT_INTERVAL_S,
    LeaderObservation,
    MonitorReport,
    ProbeResult,
    ServerCondition,
)
from threefold.storage.stores.store import ObjectStore

CALM_AFTER_S: Final = 30.0
_MAX_ANSWER_AGE_S: Final = 0.9  # a query is sent every half second

_CLOCK_INTERVAL_S: Final = 0.25  # half of the longest step that the awake clock counts
_GATE_INTERVAL_S: Final = 600.0
_DIAGNOSIS_INTERVAL_S: Final = 0.2


class Calm:
    """Tracks for how long a monitor has seen everything work without a change."""

    def __init__(self) -> None:
        self._results: object = None
        self._since = 0.0

    def observe(self, report: MonitorReport, leader: LeaderStatus | None, now: float) -> bool:
        """Record the monitor's own latest ``report``, and return whether the monitor is calm.

        Any fault or changed result starts the wait of `CALM_AFTER_S` again.
        """
        sites = [(each.host, each.process, each.sql, each.condition, each.timeline) for each in report.sites.values()]
        results = sites, report.draas.epoch
        if results != self._results or leader is None or not _all_work(report, leader):
            self._results, self._since = results, now
        return now - self._since >= CALM_AFTER_S


def _all_work(report: MonitorReport, leader: LeaderStatus) -> bool:
    """Tell whether the primary, the DRaaS server and all stores work and answer promptly, as a calm requires."""
    primary = report.of(leader.site)
    return (
        {primary.sql, primary.process, report.draas.seen, *report.stores.values()} == {ProbeResult.OK}
        and primary.condition is ServerCondition.SERVING
        and primary.write in {ProbeResult.OK, ProbeResult.UNKNOWN}
        and (primary.sql_age_s or 0.0) <= _MAX_ANSWER_AGE_S
        and leader.state == "streaming"
        and all(age < 1.5 * PERIOD_S for age in leader.accepted_s.values())
    )


@dataclass(frozen=True, slots=True)
class MonitorId:
    """The identity of a monitor and its site. ``run`` is new for every process (Clock.new_id)."""

    name: str
    site: str
    run: str


@dataclass(frozen=True, slots=True)
class MonitoredSite:
    """A site's PostgreSQL to monitor. The DSN contains the password and must not be shown."""

    site: str
    dsn: str
    data_dir: Path | None = None  # only where it is on this machine


class Monitor:
    """Probes the sites and the stores while its context is open: ``async with Monitor(...) as watch``.

    With ``publishes``, it writes its report into the stores every ``period_s``. With ``reads_reports``, it reads the
    reports of other monitors, which a `SiteDiagnoser` needs. Without ``gate``, the monitor is never calm.
    """

    def __init__(  # noqa: PLR0913 - options with defaults, given by name
        self,
        vantage: MonitorId,
        targets: Iterable[MonitoredSite],
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        *,
        publishes: bool = False,
        reads_reports: bool = True,
        write_period_s: float = WRITE_INTERVAL_S,
        period_s: float = REPORT_INTERVAL_S,
        gate: FeatureGate | None = None,
    ) -> None:
        """Set up the probes of the sites ``targets`` and of the stores. They start when the context is entered.

        ``vantage`` identifies this monitor in its reports.
        """
        self._gate = gate
        self._may_be_calm = False
        self.vantage = vantage
        self.clock = clock
        self.stores = stores
        self._keyring = keyring
        self._publishes = publishes
        self._period = period_s
        self._awake_clock = AwakeClock()
        self._beat = 0
        self._writes = StoreWrites(clock.monotonic())
        self._listeners: list[Callable[[MonitorReport], None]] = []
        self._stores = StoreMonitor(
            stores, keyring, clock, self._at, reads_reports=reads_reports, on_news=self._forward_report
        )
        self._probes = {
            target.site: SiteMonitor(
                target.dsn,
                partial(
                    PostgresMonitor,
                    clock=clock,
                    at=self._at,
                    data_dir=target.data_dir,
                    may_write=self._may_write(target.site),
                    write_period_s=write_period_s,
                ),
            )
            for target in targets
        }
        self._work: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """Start probing the sites and the stores in a background task."""
        self._work = asyncio.create_task(self.run())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop probing, and wait until the background task has ended."""
        if self._work is not None:
            await cancel_and_wait(self._work)

    async def run(self) -> None:
        """Probe the sites and the stores, and publish the report if that was asked for, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._clock_loop())
            group.create_task(self._stores.run())
            if self._gate is not None:
                group.create_task(self._follow_gate(self._gate))
            for probe in self._probes.values():
                group.create_task(probe.run())
            for name, store in self.stores.items() if self._publishes else ():
                group.create_task(self._publish(name, store))

    def report(self) -> MonitorReport:
        """Return this monitor's current report, with the next beat number.

        Raises BadInput if the local key file is outdated, and the error that has ended the monitor, if one has.
        """
        self._stores.check()
        if self._work is not None and self._work.done():
            self._work.result()  # raises the exception that ended the monitor: the report would never change again
        self._beat += 1
        return self._observations()

    def _observations(self) -> MonitorReport:
        """Collect the current results of all probes into a report, without raising the beat number."""
        return MonitorReport(
            vantage=self.vantage.name,
            site=self.vantage.site,
            run=self.vantage.run,
            beat=self._beat,
            sites={site: probe.seen() for site, probe in self._probes.items()},
            draas=self._stores.draas(),
            stores=self._stores.seen(),
            store_ms=dict(self._stores.ms),
            store_answers=dict(self._stores.answers),
            calm=self.is_calm,
        )

    @property
    def is_calm(self) -> bool:
        """Tell whether everything has worked for long enough that the monitor sends fewer requests."""
        return not self._stores.doubt.is_set()

    async def while_calm(self, seconds: float) -> None:
        """Sleep for ``seconds``, but return as soon as the monitor is not calm."""
        await self._stores.while_calm(seconds)

    @property
    def leader(self) -> LeaderStatus | None:
        """Return the newest beacon of the leading DRaaS server that was read, or None if there was none."""
        return self._stores.leader

    def draas(self) -> LeaderObservation:
        """Return the state of the DRaaS server, including whether its beacon still changes."""
        return self._stores.draas()

    def report_leader_to(self, feed: LeaderFeed) -> None:
        """Record each read of the leader's beacon in ``feed``."""
        self._stores.feed = feed

    def listen(self, listener: Callable[[MonitorReport], None]) -> None:
        """Call ``listener`` with every new report of another monitor."""
        self._listeners.append(listener)

    def unlisten(self, listener: Callable[[MonitorReport], None]) -> None:
        """Stop calling a ``listener`` that was registered with `listen`."""
        self._listeners = [each for each in self._listeners if each != listener]

    def _forward_report(self, report: MonitorReport) -> None:
        """Pass a new report from the stores on to the listeners, unless it is this monitor's own."""
        if report.vantage != self.vantage.name:
            for listener in self._listeners:
                listener(report)

    def _at(self) -> float:
        """Return the current awake time, which leaves out the periods in which this process was suspended."""
        return self._awake_clock.at(self.clock.monotonic())

    async def _clock_loop(self) -> None:
        """Advance the awake clock and decide whether the monitor is calm, four times a second, until cancelled.

        The awake clock counts only short steps, so it needs these calls. The loop also tells the probes which system
        identifier the leader protects.
        """
        calm = Calm()
        while True:
            at = self._at()
            is_calm = self._may_be_calm and calm.observe(self._observations(), self._stores.leader, at)
            (self._stores.doubt.clear if is_calm else self._stores.doubt.set)()
            if (leader := self._stores.leader) is not None:
                for probe in self._probes.values():
                    probe.expect(leader.system_identifier)
            await self.clock.sleep(_CLOCK_INTERVAL_S)

    async def _follow_gate(self, gate: FeatureGate) -> None:
        """Check every ten minutes whether all processes know the feature of idle beacons, which a calm requires."""
        while True:
            self._may_be_calm = not await gate(Feature.IDLE_BEACONS)
            await self.clock.sleep(_GATE_INTERVAL_S)

    def _may_write(self, site: str) -> Callable[[ServerState], bool]:
        """Return the test that decides whether a test commit may be made on a server of ``site``."""

        def may(state: ServerState) -> bool:
            """Allow a test commit only on the primary that a live DRaaS server protects: the same site and timeline."""
            leader, seen = self._stores.leader, self._stores.draas()
            return (
                leader is not None
                and seen.seen is ProbeResult.OK
                and not state.standby
                and state.timeline == leader.timeline
                and leader.site in {"", site}
            )

        return may

    @property
    def spared(self) -> str:
        """Return the store that may miss most beacons of this process, or "". A calm monitor follows the leader."""
        return self._stores.spared if self.is_calm else ""

    async def _publish(self, name: str, store: ObjectStore) -> None:
        """Write the report to one store in a loop. A store that hangs gets the newest report when it answers again."""
        beacon = report_beacon(monitor_report.key_of(self.vantage.name))
        while True:
            began = self.clock.monotonic()
            if name == self.spared and self._writes.may_skip(name, began):
                await self.while_calm(_CLOCK_INTERVAL_S)
                continue
            nonce = nonce_from(self.clock.new_id())
            report = self.report()
            refusal = await store.write(beacon.key, beacon.encode(report, self._keyring, nonce))
            self._writes.record({name: store}, {name: refusal}, self.clock.monotonic())
            await self.clock.sleep(max(0.1, self._period - (self.clock.monotonic() - began)))
            if report.calm and refusal is None:
                await self.while_calm(began + CALM_INTERVAL_S - self.clock.monotonic())


class SiteDiagnoser:
    """Diagnoses the site ``watched`` from the reports of all monitors, for an agent.

    ``async with SiteDiagnoser(watch, watched=.., timeouts=..)``, then read `verdict` at any time. After a switch the
    new active site needs a new `SiteDiagnoser`.
    """

    def __init__(self, watch: Monitor, *, watched: str, timeouts: FailoverTimeouts) -> None:
        """Subscribe to the reports of the monitor ``watch``. The verdict starts as UNKNOWN."""
        self._watch = watch
        self._detector = SiteDetector(timeouts, watched=watched, own=watch.vantage.name, stores=watch.stores)
        self._verdict = Diagnosis(
            DiagnosisKind.UNKNOWN, "no observation yet", ("this agent has no observation yet",), self._now()
        )
        self._work: asyncio.Task[None] | None = None
        watch.listen(self._observe)

    async def __aenter__(self) -> Self:
        """Start the background task that keeps the verdict about the watched site current."""
        self._work = asyncio.create_task(self._judge())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Unsubscribe from the monitor's reports, and stop the task that updates the verdict."""
        self._watch.unlisten(self._observe)
        if self._work is not None:
            await cancel_and_wait(self._work)

    def stream(self, position: int) -> None:
        """Record the WAL position that the local standby has *received* by streaming, not from the stores."""
        self._detector.stream("the local standby", position, self._now())

    def verdict(self) -> Diagnosis:
        """Return the newest diagnosis, which is updated five times a second.

        Raises the error that ended the updates.
        """
        if self._work is not None and self._work.done():
            self._work.result()
        return self._verdict

    def _observe(self, report: MonitorReport) -> None:
        """Pass a new report of another monitor on to the detector."""
        self._detector.observe(report, self._now())

    def _now(self) -> float:
        """Return the current time of the monotonic clock, as the detector takes it."""
        return self._watch.clock.monotonic()

    async def _judge(self) -> None:
        """Give the detector the local report and store its diagnosis, five times a second, until cancelled."""
        while True:
            self._detector.observe(self._watch.report(), self._now())
            self._verdict = self._detector.verdict(self._now())
            await self._watch.clock.sleep(_DIAGNOSIS_INTERVAL_S)
