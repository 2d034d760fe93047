"""The writer of one epoch, as a state machine: it takes WAL and answers, and returns requests and the settled LSN.

Why it is safe:

- The bytes of a slot never change once the entry is cut, and every member gets the same bytes. A slot is *settled* when
  it is on two stores and every lower slot is settled. Only the end of the settled prefix is acknowledged (invariant 1).
- At most WINDOW slots are unsettled at any time. The take-over relies on this limit.
- When a create answers "exists", the object is read back. If it has our bytes, an earlier create succeeded and its
  reply was lost. If it is a seal or another writer's object, the appender is *fenced* and settles nothing more
  (invariant 3).
- When the outcome is unknown, the same bytes are sent again with exponential backoff. The earlier request may still
  take effect, which is harmless.

An entry that is damaged on two stores can never settle, because objects are never overwritten. The appender is then
*blocked* and settles nothing more, and the leader starts the next epoch immediately (docs/explanation/quorum-log.md).

A slow or unavailable store does not delay commits: the other two settle. The queue for each store is limited in bytes.
Settled objects beyond that limit are dropped from the queue and counted as missing; protect/fill.py copies them from
the other stores when the store is back.

Segments are written in order: the next one starts when the current one is on two stores. Bundles of small entries
(bundles.py) use the same queues, and nothing waits for them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.quorum import bundles, object_keys
from threefold.quorum.builder import LARGE_BYTES, SegmentBuilder, SettledWal, WholeSegment
from threefold.quorum.majority import QUORUM, WINDOW
from threefold.quorum.objects import Frame, Header, LogObject, ObjectKind
from threefold.quorum.requests import Answer, Create, Read
from threefold.quorum.segments import segment_of
from threefold.quorum.slot_view import Scope
from threefold.stores.store import ABSENT, CreateResult, Unknown


@dataclass(frozen=True, slots=True)
class AppenderLimits:
    """Sizes in bytes, pauses in seconds."""

    entry_bytes: int = 1024 * 1024  # maximum WAL in one entry; a larger one would delay the small commits behind it
    lag_bytes: int = 32 * 1024 * 1024  # maximum size of the queue for a store that lags
    # Maximum bytes of entries in flight, in total and for each store. More would delay every entry on a slow line.
    flying_bytes: int = 4 * 1024 * 1024
    large_bytes: int = LARGE_BYTES  # entries of at least this size keep their zstd frame in the segment
    segments_waiting: int = 3  # with this many segments waiting, no entry is cut: this limits memory
    retry_first: float = 0.05
    retry_max: float = 2.0


LIMITS = AppenderLimits()
# After this many damaged reads the stored copy counts as damaged, and the entry needs the other two stores.
_MAX_DAMAGED_READS = 3


@dataclass(frozen=True, slots=True)
class Encode:
    """Request to encode a segment or a bundle with `Codec.encode_parts`, in a thread because it takes long."""

    header: Header
    parts: tuple[bytes | Frame, ...]


@dataclass(frozen=True, slots=True)
class Encoded:
    """The answer to `Encode`: the body of the object."""

    body: bytes


@dataclass(frozen=True, slots=True)
class Send:
    """A request to perform. Pass its result to `Appender.answer`, with ``token``."""

    token: int
    request: Create | Read | Encode


@dataclass(slots=True)
class _Item:
    """An object to create on all members: an entry, a segment, or a bundle."""

    key: str
    body: bytes
    end: Lsn
    part: SettledWal | None  # an entry's WAL, until the entry is settled and the segment builder has the bytes
    segment: bool = False
    optional: bool = False  # a bundle: readers can do without it
    order: int = 0  # increases with each object that is queued
    damaged_reads: dict[str, int] = field(default_factory=dict)  # by store: how often its copy was read back damaged
    on: set[str] = field(default_factory=set)  # the stores that have it
    foreign: set[str] = field(default_factory=set)  # the stores with an object of an unknown master key in its place

    @property
    def is_settled(self) -> bool:
        return self.optional or len(self.on) >= QUORUM

    def is_unusable_on(self, store: str) -> bool:
        """The store has a damaged copy, or an object encrypted with an unknown master key, and never this object."""
        return self.damaged_reads.get(store, 0) >= _MAX_DAMAGED_READS or store in self.foreign


@dataclass(slots=True)
class SendQueue:
    """The send queue of one member (raft: Progress)."""

    waiting: deque[tuple[_Item, bool]] = field(default_factory=deque)  # sorted by `order`; the flag: read it back first
    waiting_bytes: int = 0
    flying: int = 0
    flying_bytes: int = 0  # of entries and bundles
    flying_segments: int = 0
    failures: int = 0  # failed requests since the last success
    pauses: int = 0  # how many of these failures started a pause
    retry_at: float = 0.0
    missing: int = 0  # objects that the store lacks and that left the queue; protect/fill.py copies them
    reason: str = ""

    def may_send(self, flying_bytes: int) -> bool:
        """Whether the next object may be sent. A store gets one segment at a time.

        If the store hangs, the segment stays in memory until the long timeout of bulk requests.
        """
        if not self.waiting or self.flying >= WINDOW:
            return False
        if self.waiting[0][0].segment:
            return not self.flying_segments
        return self.flying_bytes < flying_bytes

    def put_back(self, item: _Item, *, read: bool) -> None:
        """Queue a failed object again, before all later ones: a higher slot cannot settle before a lower one."""
        before = 0
        while before < len(self.waiting) and self.waiting[before][0].order < item.order:
            before += 1
        self.waiting.insert(before, (item, read))
        self.waiting_bytes += len(item.body)

    def count(self, item: _Item, sign: int) -> None:
        """Update the in-flight counters. ``sign``: 1 when a request is sent, -1 when its answer arrives."""
        self.flying += sign
        if item.segment:
            self.flying_segments += sign
        else:
            self.flying_bytes += sign * len(item.body)


class Appender:
    """Writes the entries of one epoch, from slot 1 on."""

    def __init__(
        self, scope: Scope, first: LogObject, recent: Sequence[SettledWal], begin: Lsn, limits: AppenderLimits = LIMITS
    ) -> None:
        """Start after slot 0 (``first``), which must be settled.

        ``recent``: the settled WAL from ``begin`` on that is in no segment yet.
        """
        self._scope = scope
        self._epoch = first.header.epoch
        self._timeline = first.header.timeline
        self._slot = 1
        self._link = first.digest
        self._cut = first.header.end
        self._buffer = bytearray()
        self._unsettled: deque[_Item] = deque()
        self._token = self._order = 0
        self._flying: dict[int, tuple[str, _Item, bool]] = {}
        self.queues = {store: SendQueue() for store in scope.stores}
        self._limits = limits
        self._builder = SegmentBuilder(begin, scope.segment_bytes, limits.large_bytes)
        self._bundler = bundles.Bundler(scope.bundle_slots)
        self._bundles: list[tuple[int, bytes]] = []  # number and payload
        self._segment: tuple[_Item, WholeSegment] | None = None  # the segment that is being written to two stores
        self.settled = first.header.end
        self.fenced = ""  # the reason, once another writer has ended this epoch
        self.blocked = ""  # the reason, once an entry can never settle in this epoch
        # Every slot below this (epoch, slot) is in segments on two stores, and may be trimmed.
        self.covered: tuple[int, int] | None = None
        for part in recent:
            self._builder.feed(part)

    @property
    def received(self) -> Lsn:
        """The end of all bytes offered."""
        return Lsn(self._cut + len(self._buffer))

    @property
    def settled_slot(self) -> int:
        """The last slot of the settled prefix."""
        return self._slot - 1 - len(self._unsettled)

    @property
    def end(self) -> tuple[int, int]:
        """Epoch and last settled slot: final once the epoch is fenced or blocked."""
        return self._epoch, self.settled_slot

    @property
    def unsettled(self) -> int:
        """The number of slots that are cut and not settled."""
        return len(self._unsettled)

    @property
    def buffered(self) -> int:
        """The number of bytes offered that are in no slot yet."""
        return len(self._buffer)

    def unsettled_wal(self) -> bytes:
        """The WAL from `settled` to `received`."""
        cut = (item.part.data for item in self._unsettled if item.part is not None)
        return b"".join(cut) + bytes(self._buffer)

    @property
    def idle(self) -> bool:
        """Whether all queues are empty and no request is in flight."""
        queues = self.queues.values()
        return not (self._buffer or self._unsettled or self._flying or any(queue.waiting for queue in queues))

    def offer(self, data: bytes | memoryview) -> None:
        """The next bytes of the log, from `received` on."""
        self._buffer += data

    def drop(self, store: str) -> None:
        """Stop counting a member that has lost its data. It stays excluded for the rest of this epoch."""
        self.queues.pop(store, None)
        for item in (*self._unsettled, *([self._segment[0]] if self._segment is not None else [])):
            item.on.discard(store)
            item.foreign.discard(store)
            self._check_blocked(item)

    def poll(self, now: float) -> list[Send]:
        """The requests to send now; ``now`` in monotonic seconds."""
        if self.fenced or self.blocked:
            return []
        self._cut_entries()
        sends = [*self._next_segment(), *self._next_bundles()]
        for store, queue in self.queues.items():
            while queue.may_send(self._limits.flying_bytes) and queue.retry_at <= now:
                item, read = queue.waiting.popleft()
                queue.waiting_bytes -= len(item.body)
                sends.append(self._send(store, queue, item, read))
        return sends

    def next_retry(self) -> float | None:
        """When to call `poll` again if no answer arrives before (monotonic seconds)."""
        if self.fenced or self.blocked:
            return None
        at = [queue.retry_at for queue in self.queues.values() if queue.may_send(self._limits.flying_bytes)]
        return min(at) if at else None

    def answer(self, token: int, answer: Answer | Encoded, now: float) -> None:
        """Process the answer to the request with this token."""
        store, item, was_read = self._flying.pop(token)
        if isinstance(answer, Encoded):
            item.body = answer.body
            self._spread(item)
            return
        queue = self.queues.get(store)
        if queue is None or self.fenced or self.blocked:
            return
        queue.count(item, -1)
        if was_read and isinstance(answer, bytes):
            self._compare(store, queue, item, answer)
        elif item.optional:
            pass  # a bundle is sent once, and its outcome does not affect the state of the store
        elif answer is CreateResult.CREATED:
            self._stored(store, queue, item)
        elif answer is CreateResult.EXISTS:
            queue.put_back(item, read=True)
        else:
            # Unknown, or absent when read back: the create has not taken effect yet.
            queue.reason = answer.reason if isinstance(answer, Unknown) else ""
            queue.failures += 1
            if now >= queue.retry_at:  # requests that were in flight together fail together, and count as one failure
                pause = self._limits.retry_first * 2 ** min(queue.pauses, 16)
                queue.pauses += 1
                queue.retry_at = now + min(pause, self._limits.retry_max)
            queue.put_back(item, read=was_read and answer is not ABSENT)

    def _compare(self, store: str, queue: SendQueue, item: _Item, found: bytes) -> None:
        """Compare an existing object with the one that we tried to create.

        It counts as ours if the bytes are equal, or if it is a segment of another leader with the same WAL.
        """
        ours = found == item.body
        if not ours:
            try:
                other = self._scope.codec.open(found)
            except UnknownMasterKey as foreign:
                # On two stores: a leader with a newer master key has taken over. On one store: treated as damaged,
                # because a single store may be wrong.
                item.foreign.add(store)
                if len(item.foreign) >= QUORUM:
                    self.fenced = f"the log continues with master key {foreign.key_id}, which this server does not have"
                    return
                queue.reason, queue.missing = f"{item.key}: {foreign}", queue.missing + 1
                self._check_blocked(item)
                return
            except Damaged as damage:
                # A damaged copy of our own object, or damage in transit. Another writer's object would decode.
                queue.reason = f"{item.key}: {damage}"
                item.damaged_reads[store] = item.damaged_reads.get(store, 0) + 1
                if item.damaged_reads[store] < _MAX_DAMAGED_READS:
                    queue.put_back(item, read=True)
                else:
                    queue.missing += 1
                    self._check_blocked(item)
                return
            same = item.segment and other.payload == self._scope.codec.open(item.body).payload
            ours = same and other.header.epoch <= self._epoch
        if ours:
            self._stored(store, queue, item)
        else:
            self.fenced = f"{item.key} on {store} was written by another DRaaS server"

    def _check_blocked(self, item: _Item) -> None:
        """Set `blocked` if fewer than two stores are left that can hold this entry."""
        unusable = [store for store in self.queues if item.is_unusable_on(store)]
        if unusable and item.part is not None and len(self.queues) - len(unusable) < QUORUM:
            self.blocked = f"{item.key} cannot be read back from {' and '.join(unusable)}"

    def _stored(self, store: str, queue: SendQueue, item: _Item) -> None:
        queue.failures = queue.pauses = 0
        queue.retry_at, queue.reason = 0.0, ""
        item.on.add(store)
        while self._unsettled and self._unsettled[0].is_settled:
            entry = self._unsettled.popleft()
            self.settled = entry.end
            bundle = self._bundler.feed(self.settled_slot, entry.body)
            if bundle is not None:
                self._bundles.append(bundle)
            part, entry.part = entry.part, None
            if part is not None:
                self._builder.feed(part)
        if self._segment is not None and self._segment[0].is_settled:
            self.covered = (self._segment[1].next_epoch, self._segment[1].next_slot)
            self._segment = None

    def _send(self, store: str, queue: SendQueue, item: _Item, read: bool) -> Send:
        self._token += 1
        self._flying[self._token] = (store, item, read)
        queue.count(item, 1)
        return Send(self._token, Read(store, item.key) if read else Create(store, item.key, item.body))

    def _cut_entries(self) -> None:
        scope = self._scope
        while self._buffer and self._has_room():
            # An entry never crosses a segment boundary, so that a segment covers whole slots.
            room = scope.segment_bytes - self._cut % scope.segment_bytes
            with memoryview(self._buffer) as view:  # slicing the bytearray directly would copy the bytes twice
                payload = bytes(view[: min(room, self._limits.entry_bytes)])
            del self._buffer[: len(payload)]
            end = Lsn(self._cut + len(payload))
            header = Header(
                ObjectKind.ENTRY, self._epoch, self._slot, scope.writer, self._timeline, self._cut, end, self._link
            )
            compressed = scope.codec.compress(payload)
            entry = scope.codec.encode(header, payload, compressed)
            part = SettledWal(self._timeline, self._cut, payload, self._epoch, self._slot, compressed)
            item = _Item(object_keys.slot_key(self._epoch, self._slot), entry.body, end, part)
            self._slot, self._link, self._cut = self._slot + 1, entry.digest, end
            self._unsettled.append(item)
            self._spread(item)

    def _has_room(self) -> bool:
        under_way = sum(len(item.body) for item in self._unsettled)
        return (
            len(self._unsettled) < WINDOW
            and under_way < self._limits.flying_bytes
            and len(self._builder.whole) < self._limits.segments_waiting
        )

    def _spread(self, item: _Item) -> None:
        self._order += 1
        item.order = self._order
        for queue in self.queues.values():
            queue.waiting.append((item, False))
            queue.waiting_bytes += len(item.body)
            # Only settled objects may be dropped: the store's copy may be needed to settle the others.
            while queue.waiting_bytes > self._limits.lag_bytes and queue.waiting[0][0].is_settled:
                dropped = queue.waiting.popleft()[0]
                queue.waiting_bytes -= len(dropped.body)
                queue.missing += not dropped.optional

    def _next_segment(self) -> list[Send]:
        if self._segment is not None or not self._builder.whole:
            return []
        whole = self._builder.whole.popleft()
        scope = self._scope
        header = Header(
            ObjectKind.SEGMENT, whole.next_epoch, whole.next_slot, scope.writer, whole.timeline, whole.start, whole.end
        )
        key = object_keys.segment_key(whole.timeline, segment_of(scope, whole.start))
        item = _Item(key, b"", whole.end, None, segment=True)
        self._segment = (item, whole)
        self._token += 1
        self._flying[self._token] = ("", item, False)
        return [Send(self._token, Encode(header, whole.parts))]

    def _next_bundles(self) -> list[Send]:
        sends = []
        for number, payload in self._bundles:
            item = _Item(object_keys.bundle_key(self._epoch, number), b"", self.settled, None, optional=True)
            self._token += 1
            self._flying[self._token] = ("", item, False)
            sends.append(Send(self._token, Encode(bundles.header(self._scope, self._epoch, number), (payload,))))
        self._bundles.clear()
        return sends
