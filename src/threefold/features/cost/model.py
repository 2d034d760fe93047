"""Estimates the cost of a year of protection, in three categories. Pure.

- *Starting*: the setup and the requests of the first snapshot, divided by a number of years.
- *Running*: processing (machines), storage, requests, transfer.
- *Possible disasters*: the expected cost of recovered ones (downtime, lost changes, egress of the recovery) and of
  irrecoverable ones (loss of the primary and two of the three stores at the same time).

    disasters a year * (RTO in hours * cost of an hour + lost changes * cost of a change + egress)
    + disasters a year * P(two of three stores are lost) * cost of losing everything

P is based on failure domains: two stores of one provider are lost together. The number of lost changes is a minimum
unless the rate of commits is known, because several commits can share a log entry.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import pairwise, product
from typing import Final

from threefold.features.cost.measurements import YEAR_S, Growth, Measurements, TrafficSetup, YearlyTraffic
from threefold.features.cost.projection import traffic_under
from threefold.kernel.lsn import Lsn
from threefold.kernel.machine.snapshot_memory import USUAL_PACK_BYTES
from threefold.kernel.majority import QUORUM
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.stores.keeping import DEFAULT_PERIOD, Keeping
from threefold.storage.terms import StoreTerms
from threefold.storage.traffic.prices import OWN, Prices, Provider
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.retention import RetentionPolicy, kept, with_log

GB: Final = 1e9
MONTHS: Final = 12
_HORIZON_DAYS: Final = 3660  # unlimited retention is calculated as ten years
_INTERVAL_DAYS_MIN: Final = 1 / 24  # limits the number of snapshots in the calculation
_BEACON_DAYS: Final = 2.0  # the tutorial's rule of one day ends at the following midnight
_UNLIMITED_DAYS: Final = 365.0  # a store that never removes deleted objects is priced as it is after a year
_MILLION: Final = 1e6


@dataclass(frozen=True, slots=True)
class Assumptions:
    """The user's own figures ([cost] in the settings), which cannot be measured.

    Money is in the price table's currency.
    """

    setup_hours: float = 16.0
    hour_of_work: float = 60.0
    years: float = 3.0
    disasters_per_year: float = 0.05
    store_lost_per_year: float = 0.01
    hour_of_downtime: float = 500.0
    lost_change: float = 5.0
    everything: float = 500_000.0


@dataclass(frozen=True, slots=True)
class ProtectionPlan:
    """A configuration to price. ``providers``: one for each of ``stores``. ``lag_s``: the RPO with durability async."""

    durability: str  # sync, async
    standby: str  # warm, cold
    providers: tuple[Provider, ...]
    retention: RetentionPolicy
    lag_s: float
    rto_s: float
    stores: tuple[str, ...]
    at_site: frozenset[str] = frozenset()  # the stores that would be lost with the primary's site

    @property
    def setup(self) -> TrafficSetup:
        """Return what decides about the requests of this plan."""
        stores = zip(self.stores, self.providers, strict=True)
        terms = {store: StoreTerms(at.put, store in self.at_site) for store, at in stores}
        return TrafficSetup(terms, None if self.durability == "sync" else self.lag_s, self.standby == "warm")

    def moved_to(self, providers: tuple[Provider, ...]) -> ProtectionPlan:
        """Return this plan with other providers. A new own disk is taken to be at the site if a store is there now."""
        at_site = set()
        for store, before, after in zip(self.stores, self.providers, providers, strict=True):
            stays_there = before.key == after.key and store in self.at_site
            moves_there = before.key != after.key == OWN and bool(self.at_site)
            if stays_there or moves_there:
                at_site.add(store)
        return replace(self, providers=providers, at_site=frozenset(at_site))

    @property
    def rpo_s(self) -> float:
        return 0.0 if self.durability == "sync" else self.lag_s


@dataclass(frozen=True, slots=True)
class RetainedData:
    """The steady state of retention on one store: the number of snapshots, the days of log, and the total size."""

    snapshots: int
    wal_days: float
    bytes: float


@dataclass(frozen=True, slots=True)
class Costs:
    """The costs of a year, by category."""

    starting: float
    processing: float
    storage: float
    requests: float
    transfer: float
    recovered: float
    irrecoverable: float

    @property
    def running(self) -> float:
        return self.processing + self.storage + self.requests + self.transfer

    @property
    def disasters(self) -> float:
        return self.recovered + self.irrecoverable

    @property
    def total(self) -> float:
        return self.starting + self.running + self.disasters


def retained_data(grows: Growth, policy: RetentionPolicy) -> RetainedData:
    """Apply the retention policy to snapshots at the measured interval.

    The log is kept from the oldest snapshot on that keeps its log. Each older one keeps about one segment.

    The data that only an older snapshot uses grows with the time to the next kept one, up to a full snapshot.
    """
    interval = max(grows.interval_days, _INTERVAL_DAYS_MIN)
    ages = _kept_ages(policy, interval)
    gaps = [older - newer for newer, older in pairwise(ages)]
    old = sum(min(grows.base, grows.delta * gap / interval) for gap in gaps)
    # The oldest snapshot is deleted one interval later, so it can become that much older.
    replayed_days = _kept_ages(with_log(policy), interval)[-1]
    wal_days = replayed_days + grows.interval_days
    singles = sum(age > replayed_days for age in ages)
    log = grows.wal_day * wal_days + singles * min(SEGMENT_BYTES, grows.wal_day * interval)
    return RetainedData(len(ages), wal_days, grows.base + old + log + grows.other + grows.files)


@lru_cache(maxsize=256)
def _kept_ages(policy: RetentionPolicy, interval_days: float) -> tuple[float, ...]:
    """The ages of the kept snapshots, in days, ascending."""
    reach = max(policy.pitr / timedelta(days=1), policy.daily, 7 * policy.weekly, 31 * policy.monthly) + 2 * 31
    reach = min(max(reach, 366 * policy.yearly), _HORIZON_DAYS)
    now = datetime(2026, 1, 1, tzinfo=UTC)
    ages = [number * interval_days for number in range(int(reach / interval_days) + 2)]
    there = [_summary(number, now - timedelta(days=age)) for number, age in enumerate(ages)]
    names = kept(there, policy, now)
    return tuple(sorted((now - each.stopped) / timedelta(days=1) for each in there if each.id in names))


def _summary(number: int, at: datetime) -> Summary:
    newest_first = Lsn(10**9 - number)
    return Summary(str(number), "", 0, 18, 0, 1, newest_first, newest_first, at, at, 0, 0)


def requests_cost(flow: YearlyTraffic, at: Provider) -> float:
    paid = flow.put * at.put + flow.get * at.get + flow.list * at.list + flow.delete * at.delete
    return paid / _MILLION


def transfer_cost(flow: YearlyTraffic, at: Provider, stored_bytes: float) -> float:
    free = at.free_egress * stored_bytes / GB * MONTHS
    return max(flow.bytes_in / GB - free, 0.0) * at.egress + flow.bytes_out / GB * at.ingress


def kept_days_of(keeping: Keeping) -> float:
    """Return the days to price for a store on which deleted objects take room. It may not tell its period."""
    if keeping.period is not None:
        return keeping.period / timedelta(days=1)
    if keeping.expires is False:
        return _UNLIMITED_DAYS
    return DEFAULT_PERIOD.days


def kept_bytes(grows: Growth, days: float) -> float:
    """Return the size of the objects that are deleted or overwritten in ``days``.

    In the steady state, prune deletes as much of the snapshots and the log as is added.
    """
    pruned_day = grows.delta / max(grows.interval_days, _INTERVAL_DAYS_MIN) + grows.wal_day
    return (pruned_day + grows.short_lived_day) * days + grows.overwritten_day * min(days, _BEACON_DAYS)


def storage_cost(stored_bytes: float, grows: Growth, at: Provider, kept_days: float = 0.0) -> float:
    """The cost of storage, on a store that has deleted objects for ``kept_days``.

    Objects that are gone before the provider's minimum duration are billed for that duration.
    """
    early = grows.short_lived_day * max(at.minimum_days - kept_days, 0.0)
    return max((stored_bytes + kept_bytes(grows, kept_days) + early) / GB, at.minimum_gb) * at.storage * MONTHS


def costs(measured: Measurements, choice: ProtectionPlan, prices: Prices, assumed: Assumptions) -> Costs:
    """The costs of a year for ``choice``, with the measured traffic."""
    grows = measured.growth
    stays = retained_data(grows, choice.retention)
    storage = requests = transfer = first = egress = machines = 0.0
    for store, at in zip(choice.stores, choice.providers, strict=True):
        flow = total(traffic_under(measured, choice.setup, store))
        storage += storage_cost(stays.bytes, grows, at, measured.kept_days.get(store, 0.0))
        requests += requests_cost(flow, at)
        transfer += transfer_cost(flow, at, stays.bytes)
        first += grows.base / USUAL_PACK_BYTES * at.put / _MILLION
        egress += recovery_bytes(grows) / len(choice.providers) / GB * at.egress
        machines += at.machine
    processing = MONTHS * (prices.draas + machines + (prices.standby if choice.standby == "warm" else 0.0))
    lost = expected_loss(measured, choice) * assumed.lost_change
    recovered = choice.rto_s / 3600 * assumed.hour_of_downtime + lost + egress
    gone = quorum_loss_probability([at.key for at in choice.providers], assumed.store_lost_per_year)
    return Costs(
        starting=(assumed.setup_hours * assumed.hour_of_work + first) / assumed.years,
        processing=processing,
        storage=storage,
        requests=requests,
        transfer=transfer,
        recovered=assumed.disasters_per_year * recovered,
        irrecoverable=assumed.disasters_per_year * gone * assumed.everything,
    )


def lost_changes(measured: Measurements, choice: ProtectionPlan) -> float:
    """The minimum number of changes lost in one disaster. Commits can share a log entry."""
    return measured.entries / YEAR_S * choice.rpo_s


def expected_loss(measured: Measurements, choice: ProtectionPlan) -> float:
    """The number of changes that is priced for one disaster: by the primary's rate of commits, if that is known."""
    return max(lost_changes(measured, choice), (measured.commits_s or 0.0) * choice.rpo_s)


