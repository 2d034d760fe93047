"""Simulates an hour with many faults but a healthy primary: stalls, packet loss, and overloaded monitors.

The monitors use the pure parts of the real probes (AwakeClock, LastReply, ReportFreshness, SiteDetector) in virtual
time. As on an overloaded machine, they wake up late and stall for seconds, find replies and timeouts at the same time,
and read beacons late or never.

A seed reproduces a run exactly.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.support.failover.situations import AWAY, HOME, STORES, THIRD
from threefold.features.failover.detection.diagnosis import Diagnosis
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.last_reply import LastReply
from threefold.features.failover.detection.site_detector import AwakeClock, SiteDetector
from threefold.protect.sites.monitor_report import (
    LeaderObservation,
    MonitorReport,
    PostgresObservation,
    ProbeResult,
    ReportFreshness,
    ServerCondition,
)

STEP_S = 0.1
LOSS = 0.05


@dataclass
class FaultRates:
    """The number and the length of the faults."""

    stalls_every_s: float = 60.0
    stall_s: tuple[float, float] = (1.0, 30.0)  # of PostgreSQL, for example by a slow disk; its host responds
    freezes: float = 0.2  # the share of stalls that affect the whole host
    freeze_s_max: float = 5.0  # the longest stall of a host: a silent host is given up after eight seconds
    pauses_every_s: float = 60.0
    pause_s: tuple[float, float] = (0.5, 20.0)  # of each monitor
    starved: float = 0.4  # the share of steps in which a monitor gets no processor time
    loss: float = LOSS
    sentinels: bool = True


@dataclass
class Outages:
    """Random times at which a component does not run, with pauses between them."""

    rng: random.Random
    every_s: float
    length_s: tuple[float, float]
    rest_s: float = 0.0
    begin: float = -1.0
    end: float = 0.0

    def at(self, now: float) -> bool:
        while now >= self.end:
            self.begin = self.end + self.rest_s + self.rng.expovariate(1 / self.every_s)
            self.end = self.begin + self.rng.uniform(*self.length_s)
        return now >= self.begin


class Primary:
    def __init__(self, rng: random.Random, rates: FaultRates) -> None:
        self._rng, self._rates = rng, rates
        self._stalls = Outages(rng, rates.stalls_every_s, rates.stall_s, rest_s=5.0)
        self._frozen: dict[float, bool] = {}
        self.process_dead_at = float("inf")
        self.site_dead_at = float("inf")

    def host(self, now: float) -> bool:
        return now < self.site_dead_at and not (self._stalled(now) and self._freeze())

    def process(self, now: float) -> bool:
        return now < self.process_dead_at

    def serves(self, now: float) -> bool:
        return self.process(now) and self.host(now) and not self._stalled(now)

    def _stalled(self, now: float) -> bool:
        return self._stalls.at(now)

    def _freeze(self) -> bool:
        """Whether the current stall affects the whole host."""
        begin = self._stalls.begin
        if begin not in self._frozen:
            self._frozen = {begin: self._rng.random() < self._rates.freezes}
            if self._frozen[begin]:
                self._stalls.end = min(self._stalls.end, begin + self._rates.freeze_s_max)
        return self._frozen[begin]


@dataclass
class Store:
    """The content of a store: the newest report of each monitor."""

    reports: dict[str, MonitorReport] = field(default_factory=dict)


class SimulatedMonitor:
    """The probes of a monitor, over a connection that loses packets."""

    def __init__(self, name: str, site: str, rng: random.Random, rates: FaultRates, primary: Primary) -> None:
        self.name, self.site = name, site
        self._rng, self._rates, self._primary = rng, rates, primary
        self._pauses = Outages(rng, rates.pauses_every_s, rates.pause_s)
        self.attention = AwakeClock()
        self._host, self._process, self._sql = LastReply(2.0), LastReply(8.0, no_s=2.0), LastReply(1.5)
        self._next_query = self._next_probe = self._next_report = 0.0
        self._query: tuple[float, float, float] | None = None  # attended start, sent, arrives
        self._probes: list[tuple[float, float]] = []  # attended start, arrives
        self._answers = 0
        self._sql_ms = 0.0
        self._beat = 0
        self.slept = 0.0

    def awake(self, now: float) -> bool:
        if self._pauses.at(now):
            self.slept += STEP_S
            return False
        return self._rng.random() >= self._rates.starved

    def work(self, now: float) -> None:
        """Processes the replies that have arrived, and sends new requests."""
        at = self.attention.at(now)
        serves, host, process = self._primary.serves(now), self._primary.host(now), self._primary.process(now)
        if self._query is not None:
            started, sent, arrives = self._query
            if now >= arrives and not process and host:
                self._sql.answer(ProbeResult.FAILED, started=started, at=at)  # the connection was reset
                self._query = None
            elif now >= arrives and serves:
                self._sql.answer(ProbeResult.OK, started=started, at=at)
                self._answers += 1
                self._sql_ms = (now - sent) * 1000
                self._query = None
        if self._query is None and now >= self._next_query:
            self._sql.ask(at)
            self._query = (at, now, now + self._round_trip())
            self._next_query = now + 0.5
        for probe in list(self._probes):
            started, arrives = probe
            if now < arrives or not host:
                if now - arrives > 5:
                    self._probes.remove(probe)
                continue
            self._host.answer(ProbeResult.OK, started=started, at=at)
            if not process or serves:
                self._process.answer(ProbeResult.OK if process else ProbeResult.REFUSED, started=started, at=at)
                self._probes.remove(probe)
        if now >= self._next_probe and len(self._probes) < 4:
            self._host.ask(at)
            self._process.ask(at)
            self._probes.append((at, now + self._round_trip()))
            self._next_probe = now + 0.5

    def _round_trip(self) -> float:
        """Returns the time of a round trip. TCP retransmits lost packets after a delay."""
        took = self._rng.uniform(0.005, 0.08)
        again = 0.2
        while self._rng.random() < 2 * self._rates.loss:
            took += again
            again *= 2
        return took

    def report(self, answers: dict[str, int]) -> MonitorReport:
        at = self.attention.at(self.attention._last or 0.0)
        self._beat += 1
        sql = self._sql.result(at)
        return MonitorReport(
            vantage=self.name,
            site=self.site,
            run="r",
            beat=self._beat,
            sites={
                HOME: PostgresObservation(
                    host=self._host.result(at),
                    process=self._process.result(at),
                    sql=sql,
                    host_age_s=self._host.ok_age(at),
                    sql_age_s=self._sql.ok_age(at),
                    sql_ms=self._sql_ms,
                    answers=self._answers,
                    condition=ServerCondition.SERVING if sql is ProbeResult.OK else ServerCondition.UNKNOWN,
                )
            },
            draas=LeaderObservation(),
            stores=dict.fromkeys(STORES, ProbeResult.OK),
            store_answers=answers,
        )

    def publishes(self, now: float) -> bool:
        if now < self._next_report:
            return False
        self._next_report = now + 1.0
        return True


class SimulatedHour:
    def __init__(self, seed: int, rates: FaultRates | None = None, *, timeouts: FailoverTimeouts | None = None) -> None:
        self.rates = rates or FaultRates()
        self.rng = random.Random(seed)
        self.primary = Primary(self.rng, self.rates)
        self.us = self._monitor("us", AWAY)
        self.others = [self._monitor("beside", HOME), self._monitor("third", THIRD)] if self.rates.sentinels else []
        self.stores = {name: Store() for name in STORES}
        self.detector = SiteDetector(timeouts or FailoverTimeouts(), watched=HOME, own="us", stores=STORES)
        self._newest = ReportFreshness()
        self._reads = {name: self.rng.random() for name in STORES}  # when the pending read of each store arrives
        self._answers = dict.fromkeys(STORES, 0)
        self.now = 0.0

    def _monitor(self, name: str, site: str) -> SimulatedMonitor:
        return SimulatedMonitor(name, site, self.rng, self.rates, self.primary)

    def verdicts(self, until: float) -> Iterator[Diagnosis]:
        steps = 0
        while self.now < until:
            self.now += STEP_S
            steps += 1
            for other in self.others:
                gone = other.site == HOME and not self.primary.host(self.now)  # another machine in the same rack
                if steps % 2 == 0 and not gone and other.awake(self.now):
                    other.work(self.now)
                    if other.publishes(self.now):
                        self._write(other.report({}))
            if not self.us.awake(self.now):
                continue
            self.us.work(self.now)
            self._read()
            if steps % 2 == 0:
                self.detector.observe(self.us.report(dict(self._answers)), self.now)
                yield self.detector.verdict(self.now)

    def _write(self, report: MonitorReport) -> None:
        for store in self.stores.values():
            if self.rng.random() >= self.rates.loss:
                store.reports[report.vantage] = report

    def _read(self) -> None:
        for name, arrives in self._reads.items():
            if self.now < arrives:
                continue
            self._answers[name] += 1
            for vantage in ("beside", "third"):
                report = self.stores[name].reports.get(vantage)
                if report is None:
                    self._newest.absent(name, vantage)
                elif self._newest.take(name, report):
                    self.detector.observe(report, self.now)
            late = self.rng.uniform(1.0, 3.0) if self.rng.random() < self.rates.loss else 0.0
            self._reads[name] = self.now + self.rng.uniform(0.9, 1.2) + late
