"""The observation of the active site at one moment, with ages in seconds: the input of the diagnosis rules. Pure.

"Alive" means that PostgreSQL itself answered a query, confirmed a commit, or sent new WAL. The last report of another
monitor stays valid until that monitor is silent, because a single lost report does not mean that the monitor has lost
the primary.

`evidence_of` describes the observation, one fact a line, so that an operator can check a diagnosis.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from threefold.protect.sites.monitor_report import (
    LeaderObservation,
    PostgresObservation,
    ProbeResult,
    ServerCondition,
    WriteWait,
)

# PostgreSQL counts as alive for this long after its last answer.
ALIVE_S = 2.0
# PostgreSQL counts as alive for this long after its last WAL. Missing WAL proves nothing: the primary may be idle.
STREAMED_S = 3.0
# The host counts as answering for this long after its last answer to another monitor.
HOST_S = 3.0
# The maximum delay of a report: its interval, the write to a store, and the reader's interval.
REPORT_LAG_S = 1.5
# The maximum delay of a WAL position, which the DRaaS server's beacon reports every two seconds.
WAL_LAG_S = 4.0

# The conditions in which PostgreSQL answers, although it refuses the login.
ANSWERS = frozenset({ServerCondition.FULL, ServerCondition.SHUT_TO_US})


_CONDITIONS = {
    ServerCondition.STARTING: "it is starting or recovering",
    ServerCondition.FULL: "it has no connection left",
    ServerCondition.SHUT_TO_US: "it rejects the login of the monitor",
    ServerCondition.STANDBY: "it is a standby",
    ServerCondition.FOREIGN: "it is another database system",
}
_MIN_SUSPENDED_S = 1.0


@dataclass(frozen=True, slots=True)
class MonitorView:
    """The last report of one monitor about the active site, and its age."""

    vantage: str
    site: str
    seen: PostgresObservation
    report_s: float  # since the report arrived
    sql_s: float | None = None  # since PostgreSQL answered this monitor, or confirmed a commit; None: never
    host_s: float | None = None  # since the host answered this monitor
    refused_s: float | None = None  # for how long every connection was refused
    stores: Mapping[str, ProbeResult] = field(default_factory=dict)  # whether the stores answer this monitor

    @property
    def alive(self) -> bool:
        """Tell whether this monitor's last report shows a live PostgreSQL.

        An answered query shows it, and so does a login that PostgreSQL itself rejects. Test commits are rare, so one
        counts for `ALIVE_S` only.
        """
        seen = self.seen
        wrote = seen.write is ProbeResult.OK and seen.write_age_s is not None and seen.write_age_s <= ALIVE_S
        return seen.sql is ProbeResult.OK or wrote or (seen.process is ProbeResult.OK and seen.condition in ANSWERS)

    @property
    def host_answers(self) -> bool:
        """Tell whether this monitor gets any reply from the primary's host, even a refused connection."""
        seen = self.seen
        return self.alive or seen.host is ProbeResult.OK or seen.process in {ProbeResult.OK, ProbeResult.REFUSED}

    @property
    def host_silent(self) -> bool:
        """Tell whether this monitor has probed the primary's host and found it silent or unreachable."""
        return not self.host_answers and self.seen.host in {ProbeResult.SILENT, ProbeResult.FAILED}


