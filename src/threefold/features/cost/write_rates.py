"""Predicts the leader's writes to each store by the rules of storage/terms.py. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from math import exp
from typing import Final

from threefold.storage.quorum.object_keys import BUNDLE_SLOTS
from threefold.storage.terms import (
    BUNDLE_PERIOD_S,
    StoreTerms,
    gather_s,
    is_about_as_fast,
    seems_at_site,
    worth_sparing,
)

_MAX_ENTRIES_IN_FLIGHT: Final = 32  # further commits share entries
_MAX_ENTRY_BYTES: Final = 2**20
_RUNNING_RECORD_S: Final = 15.0  # PostgreSQL follows commits with a record of the running transactions this often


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
