"""Diagnoses the active site from the reports of all monitors: a kind, one sentence and its evidence. Pure.

The detector records the reports and their times; diagnosis_rules.py has the rules. It serves liveness only. A wrong
diagnosis costs a needless switch, but never data: a switch takes over the epoch of the log, which needs a quorum of
stores and stops the old leader from acknowledging.

Two conditions of the local process must not look like silence of the primary. The clock excludes both:

- *Suspension*: only awake time counts (`AwakeClock`).
- *Isolation*: while fewer than two stores answer this process, the clock for everything but the stores stops. Otherwise
  the primary would look silent for the whole outage in the moment after the local network returns, when the stores
  answer and the primary's first reply is still on its way.

*Awake time* counts only the time in which this process was running. A process that was suspended for 20 s has received
nothing for 20 s, although the primary may have answered all along. Silence is therefore measured in awake time, so that
a pause of the monitor does not look like a failure of the primary.

The failure detector calls `at` several times a second. A step of the clock counts as `MAX_AWAKE_STEP_S` at most.
So a garbage collection, a suspended machine, a loop without processor time or a clock that jumps forward adds at most
half a second of silence. A clock that goes back adds nothing. Awake time never runs faster than the clock: on a
machine that runs this process only every two seconds, each timeout takes four times as long.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from threefold.features.failover.detection.diagnosis import Diagnosis
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts, diagnose
from threefold.features.failover.detection.phi_accrual import PhiAccrualDetector
from threefold.features.failover.detection.site_observation import ANSWERS, MonitorView, Observation
from threefold.protect.sites.monitor_report import REPORT_INTERVAL_S, LeaderObservation, MonitorReport, ProbeResult
from threefold.storage.quorum.constants import QUORUM

MAX_AWAKE_STEP_S: Final = 0.5

PROBE_PERIOD_S: Final = 0.5
STORE_PERIOD_S: Final = 1.0
# The reports of a monitor are ignored when the last one is older than this, however irregular they always were.
MONITOR_TIMEOUT_S: Final = 6.0
# A monitor that has been silent for longer than this was probably removed: the evidence no longer mentions it.
MONITOR_REMOVED_S: Final = 600.0


class AwakeClock:
    """Converts the times of a monotonic clock into awake time, which begins at 0."""

    def __init__(self) -> None:
        self._last: float | None = None
        self._awake = 0.0
        self.missed = 0.0  # total seconds in which this process was not running

    def at(self, now: float) -> float:
        """Advance the clock to the monotonic time ``now``, and return the awake time, which never decreases.

        For example, calls at 100.0, 100.2 and 120.2 return 0.0, 0.2 and 0.7.
        """
        if self._last is None:
            self._last = now
        passed = now - self._last
        if passed > 0:
            counted = min(passed, MAX_AWAKE_STEP_S)
            self._awake += counted
            self.missed += passed - counted
        self._last = now
        return self._awake


@dataclass(slots=True)
class _Monitor:
    """What the detector remembers of one monitor: its last report, when that came, and how regular its reports are.

    ``alive_at`` and ``host_at`` are when PostgreSQL and its host last answered this monitor. ``refused_since`` is when
    the host began to refuse its connections.
    """

    report: MonitorReport
    came: float
    reports: PhiAccrualDetector
    alive_at: float | None = None
    host_at: float | None = None
    refused_since: float | None = None


@dataclass(slots=True)
class _Stream:
    """The WAL position that one receiver has from the primary, and when it last advanced."""

    position: int
    advanced_at: float | None = None


@dataclass(slots=True)
class _Leader:
    """The last observation of the DRaaS server, and when its beacon last changed."""

    seen: LeaderObservation = field(default_factory=LeaderObservation)
    changed_at: float | None = None


class SiteDetector:
    """Diagnoses the PostgreSQL of the site ``watched`` from monitors' reports. ``own`` names the local monitor."""

    def __init__(self, timeouts: FailoverTimeouts, *, watched: str, own: str, stores: Iterable[str]) -> None:
        """Start without any report, and with one detector of silence for each of the names in ``stores``."""
        self._timeouts = timeouts
        self._watched = watched
        self._own = own
        self._awake_clock = AwakeClock()
        self._awake = 0.0  # awake time: the clock for the stores
        self._quorate = 0.0  # the part of it in which a quorum of stores answered: the clock for everything else
        self._stores = {name: PhiAccrualDetector(STORE_PERIOD_S) for name in stores}
        self._store_answers = dict.fromkeys(self._stores, 0)
        self._answers = PhiAccrualDetector(PROBE_PERIOD_S)
        self._answered = 0
        self._monitors: dict[str, _Monitor] = {}
        self._streams: dict[str, _Stream] = {}
        self._leader = _Leader()
        self._diagnosed_since: tuple[object, float] = (None, 0.0)

    def observe(self, report: MonitorReport, now: float) -> None:
        """Record a monitor's report, and from it when PostgreSQL and its host last answered that monitor.

        Pass the local report several times a second, and another monitor's only when it is new (`ReportFreshness`).
        """
        at = self._advance(now)
        mine = report.vantage == self._own
        if mine:
            self._record_store_replies(report)
            self._record_leader(report.draas, at)
        seen = report.of(self._watched)
        vantage = self._monitors.get(report.vantage)
        if vantage is None:
            period = PROBE_PERIOD_S if mine else REPORT_INTERVAL_S
            vantage = self._monitors[report.vantage] = _Monitor(report, at, PhiAccrualDetector(period, at))
        if vantage.report.calm and not mine:  # its long intervals must not be learned
            vantage.reports = PhiAccrualDetector(REPORT_INTERVAL_S, at)
        vantage.report, vantage.came = report, at
        vantage.reports.beat(at)
        alive = [at - age for age in (seen.sql_age_s, seen.write_age_s) if age is not None]
        if seen.process is ProbeResult.OK and seen.condition in ANSWERS:
            alive.append(at - (seen.host_age_s or 0.0))
        vantage.alive_at = max([*alive, vantage.alive_at or 0.0]) if alive else vantage.alive_at
        if seen.host_age_s is not None:
            vantage.host_at = max(at - seen.host_age_s, vantage.host_at or 0.0)
        if seen.process is not ProbeResult.REFUSED:
            vantage.refused_since = None
        elif vantage.refused_since is None:
            vantage.refused_since = at
        if mine and seen.answers > self._answered:
            self._answered = seen.answers
            self._answers.beat(at - (seen.sql_age_s or 0.0))

    def stream(self, source: str, position: int, now: float) -> None:
        """Record the WAL position received by ``source`` (the local standby). An advance proves a live primary."""
        at = self._advance(now)
        stream = self._streams.setdefault(source, _Stream(position))
        if position > stream.position:
            stream.advanced_at = at
        stream.position = position

    def verdict(self, now: float) -> Diagnosis:
        """Diagnose the watched site at the time ``now``, from all that was recorded.

        Call it several times a second, because time without calls does not count as silence.
        """
        at = self._advance(now)
        observation = self._observation(at)
        judgement = diagnose(observation, self._timeouts)
        what = (judgement.kind, judgement.theme)
        if self._diagnosed_since[0] != what:
            self._diagnosed_since = (what, self._awake)
        lasted = judgement.lasted_s if judgement.lasted_s is not None else self._awake - self._diagnosed_since[1]
        return Diagnosis(
            kind=judgement.kind,
            sentence=judgement.sentence,
            evidence=judgement.evidence,
            since=now - lasted,
            give_up=judgement.give_up,
            lasted_s=lasted,
            silent_s=observation.alive_s,
            host_answers=observation.host_answers,
        )

    def _advance(self, now: float) -> float:
        """Advance the detector's clocks to ``now``, and return the time in which the primary's silence is measured.

        That time passes only while this process runs and two stores answer it.
        """
        awake = self._awake_clock.at(now)
        # A store that is only late stops this clock too, which at worst delays a diagnosis.
        if sum(not store.late(awake) for store in self._stores.values()) >= QUORUM:
            self._quorate += awake - self._awake
        self._awake = awake
        return self._quorate

    def _record_store_replies(self, report: MonitorReport) -> None:
        """Record a sign of life for each store that has answered the local monitor since its previous report."""
        for name, store in self._stores.items():
            answers = report.store_answers.get(name, 0)
            if answers > self._store_answers[name]:
                store.beat(self._awake)
            self._store_answers[name] = answers

    def _record_leader(self, seen: LeaderObservation, at: float) -> None:
        """Record the DRaaS server's state. If it has received more WAL in the same epoch, the primary is alive."""
        known = self._leader.seen
        if (seen.epoch, seen.beat) > (known.epoch, known.beat):
            if known.epoch:
                self._leader.changed_at = at
            stream = self._streams.setdefault("the protection service", _Stream(seen.received))
            # The first position of a new epoch comes from the log and does not prove a live primary.
            if seen.epoch == known.epoch and seen.received > stream.position:
                stream.advanced_at = at
            stream.position = seen.received
        self._leader.seen = seen

    def _observation(self, at: float) -> Observation:
        """Combine all that was recorded into the input of the diagnosis rules, with ages as of the time ``at``."""
        own = self._monitors.get(self._own)
        others = {name: each for name, each in self._monitors.items() if name != self._own}
        fresh = {
            name: each
            for name, each in others.items()
            if (each.report.calm or not each.reports.silent(at)) and at - each.came <= MONITOR_TIMEOUT_S
        }
        alive = [each.alive_at for each in self._monitors.values() if each.alive_at is not None]
        alive += [each.advanced_at for each in self._streams.values() if each.advanced_at is not None]
        host = [each.host_at for each in self._monitors.values() if each.host_at is not None]
        changed = self._leader.changed_at
        return Observation(
            watched=self._watched,
            own=self._view(own, at) if own is not None else None,
            others=tuple(self._view(each, at) for each in fresh.values()),
            unheard={
                name: at - each.came
                for name, each in others.items()
                if name not in fresh and at - each.came <= MONITOR_REMOVED_S
            },
            streams={name: at - s.advanced_at for name, s in self._streams.items() if s.advanced_at is not None},
            stores={name: not store.silent(self._awake) for name, store in self._stores.items()},
            late=self._answers.late(at),
            silent=self._answers.silent(at),
            draas=self._leader.seen,
            draas_s=at - changed if changed is not None else None,
            alive_s=at - max(alive, default=0.0),
            host_s=at - max([*alive, *host], default=0.0),
            ever=bool(alive),
            missed_s=self._awake_clock.missed,
        )

    def _view(self, vantage: _Monitor, at: float) -> MonitorView:
        """Return what one monitor last saw of the watched site, with its times turned into ages as of ``at``."""
        report = vantage.report

        def since(moment: float | None) -> float | None:
            """Return the seconds that have passed since ``moment``, or None if it never happened."""
            return at - moment if moment is not None else None

        return MonitorView(
            vantage=report.vantage,
            site=report.site,
            seen=report.of(self._watched),
            report_s=at - vantage.came,
            sql_s=since(vantage.alive_at),
            host_s=since(vantage.host_at),
            refused_s=since(vantage.refused_since),
            stores=report.stores,
        )
