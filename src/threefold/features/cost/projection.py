"""Predicts the traffic of a set-up that has not been measured, by the rules of storage/terms.py. Pure.

The leader's writes to each store follow from these rules. Measured traffic is converted into that of another set-up. A
store keeps its measured requests wherever its role stays the same. Only the others are predicted.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import exp
from typing import Final

from threefold.features.cost.measurements import DAY_S, YEAR_S, Measurements, TrafficSetup, YearlyTraffic
from threefold.storage.quorum.object_keys import BUNDLE_SLOTS
from threefold.storage.terms import (
    BUNDLE_PERIOD_S,
    SPARSE_BEACON_S,
    StoreTerms,
    first_to_spare,
    gather_s,
    is_about_as_fast,
    is_frugal,
    seems_at_site,
    worth_sparing,
)
from threefold.storage.traffic.request_counts import ALERTS, BEACONS, BUNDLES, LOG, WARM

_MAX_ENTRIES_IN_FLIGHT: Final = 32  # further commits share entries
_MAX_ENTRY_BYTES: Final = 2**20
_RUNNING_RECORD_S: Final = 15.0  # PostgreSQL follows commits with a record of the running transactions this often

# The requests of an idle warm standby to each store, per second (`python -m bench.idle --keys`).
# They include those of the leader, which the agent keeps awake.
_STANDBY_S: Final = YearlyTraffic(put=1.0, get=0.9, list=0.06)
_SPARED_STANDBY_S: Final = YearlyTraffic(put=0.09, get=1.3, list=0.02)  # `python -m bench.bill --cases warm --keys`
_LAGGING_SHARE: Final = 0.5  # a store that got less of the entries has lagged


def lagging_store(terms: Mapping[str, StoreTerms], latencies_s: Mapping[str, float]) -> str:
    """Return the store that gets bundles instead of entries, or "". Unmeasured stores count as equally fast."""
    for store in worth_sparing(terms):
        if terms.keys() - latencies_s.keys():
            return store
        unstated = (other for other, each in terms.items() if each.at_site is None)
        is_outrun = any(seems_at_site(latencies_s[other], latencies_s[store]) for other in unstated)
        if not is_outrun and is_about_as_fast(store, {each: latencies_s[each] for each in terms}):
            return store
    return ""


def entry_rate(commits_s: float, wal_bytes_s: float, max_lag_s: float | None, wait_s: float = 0.0) -> float:
    """Return the log's entries a second, for commits at random times.

    ``max_lag_s`` is None under durability "sync". ``wait_s`` is the time until two stores have an entry; 0 if unknown.
    """
    rate = commits_s + _gathered(commits_s, _RUNNING_RECORD_S)
    if max_lag_s is not None:
        rate = _gathered(rate, gather_s(max_lag_s))
    if wait_s:
        rate = min(rate, _MAX_ENTRIES_IN_FLIGHT / wait_s)
    return max(rate, wal_bytes_s / _MAX_ENTRY_BYTES)


def log_write_rate(entries_s: float, *, lags: bool) -> float:
    """Return the entries and bundles that one store gets in a second."""
    lone_s = entries_s * exp(-entries_s * BUNDLE_PERIOD_S)  # an entry after such a pause goes to all three stores
    copies_s = lone_s + _gathered(entries_s - lone_s, BUNDLE_PERIOD_S) if lags else entries_s
    return copies_s + entries_s / BUNDLE_SLOTS


def _gathered(events_s: float, hold_s: float) -> float:
    """Return the writes a second if the first event is held back for ``hold_s``, and later ones join it."""
    return events_s / (1 + events_s * hold_s)


def traffic_under(measured: Measurements, planned: TrafficSetup, store: str) -> dict[str, YearlyTraffic]:
    """Return a year's traffic of ``store`` by purpose, if the system had the set-up ``planned``."""
    flows, actual = dict(_store_traffic(measured, store)), measured.setup or planned
    lags = store == lagging_under(measured, planned)
    if planned.max_lag_s != actual.max_lag_s or lags != (store == lagging_under(measured, actual)):
        flows |= _log_traffic(measured, flows, _entries_s(measured, planned, actual), lags=lags)
    if BEACONS in flows and _has_few_beacons(planned, store) and not _has_few_beacons(actual, store):
        flows[BEACONS] = replace(flows[BEACONS], put=min(flows[BEACONS].put, YEAR_S / SPARSE_BEACON_S))
    if not planned.is_warm:
        flows.pop(WARM, None)
    elif WARM not in flows or _is_spared(planned, store) != _is_spared(actual, store):
        second = _SPARED_STANDBY_S if _is_spared(planned, store) else _STANDBY_S
        flows[WARM] = second.plus(YearlyTraffic(bytes_in=measured.growth.wal_day / DAY_S / 3)).times(YEAR_S)
    return flows


