"""Extrapolates the measured traffic and the growth of snapshots and log to a year. Pure.

The basis is the traffic of the last 30 calendar days. Recoveries and the probe of new stores are excluded, because they
are not running costs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from statistics import median
from typing import Final

from threefold.storage.stores.health import StoreOperation
from threefold.storage.terms import StoreTerms
from threefold.storage.traffic.request_counts import (
    BEACONS,
    BUNDLES,
    FILES,
    LOG,
    PERMANENT_VERBS,
    PROBE,
    RECOVERY,
    SEGMENTS,
    WARM,
    Count,
    Recovered,
    TrafficRecord,
    first_day,
)

YEAR_S: Final = 365.25 * 86400
DAY_S: Final = 86400.0
ENOUGH_S: Final = DAY_S  # the minimum for reliable figures: a whole day includes working hours and the night
FIRST_FIGURES_S: Final = 3600.0  # the minimum for any figures
_MIN_SEGMENTS: Final = 3
_SHORT_LIVED: Final = (LOG, BUNDLES)
_NOT_RUNNING: Final = {RECOVERY, PROBE}


@dataclass(frozen=True, slots=True)
class YearlyTraffic:
    """The requests of a year, by billing category, and the bytes to and from a store."""

    put: float = 0.0
    get: float = 0.0
    list: float = 0.0
    delete: float = 0.0
    bytes_out: float = 0.0  # to the store
    bytes_in: float = 0.0

    def plus(self, other: YearlyTraffic) -> YearlyTraffic:
        return YearlyTraffic(*(getattr(self, name) + getattr(other, name) for name in self.__slots__))

    def times(self, factor: float) -> YearlyTraffic:
        return YearlyTraffic(*(getattr(self, name) * factor for name in self.__slots__))


_KINDS: Final = {
    StoreOperation.CREATE: "put",
    StoreOperation.WRITE: "put",
    StoreOperation.READ: "get",
    StoreOperation.LIST: "list",
    StoreOperation.DELETE: "delete",
}


def flow_of(operation: StoreOperation, count: Count) -> YearlyTraffic:
    return YearlyTraffic(
        **{_KINDS[operation]: float(count.requests)}, bytes_out=count.bytes_out, bytes_in=count.bytes_in
    )


@dataclass(frozen=True, slots=True)
class Growth:
    """The size of snapshots and log on one store, and their growth, in stored bytes."""

    base: float = 0.0  # the size of a full snapshot
    delta: float = 0.0  # the growth for each further snapshot
    interval_days: float = 1.0  # the time between two snapshots
    wal_day: float = 0.0  # segments for each day
    short_lived_day: float = 0.0  # entries and bundles for each day; deleted when their WAL is in segments
    overwritten_day: float = 0.0  # beacons for each day
    other: float = 0.0  # manifests, claims, current entries
    files: float = 0.0  # the application's files, with their earlier versions, as stored now


@dataclass(frozen=True, slots=True)
class TrafficSetup:
    """The settings that decide which store gets which requests. ``max_lag_s`` is None under durability "sync"."""

    terms: Mapping[str, StoreTerms]
    max_lag_s: float | None
    is_warm: bool


@dataclass(frozen=True, slots=True)
class Measurements:
    """All measurements. ``flows``: store → purpose → traffic of a year. ``seconds``: the duration of the measurement.

    ``entries``: log entries in a year.
    """

    seconds: float
    flows: Mapping[str, Mapping[str, YearlyTraffic]]
    growth: Growth
    entries: float = 0.0
    database_bytes: float = 0.0  # uncompressed
    read_bytes_s: float = 0.0  # the throughput of one connection to a store; 0: not measured
    recovered_s: float | None = None  # the duration of the last recovery
    switched_s: float | None = None  # the duration of the last switchover, until the new site served requests
    setup: TrafficSetup | None = None  # under which the traffic was measured; None: the one that is priced
    commits_s: float | None = None  # by the primary's statistics; read under async, where entries do not show them
    kept_days: Mapping[str, float] = field(default_factory=dict)  # store → how long deleted objects take room there

    @property
    def enough(self) -> bool:
        return self.seconds >= ENOUGH_S

    @property
    def missing_s(self) -> float:
        """How many more seconds of measurement are needed for the first figures."""
        return max(FIRST_FIGURES_S - self.seconds, 0.0)

    @property
    def warm(self) -> bool:
        """Whether the measurement includes the requests of a warm standby."""
        return any(WARM in purposes for purposes in self.flows.values())


def yearly(records: Mapping[str, TrafficRecord], now: datetime) -> tuple[float, dict[str, dict[str, YearlyTraffic]]]:
    """Extrapolate to a year. Returns the duration of the measurement, and store → purpose → traffic.

    The counts of a command that always runs (`PERMANENT_VERBS`) are divided by the time until its last update. Those of
    other commands are divided by the time since the start of the whole measurement. The files agent updates its counts
    only while it works, so they are divided by the time until now.
    """
    first = first_day(now)
    begun = {verb: max(datetime.fromisoformat(each.since), first) for verb, each in records.items() if each.since}
    if not begun:
        return 0.0, {}
    whole = max((now - min(begun.values())).total_seconds(), 1.0)
    counted = 0.0
    found: dict[str, dict[str, YearlyTraffic]] = {}
    for verb, since in begun.items():
        record = records[verb]
        days = [counts for day, counts in record.days.items() if day >= f"{first:%Y-%m-%d}"]
        if not days:
            continue
        ran = ((now if verb == FILES else datetime.fromisoformat(record.until)) - since).total_seconds()
        seconds = max(ran, 1.0) if verb in PERMANENT_VERBS else whole
        counted = max(counted, seconds if verb in PERMANENT_VERBS else 0.0)
        for counts in days:
            for (store, purpose, operation), count in counts.items():
                if purpose in _NOT_RUNNING:
                    continue
                purposes = found.setdefault(store, {})
                flow = flow_of(operation, count).times(YEAR_S / seconds)
                purposes[purpose] = purposes.get(purpose, YearlyTraffic()).plus(flow)
    return counted or whole, found


def bandwidth(records: Iterable[TrafficRecord]) -> float:
    """The throughput of large reads on one connection, in bytes per second.

    If there were none, that of large writes; 0 if there were neither.
    """
    days = [counts for record in records for counts in record.days.values()]
    for wanted in (StoreOperation.READ, StoreOperation.CREATE):
        moved = [count for counts in days for (_, _, operation), count in counts.items() if operation is wanted]
        seconds = sum(count.large_seconds for count in moved)
        if seconds:
            return sum(count.large_bytes for count in moved) / seconds
    return 0.0


def last_recovery(records: Iterable[TrafficRecord]) -> Recovered | None:
    """The last completed recovery."""
    return max((each for record in records for each in record.recovered), key=lambda each: each.at, default=None)


@dataclass(frozen=True, slots=True)
class StoreContents:
    """The objects in the listing of one store.

    ``packs``: the time in the id of each pack, and its size. ``snapshots``: the time of each snapshot. ``files``: the
    size of the application's files. ``other``: the size of all other objects.
    """

    packs: Sequence[tuple[datetime, int]] = ()
    snapshots: Sequence[datetime] = ()
    other: int = 0
    days: float = 0.0  # the duration of the measurement
    files: int = 0


def growth(stored: StoreContents, flows: Mapping[str, YearlyTraffic]) -> Growth:
    """The growth of one store. ``flows``: its traffic of a year, by purpose."""
    taken = sorted(stored.snapshots)
    gaps = [(later - before).total_seconds() / DAY_S for before, later in pairwise(taken)]
    total = sum(size for _, size in stored.packs)
    # A snapshot is named after its start, and its packs are written later.
    added = sum(size for at, size in stored.packs if len(taken) > 1 and at >= taken[1])
    delta = added / len(gaps) if gaps else 0.0
    log, segments = flows.get(LOG, YearlyTraffic()), flows.get(SEGMENTS, YearlyTraffic())
    # The headers of small entries can double their size. So the size of segments is used, once there are some.
    wal = segments if segments.put * stored.days / (YEAR_S / DAY_S) >= _MIN_SEGMENTS else log
    short = sum((flows[name].bytes_out for name in _SHORT_LIVED if name in flows), 0.0)
    return Growth(
        base=float(total - added),
        delta=delta,
        interval_days=median(gaps) if gaps else 1.0,
        wal_day=wal.bytes_out / (YEAR_S / DAY_S),
        short_lived_day=short / (YEAR_S / DAY_S),
        overwritten_day=flows.get(BEACONS, YearlyTraffic()).bytes_out / (YEAR_S / DAY_S),
        other=float(stored.other),
        files=float(stored.files),
    )
