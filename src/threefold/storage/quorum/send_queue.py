"""The objects that the appender has to create, and the queue of each store. Pure.

A store gets its objects in order, with one exception. If another store fails, commits depend on a slow store, so the
unsettled entries go before the older objects in its queue.

An entry that is damaged on two stores is not created anew: readers would not look elsewhere, and a delete could remove
another leader's seal.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.builder import SettledWal
from threefold.storage.quorum.constants import QUORUM

# After this many damaged reads the stored copy counts as damaged, and the entry needs the other two stores.
MAX_DAMAGED_READS = 3


@dataclass(slots=True)
class QueuedObject:
    """An object to create on all members: an entry, a segment, or a bundle."""

    key: str
    body: bytes
    end: Lsn
    part: SettledWal | None  # an entry's WAL, until the entry is settled and the segment builder has the bytes
    digest: bytes = b""  # an entry's SHA-256
    cut_at: float = 0.0  # when an entry was cut, in monotonic seconds
    segment: bool = False
    optional: bool = False  # a bundle: readers can do without it
    order: int = 0  # increases with each object that is queued
    damaged_reads: dict[str, int] = field(default_factory=dict)  # by store: how often its copy was read back damaged
    on: set[str] = field(default_factory=set)  # the stores that have it
    foreign: set[str] = field(default_factory=set)  # the stores with an object of an unknown master key in its place

    @property
    def is_settled(self) -> bool:
        """Return whether the object needs no further copy: two stores have it, or it is a bundle, which is optional.

        An entry may be confirmed only when this also holds for all entries before it.
        """
        return self.optional or len(self.on) >= QUORUM

    def is_unusable_on(self, store: str) -> bool:
        """Decide whether a store can never hold this object: its key is taken by a damaged or undecryptable one."""
        return self.damaged_reads.get(store, 0) >= MAX_DAMAGED_READS or store in self.foreign


@dataclass(slots=True)
class SendQueue:
    """The objects that wait to be sent to one store, its requests in flight and its failures (raft: Progress)."""

    # Sorted by `order`. An object whose flag is set is read back instead of created.
    waiting: deque[tuple[QueuedObject, bool]] = field(default_factory=deque)
    waiting_bytes: int = 0
    flying: int = 0
    flying_bytes: int = 0  # of entries and bundles
    flying_segments: int = 0
    failures: int = 0  # failed requests since the last success
    pauses: int = 0  # how many of these failures started a pause
    retry_at: float = 0.0
    missing: int = 0  # objects that the store lacks and that left the queue; protect/fill.py copies them
    dropped_bytes: int = 0  # the size of the missing objects that left the queue because it was full
    reason: str = ""  # the last error, for messages

    def may_send(self, flying_bytes: int, flying: int) -> bool:
        """Decide whether the first waiting object may be sent, given these limits on the bytes and requests in flight.

        A store gets one segment at a time: if the store hangs, the segment stays in memory until the long timeout of
        bulk requests.
        """
        if not self.waiting or self.flying >= flying:
            return False
        if self.waiting[0][0].segment:
            return not self.flying_segments
        return self.flying_bytes < flying_bytes

    def take_unsettled(self, unsettled: int) -> list[tuple[QueuedObject, bool]]:
        """Take the entries for which commits wait out of the queue, so that the caller can send them first.

        They are among the newest ``unsettled`` entries. Each is returned with the flag whether to read it back.
        """
        newest: deque[tuple[QueuedObject, bool]] = deque()
        entries = 0
        while self.waiting and entries < unsettled:
            newest.appendleft(self.waiting.pop())
            entries += bool(newest[0][0].digest)
        taken: list[tuple[QueuedObject, bool]] = []
        for item, read in newest:
            (taken if item.digest and not item.is_settled else self.waiting).append((item, read))
        return taken

    def put_back(self, item: QueuedObject, *, read: bool) -> None:
        """Queue an object again, before all later ones: a higher slot cannot settle before a lower one.

        With ``read``, the next request reads the object back instead of creating it.
        """
        before = 0
        while before < len(self.waiting) and self.waiting[before][0].order < item.order:
            before += 1
        self.waiting.insert(before, (item, read))
        self.waiting_bytes += len(item.body)

    def count(self, item: QueuedObject, sign: int) -> None:
        """Update the counters of requests and bytes in flight. ``sign`` is 1 for a request, and -1 for its answer."""
        self.flying += sign
        if item.segment:
            self.flying_segments += sign
        else:
            self.flying_bytes += sign * len(item.body)