@dataclass(frozen=True, slots=True)
class Observation:
    """All that an agent knows about the active site at one moment, from its own monitor and from the others."""

    watched: str  # the site's name
    own: MonitorView | None  # None: the local probes have no result yet
    others: tuple[MonitorView, ...] = ()  # the other monitors that report
    unheard: Mapping[str, float] = field(default_factory=dict)  # silent monitors: seconds since their last report
    streams: Mapping[str, float] = field(default_factory=dict)  # by receiver: seconds since the last WAL arrived
    stores: Mapping[str, bool] = field(default_factory=dict)  # whether each store answers this process
    late: bool = False  # the answer to a local query is overdue
    silent: bool = False  # it is overdue for too long to be a lost packet
    draas: LeaderObservation = field(default_factory=LeaderObservation)
    draas_s: float | None = None  # since its beacon changed
    alive_s: float = 0.0  # since any monitor saw PostgreSQL alive; without one: since this process started
    host_s: float = 0.0  # since the host answered any monitor; without one: since this process started
    ever: bool = False  # PostgreSQL was seen alive at least once
    missed_s: float = 0.0  # total time in which this process was suspended

    @property
    def views(self) -> tuple[MonitorView, ...]:
        """Return the views of all monitors that report, with the local monitor's first."""
        return (self.own, *self.others) if self.own is not None else self.others

    @property
    def witnesses(self) -> tuple[MonitorView, ...]:
        """Return the other monitors that have reached PostgreSQL since it last answered this process."""
        return tuple(view for view in self.others if view.alive and self._is_newer(view.sql_s))

    @property
    def flowing(self) -> tuple[str, ...]:
        """Return the names of the receivers that have got recent WAL since PostgreSQL last answered this process."""
        return tuple(source for source, age in self.streams.items() if age <= STREAMED_S and self._is_newer(age))

    def _is_newer(self, age: float | None) -> bool:
        """Tell whether a sign of life of this ``age`` came after PostgreSQL's last answer to this process.

        It must be newer by more than the delay of a report. The answer is also True if either age is unknown.
        """
        own_age = self.own.sql_s if self.own is not None else None
        return own_age is None or age is None or age + REPORT_LAG_S < own_age

    @property
    def host_answers(self) -> bool:
        """Tell whether the primary's host currently answers any monitor."""
        return any(
            view.host_answers and (view is self.own or (view.host_s is not None and view.host_s <= HOST_S))
            for view in self.views
        )

    @property
    def silent_stores(self) -> tuple[str, ...]:
        """Return the names of the stores that do not answer this process."""
        return tuple(name for name, answers in self.stores.items() if not answers)

    @property
    def refused(self) -> MonitorView | None:
        """Return the view of the monitor whose connections the primary's host has refused for the longest time.

        Returns None if no monitor is refused, or if PostgreSQL has answered a monitor or sent WAL since the refusals
        began.
        """
        refused = [view for view in self.views if view.refused_s is not None]
        longest = max(refused, key=lambda view: view.refused_s or 0.0, default=None)
        if longest is None or longest.refused_s is None:
            return None
        since = longest.refused_s - REPORT_LAG_S
        contradicted = any(view.seen.process is ProbeResult.OK and view.report_s < since for view in self.views)
        lives = [view.sql_s for view in self.views if view.alive and view.sql_s is not None]
        # The last WAL before a crash may be reported after it, so WAL proves life only beyond that delay.
        flows = [age for age in self.streams.values() if age <= STREAMED_S]
        outlived = any(age < since for age in lives) or any(age < longest.refused_s - WAL_LAG_S for age in flows)
        return None if contradicted or outlived else longest


def evidence_of(observation: Observation) -> tuple[str, ...]:
    """Describe an observation in lines for the operator: each monitor's view, the WAL, the leader, the stores."""
    lines = [_describe_own_view(observation.own)]
    lines += [_describe_other_view(view) for view in observation.others]
    lines += [f"{name} has not been heard for {seconds(age)}" for name, age in observation.unheard.items()]
    lines += [
        f"WAL reached {source} {seconds(age)} ago"
        for source, age in observation.streams.items()
        if age <= 10 * STREAMED_S
    ]
    lines += [_draas(observation)] if observation.draas.epoch else []
    lines.append(_stores(observation))
    if not observation.others:
        lines.append(
            "no other monitor (`threefold sentinel`) reports: from here a network and a site failure look the same"
        )
    if not observation.ever:
        lines.append("no monitor has reached this primary since this agent started: the address may be wrong")
    if observation.missed_s >= _MIN_SUSPENDED_S:
        lines.append(
            f"this agent was suspended for {seconds(observation.missed_s)} so far, which does not count as silence"
        )
    return tuple(lines)


def _describe_own_view(view: MonitorView | None) -> str:
    """Return the line of evidence on what this agent's own monitor sees of the primary."""
    return "this agent has no observation yet" if view is None else f"this agent: {_describe_view(view)}"


def _describe_other_view(view: MonitorView) -> str:
    """Return the line of evidence on what another monitor has seen, with its name and the age of its report."""
    where = f" at {view.site}" if view.site else ""
    return f"{view.vantage}{where}, {seconds(view.report_s)} ago: {_describe_view(view)}"


