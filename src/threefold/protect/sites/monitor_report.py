"""The report of one monitor, and its format: a small encrypted beacon in each of the three stores. Pure.

A monitor (*vantage*) is a sentinel or an agent. For each site's PostgreSQL it reports the result of four probes: the
host, the process, an SQL query and a write. For each store it reports whether the store answers. Reports travel through
the stores, because every site can reach them even if it cannot reach the other sites.

A report is fresh if it *changes*, by the reader's clock (invariant 2). It contains durations ("answered 0.3 s before
this was written") and no timestamps, so the clocks of the sites need not agree. Two rules in `ReportFreshness` decide
whether a change proves that the monitor is alive:

- The first report read from a store proves nothing: it may be old.
- ``run`` identifies one process. Within a run only a higher ``beat`` is new; an unknown run is new as well. So a store
  that returns with an old report cannot make a dead sentinel look alive, and a restarted sentinel, whose beats begin
  again, is recognized immediately. Two runs have no order in time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, Final

from threefold.kernel.parsing.json_records import Mandatory, NotStored, from_json

PREFIX: Final = "beacons/sentinel-"
REPORT_INTERVAL_S: Final = 1.0
CALM_INTERVAL_S: Final = 3.0  # between two reports, or two beacons of an agent, while the monitor is calm (monitor.py)
# Marks the report of a calm monitor. It is stored as a key of ``store_ms``: earlier builds reject an unknown field.
_CALM: Final = "+"
_MAX_KNOWN_RUNS: Final = 32


class ProbeResult(Enum):
    """The result of a probe. Only ok, refused and failed are replies."""

    OK = "ok"
    REFUSED = "refused"  # a definite refusal: a reset connection, or an error of PostgreSQL
    SILENT = "silent"  # no reply in time
    FAILED = "failed"  # an error that does not show the state of the server: no route, a broken connection
    UNKNOWN = "unknown"  # not probed, or without a result


class ServerCondition(Enum):
    """The state that PostgreSQL reports of itself."""

    SERVING = "serving"
    STARTING = "starting"  # "the database system is starting up", "in recovery mode", "shutting down": 57P03
    FULL = "full"  # no connection slot is left: 53300
    SHUT_TO_US = "shut-to-us"  # alive, but rejects the monitor's login: password, pg_hba.conf, no such role
    STANDBY = "standby"  # serves reads only
    FOREIGN = "foreign"  # a server with another system identifier answers at that address
    UNKNOWN = "unknown"


class WriteWait(Enum):
    """What a write that does not return is waiting for, by PostgreSQL's wait events."""

    NOTHING = ""
    STORES = "stores"  # its synchronous standby, the DRaaS server: the primary itself works
    DISK = "disk"
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class PostgresObservation:
    """One site's PostgreSQL as one monitor sees it. Ages are seconds before the report was written; None: never."""

    host: Mandatory[ProbeResult] = ProbeResult.UNKNOWN  # ok: its kernel answers, even if only with a reset
    process: Mandatory[ProbeResult] = ProbeResult.UNKNOWN  # ok: a postmaster answers; refused: the port is closed
    sql: Mandatory[ProbeResult] = ProbeResult.UNKNOWN
    write: Mandatory[ProbeResult] = ProbeResult.UNKNOWN
    host_age_s: float | None = None  # since its host answered
    sql_age_s: float | None = None  # since it answered a query
    write_age_s: float | None = None  # since a commit went through
    sql_ms: float | None = None  # duration of the last answered query
    answers: int = 0  # number of answered queries
    condition: Mandatory[ServerCondition] = ServerCondition.UNKNOWN
    waits: Mandatory[WriteWait] = WriteWait.NOTHING
    disk_free: float | None = None  # bytes; only from a monitor on the machine of the data directory
    disk_size: float | None = None
    timeline: int | None = None
    system_identifier: int | None = None
    detail: str = ""  # for display only


NOT_OBSERVED: Final = PostgresObservation()


@dataclass(frozen=True, slots=True)
class LeaderObservation:
    """The DRaaS server's state, from its beacon. ``seen`` is ok while the beacon changes."""

    seen: Mandatory[ProbeResult] = ProbeResult.UNKNOWN
    epoch: int = 0
    beat: int = 0
    state: str = ""
    received: int = 0  # LSN
    timeline: int = 0
    reason: str = ""


@dataclass(frozen=True, slots=True)
class MonitorReport:
    """All that one monitor has observed of the sites, the DRaaS server and the stores.

    ``vantage`` is the monitor's name, and ``site`` is where it runs. ``sites`` has the observations by site name.
    """

    vantage: str
    site: str
    run: str
    beat: int
    sites: Mapping[str, PostgresObservation]
    draas: Mandatory[LeaderObservation] = field(default_factory=LeaderObservation)
    stores: Mandatory[Mapping[str, ProbeResult]] = field(default_factory=dict)
    store_ms: Mapping[str, float] = field(default_factory=dict)
    store_answers: Mapping[str, int] = field(default_factory=dict)  # number of requests that each store answered
    calm: NotStored[bool] = False  # the next report follows after `CALM_INTERVAL_S`, or as soon as a probe changes

    def of(self, site: str) -> PostgresObservation:
        """Return what the monitor has observed of the PostgreSQL at ``site``, or `NOT_OBSERVED`."""
        return self.sites.get(site, NOT_OBSERVED)


def key_of(vantage: str) -> str:
    """Return the object key under which the monitor named ``vantage`` publishes its report."""
    return f"{PREFIX}{vantage}"


def stored_report(report: MonitorReport) -> MonitorReport:
    """Return a report as it is stored, with the mark of a calm monitor."""
    return replace(report, store_ms={**report.store_ms, _CALM: CALM_INTERVAL_S}) if report.calm else report


def report_from(record: dict[str, Any]) -> MonitorReport:
    """Build a monitor's report from its decrypted JSON record, which is modified."""
    is_calm = bool(record.get("store_ms", {}).pop(_CALM, 0))
    return from_json(MonitorReport, record, calm=is_calm)


class ReportFreshness:
    """Decides whether a report read from a store is new, by the rules in the module's docstring."""

    def __init__(self) -> None:
        self._runs: dict[str, dict[str, int]] = {}  # by vantage: run -> highest beat
        self._known: set[tuple[str, str]] = set()  # each (store, monitor) that was read before

    def absent(self, store: str, vantage: str) -> None:
        """Record that the store has no report of this monitor: any report that appears there later is new."""
        self._known.add((store, vantage))

    def take(self, store: str, report: MonitorReport) -> bool:
        """Record a report that was read from ``store``, and return whether it proves that its monitor is alive.

        For example, beat 7 on the first read proves nothing, and neither does beat 6 from another store. Beat 8 does.
        """
        runs = self._runs.setdefault(report.vantage, {})
        beat = runs.get(report.run)
        first = (store, report.vantage) not in self._known
        self._known.add((store, report.vantage))
        if beat is not None and report.beat <= beat:
            return False
        runs[report.run] = report.beat
        while len(runs) > _MAX_KNOWN_RUNS:
            del runs[next(iter(runs))]
        # The first read of a store proves something only if the run is known and its beat is higher.
        return beat is not None or not first
