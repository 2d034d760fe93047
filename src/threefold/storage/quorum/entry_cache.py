"""Keeps the settled entries that a walk of the log has read, so that the next walk continues after them. Pure.

A switch walks the log four times, and a walk reads up to a bundle's worth of slots from every store. Why it is safe to
read them once, even before the epoch is claimed:

- Only entries that were on two stores, like all entries before them, are kept. Objects are never overwritten, so every
  later take-over adopts these entries, as it adopts those in a bundle. The tail is never kept.
- The cache says nothing about the end of the log. The newest slot 0, the segments and all slots after the kept entries
  are read from the stores each time, and a take-over seals as it does without a cache.
- The position of the newest segment is kept as a hint, like a listing: the search by key starts there.
- A segment that was on two stores is not downloaded again to prove this (leader_change.py).
- The entries are dropped when other stores answer, or a store has lost its data: a take-over then has copies to make.
- They are dropped after `MAX_AGE_S`, which frees the memory and lets a walk find copies that were damaged since.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.objects import LogObject

MAX_AGE_S: Final = 60.0


class SettledEntries:
    """The settled entries of the last walk: consecutive slots of each epoch."""

    def __init__(self) -> None:
        self._by_epoch: dict[int, list[LogObject]] = {}
        self.segment_hints: dict[int, Lsn] = {}  # by timeline: the first byte of the newest segment that was found
        self.segments_on_two: set[tuple[int, int]] = set()  # (timeline, number)

    @property
    def count(self) -> int:
        """Return the number of cached entries, in all epochs together."""
        return sum(map(len, self._by_epoch.values()))

    def keep(self, entries: Iterable[LogObject]) -> None:
        """Replace the cached entries by ``entries``, which are in the order of the log."""
        self._by_epoch = {}
        for entry in entries:
            self._by_epoch.setdefault(entry.header.epoch, []).append(entry)

    def between(self, epoch: int, slot: int, last: int | None) -> Sequence[LogObject]:
        """Return the cached entries of an epoch from ``slot`` up to at most ``last``, or to the end if that is None.

        The entries are consecutive. The result is empty if ``slot`` itself is not cached.
        """
        entries = self._by_epoch.get(epoch)
        if not entries:
            return ()
        first = entries[0].header.slot
        if slot < first:
            return ()
        stop = len(entries) if last is None else max(last + 1 - first, 0)
        return entries[slot - first : stop]


class EntryCache:
    """Shares `SettledEntries` between the walks of one process, for as long as they are valid."""

    def __init__(self) -> None:
        self._entries = SettledEntries()
        self._incarnations: Mapping[str, str] = {}
        self._since = 0.0

    @property
    def count(self) -> int:
        """Return the number of entries in the cache."""
        return self._entries.count

    def entries(self, incarnations: Mapping[str, str], now: float) -> SettledEntries:
        """Return the cached entries that a walk may use; they start empty if they have expired or the stores differ.

        ``incarnations`` has, by name, the incarnation that each store of the walk has just reported.
        """
        self.expire(now)
        if incarnations != self._incarnations:
            self._entries = SettledEntries()
            self._incarnations = dict(incarnations)
            self._since = now
        return self._entries

    def expire(self, now: float) -> None:
        """Empty the cache if it was begun more than `MAX_AGE_S` ago. ``now`` is in monotonic seconds."""
        if now - self._since > MAX_AGE_S:
            self.clear()

    def clear(self) -> None:
        """Free the cached entries, and make the next walk begin with a new cache."""
        self._entries.keep(())
        self._incarnations = {}
