"""Predicts a year's bill of each store for a system that has not run yet, from its database's activity. Pure.

It assumes a cold standby, a daily snapshot, and nobody who watches the status all day. Files are not included.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from threefold.features.cost.measurements import DAY_S, YEAR_S, Growth, YearlyTraffic
from threefold.features.cost.model import MONTHS, requests_cost, retained_data, storage_cost
from threefold.features.cost.prices import Provider
from threefold.features.cost.projection import entry_rate, lagging_store, log_write_rate
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.terms import SPARSE_BEACON_S, StoreTerms
from threefold.storage.vault.retention import RetentionPolicy

_STORED_SHARE: Final = 0.5  # an assumption of what compression leaves of a database and its WAL
_UPKEEP_S: Final = YearlyTraffic(
    put=0.015, get=0.3, list=0.015
)  # a second, to each store (`python -m bench.bill --keys`)
_A_WEEK: Final = RetentionPolicy(timedelta(days=7))


@dataclass(frozen=True, slots=True)
class PlannedStore:
    """A store to price. ``latency_s`` is the time of a create, or None if it was not measured."""

    provider: Provider
    at_site: bool | None = None
    latency_s: float | None = None
    kept_days: float = 0.0  # how long deleted objects take room there


@dataclass(frozen=True, slots=True)
class DatabaseActivity:
    """A database's activity. ``commits_s`` counts the commits that write, on average around the clock."""

    commits_s: float
    wal_bytes_day: float
    database_bytes: float


@dataclass(frozen=True, slots=True)
class StoreBill:
    """A year's costs of one store. ``machine`` is the price table's assumption for a store of one's own."""

    requests: float
    storage: float
    machine: float
    writes_s: float

    @property
    def total(self) -> float:
        return self.requests + self.storage + self.machine


@dataclass(frozen=True, slots=True)
class Forecast:
    """The bills by store. ``lagging`` gets bundles, and ``wait_s`` is the time until two other stores have an entry."""

    stores: Mapping[str, StoreBill]
    lagging: str
    wait_s: float | None

    @property
    def total(self) -> float:
        return sum(each.total for each in self.stores.values())


def forecast(
    stores: Mapping[str, PlannedStore],
    work: DatabaseActivity,
    *,
    max_lag_s: float | None = None,
    retention: RetentionPolicy = _A_WEEK,
) -> Forecast:
    """Predict the bills of three stores. ``max_lag_s`` is None under durability "sync"."""
    terms = {name: StoreTerms(each.provider.put, each.at_site) for name, each in stores.items()}
    latencies_s = {name: each.latency_s for name, each in stores.items() if each.latency_s is not None}
    lagging = lagging_store(terms, latencies_s)
    prompt = sorted(seconds for name, seconds in latencies_s.items() if name != lagging)
    wait_s = prompt[1] if len(latencies_s) == len(stores) else None
    entries_s = entry_rate(work.commits_s, work.wal_bytes_day / DAY_S, max_lag_s, wait_s or 0.0)
    others_s = min(entries_s, 1 / SPARSE_BEACON_S) + work.wal_bytes_day / DAY_S / SEGMENT_BYTES
    grows = _growth(work)
    stored_bytes = retained_data(grows, retention).bytes
    bills = {}
    for name, each in stores.items():
        second = _UPKEEP_S.plus(YearlyTraffic(put=log_write_rate(entries_s, lags=name == lagging) + others_s))
        bills[name] = StoreBill(
            requests=requests_cost(second.times(YEAR_S), each.provider),
            storage=storage_cost(stored_bytes, grows, each.provider, each.kept_days),
            machine=each.provider.machine * MONTHS,
            writes_s=second.put + second.list,
        )
    return Forecast(bills, lagging, wait_s)


def _growth(work: DatabaseActivity) -> Growth:
    """Estimate the stored sizes. A day changes about as many bytes of the database as it writes WAL."""
    base = work.database_bytes * _STORED_SHARE
    wal_day = work.wal_bytes_day * _STORED_SHARE
    return Growth(base=base, delta=min(base, wal_day), wal_day=wal_day, short_lived_day=2 * wal_day)
