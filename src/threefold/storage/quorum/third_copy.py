"""Decides when the third store gets its copies: at once, in batches, or only after the two others. Pure.

**Batches.** A commit needs two stores. While entries follow each other closely, the store that answered last gets
several entries at once, and syncs its disk once for them. To the protocol it is a slow store, so no invariant depends
on this module.

Batching ends at once when an entry is late or a request fails, and after `BatchLimits.choice_s`. All three stores then
get each entry again, until the slowest one is known anew.

**Resting.** A store that *rests* gets an entry only after the two others have settled it. It rests for one of two
reasons:

- It charges for writes, and the other two are about as fast. It is *spared*, and gets short bundles (short_bundles.py).
- The line is full. Two copies then arrive a third sooner than three, and the third copy follows.

When another store fails or is late, the resting one gets each unsettled entry in its slot. To the protocol it is a slow
store, so no invariant depends on this module. storage/terms.py says which stores may rest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from math import inf
from typing import Final

from threefold.storage.quorum.constants import QUORUM, STORES
from threefold.storage.terms import StoreTerms, is_about_as_fast, may_lag, seems_at_site, worth_sparing

_WEIGHT: Final = 1 / 8  # of a new sample in a smoothed latency
_FIRST_SAMPLES: Final = 3
_MIN_SAMPLES: Final = 8  # for a comparison of stores
_JITTER_S: Final = 0.05  # what a busy machine adds to an answer
_LENIENCE: Final = 1.3  # the spared store is judged as if it were so much slower, so that the choice does not flap
# On a full line, a store that takes so many times longer than the other one has a narrow link of its own.
_OWN_LINK_FACTOR: Final = 4


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The thresholds for when batches to the third store begin, are sent, and end. Times are in seconds."""

    entries: int = 16  # a batch is sent when it has this many entries,
    size: int = 128 * 1024  # or this many bytes,
    hold_s: float = 0.05  # or when its first entry has waited this long
    quick_s: float = 0.01  # an entry is quick if it settles this soon after it was cut, and after the one before it
    streak: int = 8  # batching begins after this many quick entries in a row
    late_s: float = 0.002  # an entry is late when it takes this much longer than twice the usual time
    choice_s: float = 1.0


class ThirdCopy:
    """Chooses the slowest store to get its entries in batches, and says when each batch is due.

    ``store`` is the store that gets batches, or "" while there is none. ``capable`` names the stores that can sync
    several entries together.
    """

    def __init__(self, limits: BatchLimits, may_lag: Callable[[str], bool]) -> None:
        """Start with no store chosen for batches, so that every store gets each entry at once."""
        self.store = ""
        self.capable: set[str] = set()
        self._limits = limits
        self._may_lag = may_lag
        self._latency = self._settled_at = self._until = 0.0
        self._streak = 0

    def settled(self, on: AbstractSet[str], cut_at: float, now: float) -> None:
        """Record that an entry has reached the two stores ``on``, and begin or end the batching accordingly.

        After `BatchLimits.streak` quick entries in a row, the store that is not in ``on`` gets batches.
        """
        limits, took = self._limits, now - cut_at
        quick = took <= limits.quick_s and now - self._settled_at <= limits.quick_s
        self._latency += (min(took, limits.quick_s) - self._latency) * _WEIGHT
        self._settled_at = now
        if self.store:
            if now >= self._until:
                self.end()
            return
        self._streak = self._streak + 1 if quick else 0
        if self._streak >= limits.streak and len(self.capable) == STORES and len(on) == QUORUM:
            slowest, self._streak = min(self.capable - on), 0
            if self._may_lag(slowest):
                self.store, self._until = slowest, now + limits.choice_s

    def end(self) -> None:
        """End the batching, so that all three stores get each entry without delay again."""
        self.store, self._streak = "", 0

    def late_at(self, cut_at: float) -> float:
        """Return when an unsettled entry that was cut at ``cut_at`` is late, so that the third store must get it."""
        return cut_at + 2 * self._latency + self._limits.late_s

    def due_at(self, entries: int, size: int, first_cut_at: float) -> float:
        """Return when a batch with this many entries and bytes is due: now if it is full, or else after a hold."""
        limits = self._limits
        return first_cut_at if entries >= limits.entries or size >= limits.size else first_cut_at + limits.hold_s


