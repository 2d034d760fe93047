"""Predicts the delay and the price of the chosen stores, and finds a better choice if either is high.

It sends no request: host/init/for_database/store_trial.py measures.

`forecast` predicts a year's bill of each store for a system that has not run yet, from its database's activity. It
assumes a cold standby, a daily snapshot, and nobody who watches the status all day. Files are not included.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final

from threefold.features.cost.measurements import DAY_S, YEAR_S, Growth, YearlyTraffic
from threefold.features.cost.model import MONTHS, kept_days_of, requests_cost, retained_data, storage_cost
from threefold.features.cost.projection import entry_rate, lagging_store, log_write_rate
from threefold.host.init.for_database.store_trial import Trial
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import milliseconds, together
from threefold.settings.price_table import prices_of, providers_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import places_of
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.terms import SPARSE_BEACON_S, StoreTerms
from threefold.storage.traffic.prices import OWN, Prices, Provider
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.prune_wiring import policy_of

_STORED_SHARE: Final = 0.5  # an assumption of what compression leaves of a database and its WAL
_UPKEEP_S: Final = YearlyTraffic(
    put=0.015, get=0.3, list=0.015
)  # a second, to each store (`python -m bench.bill --keys`)
_A_WEEK: Final = RetentionPolicy(timedelta(days=7))

_HIGH_DELAY_S: Final = 0.1
_HIGH_SAVING: Final = 100.0  # a year, in the currency of the shipped prices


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


Plan = Mapping[str, PlannedStore]


@dataclass(frozen=True, slots=True)
class StoresOutlook:
    """What the stores will mean. ``delay_s`` is None if fewer than two have passed, and ``advice`` has sentences."""

    plan: Plan
    bill: Forecast
    currency: str
    delay_s: float | None
    advice: list[str]


def outlook_of(settings: Settings, trial: Trial) -> StoresOutlook:
    """Apply the price table to the measurements of a new folder."""
    prices = prices_of(settings)
    plan = dict(_planned(settings, trial, prices))
    work = DatabaseActivity(trial.activity.commits_s, trial.activity.wal_bytes_s * DAY_S, trial.database_bytes)
    bill_of = partial(forecast, work=work, retention=policy_of(settings))
    bill = bill_of(plan)
    times = {name: each.latency_s for name, each in plan.items() if each.latency_s is not None}
    delay_s = max(times.values()) if len(times) == QUORUM else bill.wait_s
    advice = [*_faster_choice(plan, times, delay_s), *_cheaper_choice(plan, bill_of, prices)]
    return StoresOutlook(plan, bill, prices.currency, delay_s, advice)


def _planned(settings: Settings, trial: Trial, prices: Prices) -> Iterator[tuple[str, PlannedStore]]:
    providers = providers_of(settings, prices)
    places = places_of(settings.store)
    # A bucket with versions has a period, and bills for it, even if this key could shorten it.
    kept_days = {each.store: kept_days_of(each) for each in trial.keeping if each.keeps or each.expires is not None}
    for store in settings.store:
        provider = providers[store.name]
        if store.is_served_here:
            provider = replace(provider, machine=0.0)
        tested = trial.stores[store.name]
        latency_s = None if tested.problem else tested.write_s
        yield store.name, PlannedStore(provider, places[store.name], latency_s, kept_days.get(store.name, 0.0))


def _faster_choice(plan: Plan, times: Mapping[str, float], delay_s: float | None) -> Iterator[str]:
    """Name the fewest stores to replace so that two are fast. A failed store is to be corrected first."""
    if delay_s is None or len(times) < len(plan):
        return
    slow = sorted((name for name in times if times[name] > _HIGH_DELAY_S), key=times.__getitem__)
    if not (surplus := sorted(slow[1:])):
        return
    named = together([f"{name} ({milliseconds(times[name])})" for name in surplus])
    better = "a store" if len(surplus) == 1 else "stores"
    where = "on a faster disk" if all(plan[name].at_site for name in surplus) else "in a nearer region"
    yield f"Saves will be slow, because each waits for two stores. Better: instead of {named}, {better} {where}."


def _cheaper_choice(plan: Plan, bill_of: Callable[[Plan], Forecast], prices: Prices) -> Iterator[str]:
    """Replace the stores that charge by rented servers, or all but one of them, and name the cheapest result."""
    charging = [name for name, each in plan.items() if each.provider.put]
    choices = [*([name for name in charging if name != kept] for kept in charging), charging]

    def total(replaced: list[str]) -> float:
        rented = {name: replace(plan[name], provider=prices.providers[OWN], at_site=False) for name in replaced}
        return bill_of({**plan, **rented}).total

    best = min(choices, key=total)
    if total([]) - total(best) < _HIGH_SAVING:
        return
    requests = sum(each.requests for each in bill_of(plan).stores.values())
    servers = "a rented server" if len(best) == 1 else "rented servers"
    yield (
        f"Requests alone will cost {requests:,.0f} {prices.currency} a year. Better: instead of {together(best)}, "
        f"{servers} with SFTP, where requests are free. A year then costs about {total(best):,.0f} {prices.currency}, "
        f"if a server costs {prices.providers[OWN].machine:g} a month."
    )