def lagging_under(measured: Measurements, planned: TrafficSetup) -> str:
    """Return the store that gets bundles, or "": as measured with the present stores, and otherwise as predicted."""
    actual = measured.setup or planned
    becomes_sync = planned.max_lag_s is None and actual.max_lag_s is not None  # rare entries do not show who would lag
    if planned.terms != actual.terms or becomes_sync:
        return lagging_store(planned.terms, {})
    entries = {store: _store_traffic(measured, store).get(LOG, YearlyTraffic()).put for store in planned.terms}
    fewest = min(entries, key=entries.__getitem__)
    has_lagged = planned.terms[fewest].charges and entries[fewest] < _LAGGING_SHARE * max(entries.values())
    return fewest if has_lagged else ""


def _entries_s(measured: Measurements, planned: TrafficSetup, actual: TrafficSetup) -> float:
    """Return the log's entries a second under the planned durability."""
    entries_s = measured.entries / YEAR_S
    if planned.max_lag_s == actual.max_lag_s:
        return entries_s
    commits_s = max(entries_s, measured.commits_s or 0.0)
    predicted = entry_rate(commits_s, measured.growth.wal_day / DAY_S, planned.max_lag_s)
    return predicted if planned.max_lag_s is None else min(predicted, entries_s)


def _log_traffic(
    measured: Measurements, flows: Mapping[str, YearlyTraffic], entries_s: float, *, lags: bool
) -> dict[str, YearlyTraffic]:
    """Predict the writes of the log to one store, and the reads with which the watcher of mass changes follows them."""
    single = 0.0 if lags else entries_s * YEAR_S
    bundles = log_write_rate(entries_s, lags=lags) * YEAR_S - single
    found = {
        LOG: replace(flows.get(LOG, YearlyTraffic()), put=single),
        BUNDLES: replace(flows.get(BUNDLES, YearlyTraffic()), put=bundles),
    }
    if ALERTS in flows and measured.entries:
        reads = max(each.get(ALERTS, YearlyTraffic()).get for each in measured.flows.values())
        found[ALERTS] = replace(flows[ALERTS], get=max(reads - measured.entries, 0.0) + single)
    return found


def _is_spared(setup: TrafficSetup, store: str) -> bool:
    return store == first_to_spare(setup.terms, setup.terms)


def _has_few_beacons(setup: TrafficSetup, store: str) -> bool:
    if setup.is_warm:
        return _is_spared(setup, store)
    return is_frugal(setup.terms, is_async=setup.max_lag_s is not None)


def _store_traffic(measured: Measurements, store: str) -> Mapping[str, YearlyTraffic]:
    """The traffic of ``store`` by purpose; if it was not measured, the average of the other stores."""
    if store in measured.flows:
        return measured.flows[store]
    found: dict[str, YearlyTraffic] = {}
    for purposes in measured.flows.values():
        for purpose, flow in purposes.items():
            found[purpose] = found.get(purpose, YearlyTraffic()).plus(flow.times(1 / len(measured.flows)))
    return found