def _describe_view(view: MonitorView) -> str:
    """List one monitor's probe results in words, such as "host answers, process answers, SQL answers in 2 ms"."""
    seen = view.seen
    parts = [f"host {_host(seen)}", f"process {_process(seen)}", f"SQL {_sql(view)}"]
    if seen.write is not ProbeResult.UNKNOWN:
        parts.append(f"write {_write(seen)}")
    if seen.condition in _CONDITIONS:
        parts.append(_CONDITIONS[seen.condition])
    if seen.disk_free is not None:
        parts.append(f"{seen.disk_free / 2**30:.1f} GiB of its disk free")
    if seen.detail:
        parts.append(seen.detail)
    return ", ".join(parts)


def _host(seen: PostgresObservation) -> str:
    """Describe in a word or two whether the primary's host answers, for a line of evidence."""
    return {
        ProbeResult.OK: "answers",
        ProbeResult.SILENT: "silent",
        ProbeResult.FAILED: "not reachable",
        ProbeResult.REFUSED: "refuses",
        ProbeResult.UNKNOWN: "not checked",
    }[seen.host]


def _process(seen: PostgresObservation) -> str:
    """Describe in a few words whether the postmaster answers new connections, for a line of evidence."""
    return {
        ProbeResult.OK: "answers",
        ProbeResult.REFUSED: "gone (connection refused)",
        ProbeResult.SILENT: "silent",
        ProbeResult.FAILED: "closes connections",
        ProbeResult.UNKNOWN: "not checked",
    }[seen.process]


def _sql(view: MonitorView) -> str:
    """Describe the result of the monitor's query, with its duration or the age of the last answer, as evidence."""
    ago = f", last answer {seconds(view.sql_s)} ago" if view.sql_s is not None else ", never answered"
    match view.seen.sql:
        case ProbeResult.OK:
            took = f" in {view.seen.sql_ms:.0f} ms" if view.seen.sql_ms is not None else ""
            return f"answers{took}"
        case ProbeResult.REFUSED:
            return f"refused{ago}"
        case ProbeResult.SILENT:
            return f"silent{ago}"
        case ProbeResult.FAILED:
            return f"failed{ago}"
        case ProbeResult.UNKNOWN:
            return "not checked"


def _write(seen: PostgresObservation) -> str:
    """Describe the result of the monitor's test commit, or what that commit waits for, for a line of evidence."""
    waits = {
        WriteWait.STORES: "waits for the stores",
        WriteWait.DISK: "waits for the disk",
        WriteWait.OTHER: "waits",
        WriteWait.NOTHING: "silent",
    }
    if seen.write is ProbeResult.OK and seen.write_age_s:
        return f"committed {seconds(seen.write_age_s)} before"
    return {ProbeResult.OK: "commits", ProbeResult.SILENT: waits[seen.waits]}.get(seen.write, seen.write.value)


def _draas(observation: Observation) -> str:
    """Return the line of evidence on the state of the DRaaS server, and on when its beacon last changed."""
    changed = f", its beacon changed {seconds(observation.draas_s)} ago" if observation.draas_s is not None else ""
    states = {
        ProbeResult.OK: f"is {observation.draas.state}",
        ProbeResult.SILENT: "is silent",
        ProbeResult.REFUSED: "was stopped",
    }
    return f"the protection service {states.get(observation.draas.seen, 'has an unknown state')}{changed}"


def _stores(observation: Observation) -> str:
    """Return the line of evidence on which stores answer this agent, and which are silent."""
    answering = [name for name, answers in observation.stores.items() if answers]
    silent = observation.silent_stores
    if not silent:
        return f"{names(answering)} answer"
    return f"stores: {names(silent)} silent, {names(answering) if answering else 'none'} answering"


def names(which: Iterable[str]) -> str:
    """Join names for a sentence, as in "S1, S2 and S3"."""
    found = list(which)
    return " and ".join([", ".join(found[:-1]), found[-1]] if len(found) > 1 else found)


def seconds(age: float) -> str:
    """Format a duration for a sentence, as in "2.5 s"."""
    return f"{age:.1f} s"