@dataclass(slots=True)
class _Latency:
    """How long the creates of one store take, in seconds."""

    mean: float = 0.0
    least: float = inf
    samples: int = 0

    def add(self, took: float) -> None:
        """Take in one sample. A single slow answer moves the mean only a little, and a lasting change soon shows."""
        self.samples += 1
        self.least = min(self.least, took)
        if self.samples <= _FIRST_SAMPLES:
            self.mean = self.least  # the first requests open connections
        else:
            self.mean += (min(took, 2 * self.mean + _JITTER_S) - self.mean) * _WEIGHT


class Resting:
    """Chooses the store that rests, among three.

    ``store`` rests now, and is "" if none does. ``spared`` is the store that rests for its price while all is well.
    ``late`` names the stores that have not answered since an entry was late.
    """

    def __init__(self, terms: Mapping[str, StoreTerms]) -> None:
        self.store = self.spared = ""
        self.late: set[str] = set()
        self.candidates = worth_sparing(terms)
        self._terms = terms
        self._usual = {store: _Latency() for store in terms}
        self._loaded: dict[str, _Latency] = {}  # on the full line, since the resting store was chosen

    def answered(self, store: str, took: float, *, on_full_line: bool) -> None:
        """Record how long a store took to create an object."""
        self.late.discard(store)
        latency = self._loaded.setdefault(store, _Latency()) if on_full_line else self._usual[store]
        latency.add(took)

    def patience_s(self) -> float:
        """Return how long a small entry may be unsettled before the resting store has to take part."""
        return 2 * max(each.mean for store, each in self._usual.items() if store != self.store) + _JITTER_S

    def choose(self, failing: AbstractSet[str], *, on_full_line: bool) -> None:
        """Set `store` and `spared`. A store rests only while neither of the others is ``failing`` or late."""
        unwell = failing | self.late
        self.spared = next((store for store in self.candidates if failing <= {store} and self._is_needless(store)), "")
        chosen = self._for_the_line(unwell) if on_full_line else self.spared
        if chosen != self.store:
            self._loaded.clear()
        self.store = chosen if unwell <= {chosen} else ""

    def may_lag(self, store: str) -> bool:
        """Decide whether ``store`` may get its copies late, by the stated locations, or else by the latencies."""
        own = self._usual[store]
        unstated = (self._usual[other] for other, each in self._terms.items() if each.at_site is None)
        is_outrun = own.samples >= _MIN_SAMPLES and any(seems_at_site(each.least, own.least) for each in unstated)
        return may_lag(store, self._terms) and not is_outrun

    def _is_needless(self, store: str) -> bool:
        """Decide whether commits are about as fast without ``store``, and it may lag."""
        if any(each.samples < _MIN_SAMPLES for each in self._usual.values()):
            return False
        means = {name: each.mean for name, each in self._usual.items()}
        if store == self.spared:
            means[store] *= _LENIENCE
        return is_about_as_fast(store, means) and self.may_lag(store)

    def _for_the_line(self, unwell: AbstractSet[str]) -> str:
        """Return the store that rests while the line is full, or "".

        With a store at the site and others away, the line carries two copies at most, and none rests.
        """
        outpaced = self._outpaced()

        def reasons(store: str) -> tuple[float, ...]:
            price, latency = self._terms[store].write_price, self._usual[store].mean
            return store in unwell, store == outpaced, store == self.store, price, latency

        chosen = max(self._terms, key=reasons)
        are_together = len({bool(each.at_site) for each in self._terms.values()}) == 1
        return chosen if are_together and self.may_lag(chosen) else ""

    def _outpaced(self) -> str:
        """Return the store whose own link holds the log up while the third one rests, or ""."""
        means = {store: each.mean for store, each in self._loaded.items() if each.samples >= _MIN_SAMPLES}
        return next((store for store, mean in means.items() if mean > _OWN_LINK_FACTOR * min(means.values())), "")
