"""The objects that the appender has to create, and the queue of each store. Pure.

A queue has three lanes, in the order of need: entries, copies for which no commit waits, and segments. A store gets the
objects of a lane in order, with one exception. If another store fails, commits depend on a slow store, so the unsettled
entries go before the older ones.

An entry that is damaged on two stores is not created anew: readers would not look elsewhere, and a delete could remove
another leader's seal.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.builder import SettledWal
from threefold.storage.quorum.constants import MAX_DAMAGED_READS, QUORUM


@dataclass(slots=True)
class QueuedObject:
    """An object to create: an entry, a segment, or a bundle."""

    key: str
    body: bytes
    end: Lsn
    part: SettledWal | None  # an entry's WAL, until the entry is settled and the segment builder has the bytes
    digest: bytes = b""  # an entry's SHA-256
    cut_at: float = 0.0  # when an entry was cut, in monotonic seconds
    first_copy_s: float = 0.0  # how long after that the first store had it
    slot: int = 0  # of an entry, or the last one of a short bundle
    ahead_bytes: int = 0  # the size of all unsettled entries when this one was cut, including its own
    only_for: str = ""  # the store that gets a short bundle
    segment: bool = False
    optional: bool = False  # a bundle: readers can do without it
    order: int = 0  # increases with each object that is queued
    damaged_reads: dict[str, int] = field(default_factory=dict)  # by store: how often its copy was read back damaged
    on: set[str] = field(default_factory=set)  # the stores that have it
    foreign: set[str] = field(default_factory=set)  # the stores with an object of an unknown master key in its place

    @property
    def is_settled(self) -> bool:
        """Return whether the object needs no further copy: two stores have it, or it is a bundle.

        An entry may be confirmed only when this also holds for all entries before it.
        """
        return len(self.on) >= QUORUM or self.optional or self.only_for != ""

    def is_unusable_on(self, store: str) -> bool:
        """Decide whether a store can never hold this object: its key is taken by a damaged or undecryptable one."""
        return self.damaged_reads.get(store, 0) >= MAX_DAMAGED_READS or store in self.foreign


# The oldest object comes first. An object whose flag is set is read back instead of created.
Lane = deque[tuple[QueuedObject, bool]]


@dataclass(slots=True)
class SendQueue:
    """The objects that wait to be sent to one store, its requests in flight and its failures (raft: Progress)."""

    waiting: Lane = field(default_factory=deque)  # entries
    owed: Lane = field(default_factory=deque)  # bundles, and third copies that were postponed
    segments: Lane = field(default_factory=deque)
    waiting_bytes: int = 0  # in all lanes
    superseded: dict[str, Lsn] = field(default_factory=dict)  # the entries that a segment will bring, with their ends
    flying: int = 0
    flying_bytes: int = 0  # of entries and bundles
    flying_segments: int = 0
    failures: int = 0  # failed requests since the last success
    pauses: int = 0  # how many of these failures started a pause
    retry_at: float = 0.0
    missing: int = 0  # objects that the store lacks and that left the queue; protect/leader/fill.py copies them
    dropped_bytes: int = 0  # the size of the missing objects that left the queue because it was full
    reason: str = ""  # the last error, for messages
    hint: str = ""  # what solves the last failed request, if the store's adapter knows it

    def add(self, item: QueuedObject, max_bytes: int) -> None:
        """Queue a new object, and drop the oldest settled ones while the queue has more than ``max_bytes``."""
        self._lane_of(item).append((item, False))
        self.waiting_bytes += len(item.body)
        while self.waiting_bytes > max_bytes:
            # Only settled objects may be dropped: an unsettled one may need this store's copy to settle.
            lanes = [lane for lane in (self.waiting, self.owed, self.segments) if lane and lane[0][0].is_settled]
            if not lanes:
                return
            oldest_lane = min(lanes, key=lambda lane: lane[0][0].order)
            dropped, _ = oldest_lane.popleft()
            self.waiting_bytes -= len(dropped.body)
            if not dropped.optional:
                self.missing += 1
                self.dropped_bytes += len(dropped.body)

    def owe(self, entry: QueuedObject) -> None:
        """Queue the third copy of a settled entry, for a time when the line has room."""
        self.owed.append((entry, False))
        self.waiting_bytes += len(entry.body)

    def postpone_settled(self) -> None:
        """Let the unsettled entries go before the settled ones that wait in front of them."""
        while self.waiting and self.waiting[0][0].is_settled:
            self.owed.append(self.waiting.popleft())

    def supersede(self, end: Lsn) -> None:
        """Drop the postponed entries up to ``end``, because a segment will bring the store the same WAL."""
        owed = self.owed
        self.owed = deque()
        for item, read in owed:
            if item.digest and item.end <= end:
                self.waiting_bytes -= len(item.body)
                self.superseded[item.key] = item.end
            else:
                self.owed.append((item, read))

    def forget_superseded(self, end: Lsn) -> None:
        """Stop tracking the dropped entries up to ``end``, which the other stores have trimmed by now."""
        self.superseded = {key: each for key, each in self.superseded.items() if each > end}

    def keys(self) -> set[str]:
        """Return the keys of all queued objects, and of the entries that a segment will bring."""
        return {item.key for item, _ in (*self.waiting, *self.owed, *self.segments)} | self.superseded.keys()

    def _lane_of(self, item: QueuedObject) -> Lane:
        """Return the lane for the kind of this object."""
        if item.digest:  # only an entry has one
            return self.waiting
        if item.segment:
            return self.segments
        return self.owed

    def take_unsettled(self, unsettled: int) -> list[tuple[QueuedObject, bool]]:
        """Take the entries for which commits wait out of the queue, so that the caller can send them first.

        They are among the newest ``unsettled`` entries. Each is returned with the flag whether to read it back.
        """
        newest = [self.waiting.pop() for _ in range(min(unsettled, len(self.waiting)))]
        taken: list[tuple[QueuedObject, bool]] = []
        for item, read in reversed(newest):
            if item.is_settled:
                self.waiting.append((item, read))
            else:
                taken.append((item, read))
        return taken

    def put_back(self, item: QueuedObject, *, read: bool) -> None:
        """Queue an object again, before all later ones: a higher slot cannot settle before a lower one.

        With ``read``, the next request reads the object back instead of creating it.
        """
        lane = self._lane_of(item)
        before = 0
        while before < len(lane) and lane[before][0].order < item.order:
            before += 1
        lane.insert(before, (item, read))
        self.waiting_bytes += len(item.body)

    def count(self, item: QueuedObject, sign: int) -> None:
        """Update the counters of requests and bytes in flight. ``sign`` is 1 for a request, and -1 for its answer."""
        self.flying += sign
        if item.segment:
            self.flying_segments += sign
        else:
            self.flying_bytes += sign * len(item.body)