def total(purposes: Mapping[str, YearlyTraffic]) -> YearlyTraffic:
    found = YearlyTraffic()
    for flow in purposes.values():
        found = found.plus(flow)
    return found


def recovery_bytes(grows: Growth) -> float:
    """The bytes that one recovery reads: a snapshot, the log of up to one snapshot interval, and at most all files."""
    return grows.base + grows.delta + grows.wal_day * grows.interval_days + grows.files


def quorum_loss_probability(domains: Sequence[str], each: float) -> float:
    """The probability of losing at least two stores. ``domains``: the failure domain of each store.

    ``each``: the probability of losing one domain.
    """
    apart = sorted(set(domains))
    chance = 0.0
    for lost in product((False, True), repeat=len(apart)):
        gone = {name for name, is_lost in zip(apart, lost, strict=True) if is_lost}
        if sum(name in gone for name in domains) >= QUORUM:
            weight = 1.0
            for is_lost in lost:
                weight *= each if is_lost else 1 - each
            chance += weight
    return chance


def single_store_costs(measured: Measurements, choice: ProtectionPlan, store: str, at: Provider) -> Costs:
    """The running costs of ``store`` if it were at the provider ``at``, and the other stores stayed where they are."""
    providers = dict(zip(choice.stores, choice.providers, strict=True)) | {store: at}
    flow = total(traffic_under(measured, choice.moved_to(tuple(providers.values())).setup, store))
    stored_bytes = retained_data(measured.growth, choice.retention).bytes
    return Costs(
        starting=0.0,
        processing=MONTHS * at.machine,
        storage=storage_cost(stored_bytes, measured.growth, at, measured.kept_days.get(store, 0.0)),
        requests=requests_cost(flow, at),
        transfer=transfer_cost(flow, at, stored_bytes),
        recovered=0.0,
        irrecoverable=0.0,
    )
