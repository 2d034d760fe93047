"""The observation of the active site at one moment, with ages in seconds: the input of the diagnosis rules. Pure.

"Alive" means that PostgreSQL itself answered a query, confirmed a commit, or sent new WAL. The last report of another
monitor stays valid until that monitor is silent, because a single lost report does not mean that the monitor has lost
the primary.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from threefold.features.failover.detection.monitor_report import (
    LeaderObservation,
    PostgresObservation,
    ProbeResult,
    ServerCondition,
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
