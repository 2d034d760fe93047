"""Sequences of observations for the failure detector, in virtual time.

A `Stage` provides what a detector reads: its own report four times a second, the reports of other monitors once a
second, and the beacon of the DRaaS server every two seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from threefold.features.failover.detection.diagnosis import Diagnosis
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.site_detector import SiteDetector
from threefold.protect.sites.monitor_report import (
    LeaderObservation,
    MonitorReport,
    PostgresObservation,
    ProbeResult,
    ServerCondition,
)

TICK: Final = 0.25  # all times are multiples of it, so that sums are exact
STORES: Final = ("S1", "S2", "S3")
HOME, AWAY, THIRD = "office", "cloud", "third"

OK, REFUSED, SILENT, FAILED, UNKNOWN = (
    ProbeResult.OK,
    ProbeResult.REFUSED,
    ProbeResult.SILENT,
    ProbeResult.FAILED,
    ProbeResult.UNKNOWN,
)

WELL = PostgresObservation(host=OK, process=OK, sql=OK, write=OK, condition=ServerCondition.SERVING, sql_ms=3.0)
GONE = PostgresObservation(host=OK, process=REFUSED, sql=FAILED)
STALLED = PostgresObservation(host=OK, process=SILENT, sql=SILENT)
STARTING = PostgresObservation(host=OK, process=OK, sql=REFUSED, condition=ServerCondition.STARTING)
DARK = PostgresObservation(host=SILENT, process=SILENT, sql=SILENT)
UNROUTED = PostgresObservation(host=FAILED, process=UNKNOWN, sql=FAILED, detail="no route to host")


@dataclass(frozen=True)
class Sight:
    """What the monitors observe for a while. ``others``: None for a silent monitor."""

    seconds: float
    own: PostgresObservation | None
    others: Mapping[str, PostgresObservation | None] = field(default_factory=dict)
    stores: tuple[str, ...] = STORES  # the stores that respond to this monitor
    others_miss: tuple[str, ...] = ()  # the stores that the others cannot reach
    wal: bool = False  # whether our standby receives WAL
    draas: str = "streaming"  # or "silent"
    asleep: bool = False  # whether this monitor is stalled


class Stage:
    def __init__(
        self, timeouts: FailoverTimeouts | None = None, *, start: float = 0.0, sites: Mapping[str, str] | None = None
    ) -> None:
        self.now = start
        self.detector = SiteDetector(timeouts or FailoverTimeouts(), watched=HOME, own="us", stores=STORES)
        self.sites = dict(sites or {"beside": HOME, "third": THIRD})
        self.verdicts: list[Diagnosis] = []
        self._beats: dict[str, int] = {}
        self._alive: dict[str, float] = {}
        self._host: dict[str, float] = {}
        self._answers = 0
        self._store_answers = dict.fromkeys(STORES, 0)
        self._leader = LeaderObservation(OK, epoch=1, beat=1, state="streaming", received=1000)
        self._wal = 1000
        self._ticks = 0

    def play(self, *sights: Sight) -> Diagnosis:
        for sight in sights:
            end = self.now + sight.seconds
            if sight.asleep:
                self.now = end
                continue
            while self.now < end - 1e-9:
                self.now += TICK
                self.tick(sight)
        return self.verdicts[-1]

    def tick(self, sight: Sight) -> None:
        self._ticks += 1
        if self._ticks % 4 == 0:
            for name in sight.stores:
                self._store_answers[name] += 1
        if self._ticks % 8 == 0:
            beat = self._leader.beat + (sight.draas == "streaming")
            self._leader = replace(self._leader, seen=OK if sight.draas == "streaming" else SILENT, beat=beat)
        if sight.own is not None:
            self.detector.observe(self._report("us", AWAY, sight.own, sight), self.now)
        for name, seen in sight.others.items():
            # A report arrives through any store that both sides can reach.
            if seen is not None and sight.stores and (self._ticks + len(name)) % 4 == 0:
                self.detector.observe(self._report(name, self.sites[name], seen, sight), self.now)
        self._wal += 10 if sight.wal else 0
        self.detector.stream("our standby", self._wal, self.now)
        self.verdicts.append(self.detector.verdict(self.now))

    def _report(self, name: str, site: str, seen: PostgresObservation, sight: Sight) -> MonitorReport:
        self._beats[name] = self._beats.get(name, 0) + 1
        if seen.sql is OK:
            self._alive[name] = self.now
            self._answers += name == "us"
        if seen.host is OK:
            self._host[name] = self.now
        known = replace(
            seen,
            sql_age_s=self.now - self._alive[name] if name in self._alive else None,
            write_age_s=0.0 if seen.write is OK and seen.write_age_s is None else seen.write_age_s,
            host_age_s=self.now - self._host[name] if name in self._host else None,
            answers=self._answers,
        )
        mine = name == "us"
        missing = set(STORES) - set(sight.stores) if mine else set(sight.others_miss)
        return MonitorReport(
            vantage=name,
            site=site,
            run="r",
            beat=self._beats[name],
            sites={HOME: known},
            draas=self._leader,
            stores={store: SILENT if store in missing else OK for store in STORES},
            store_answers=dict(self._store_answers) if mine else {},
        )
