"""The writer of one epoch, as a state machine: it takes WAL and answers, and returns requests and the settled LSN.

Why it is safe:

- The bytes of a slot never change once the entry is cut, and every member gets the same bytes. A slot is *settled* when
  it is on two stores and every lower slot is settled. Only the end of the settled prefix is acknowledged (invariant 1).
- At most as many slots are unsettled as slot 0 declares (the *window*). The take-over relies on this limit.
- When a create answers "exists", the object is read back. If it has our bytes, an earlier create succeeded and its
  reply was lost. If it is a seal or another writer's object, the appender is *fenced* and settles nothing more
  (invariant 3).
- When the outcome is unknown, the same bytes are sent again with exponential backoff. The earlier request may still
  take effect, which is harmless.

An entry that is damaged on two stores can never settle, because objects are never overwritten. The appender is then
*blocked* and settles nothing more, and the leader starts the next epoch immediately (docs/explanation/quorum-log.md).

A slow or unavailable store does not delay commits: the other two settle. The queue for each store is limited in bytes.
Settled objects beyond that limit are dropped from the queue and counted as missing; protect/fill.py copies them from
the other stores when the store is back. Under load, the third store gets its copies in batches (third_copy.py).

Segments are written in order: the next one starts when the current one is on two stores. Bundles of small entries
(bundles.py) use the same queues, and nothing waits for them.

Pure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256

from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import bundles, object_keys
from threefold.storage.quorum.builder import LARGE_BYTES, SegmentBuilder, SettledWal, WholeSegment
from threefold.storage.quorum.constants import QUORUM, WINDOW
from threefold.storage.quorum.history import window_of
from threefold.storage.quorum.objects import Frame, Header, LogObject, ObjectKind, raw_frame
from threefold.storage.quorum.requests import Answer, Create, Read
from threefold.storage.quorum.segments import segment_of
from threefold.storage.quorum.send_queue import MAX_DAMAGED_READS, QueuedObject, SendQueue
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.third_copy import BatchLimits, ThirdCopy
from threefold.storage.stores.store import ABSENT, CreateResult, Unknown


@dataclass(frozen=True, slots=True)
class AppenderLimits:
    """The limits on an appender's memory, requests and retries. Sizes are in bytes, and pauses in seconds."""

    entry_bytes: int = 1024 * 1024  # maximum WAL in one entry; a larger one would delay the small commits behind it
    lag_bytes: int = 32 * 1024 * 1024  # maximum size of the queue for a store that lags
    # Maximum bytes of entries in flight, in total and for each store. More would delay every entry on a slow line.
    flying_bytes: int = 4 * 1024 * 1024
    large_bytes: int = LARGE_BYTES  # entries of at least this size keep their zstd frame in the segment
    segments_waiting: int = 3  # with this many segments waiting, no entry is cut: this limits memory
    backlog: int = 64  # in a longer queue, unsettled entries go first while commits need this store
    retry_first: float = 0.05
    retry_max: float = 2.0
    # Smaller entries are not compressed: that takes longer than sending them. Their segment compresses them together.
    # With a higher limit, they would not fit into a bundle.
    compress_bytes: int = 3584
    batches: BatchLimits = field(default_factory=BatchLimits)


LIMITS = AppenderLimits()


@dataclass(frozen=True, slots=True)
class Encode:
    """A request to encode a segment or a bundle with `Codec.encode_parts`, in a thread because it takes long."""

    header: Header
    parts: tuple[bytes | Frame, ...]


@dataclass(frozen=True, slots=True)
class Encoded:
    """The answer to `Encode`: the body of the object."""

    body: bytes


@dataclass(slots=True)
class Send:
    """A request that the appender's caller has to perform. The result goes to `Appender.answer`, with ``token``."""

    token: int
    request: Create | Read | Encode
    digest: bytes = b""  # for the create of an entry: the SHA-256 of its body


class Appender:
    """Writes the entries of one epoch, from slot 1 on.

    The caller passes WAL to `offer`, performs the requests that `poll` returns, and passes each result to `answer`. It
    may confirm the WAL up to `settled` to PostgreSQL. To *cut* an entry is to take offered WAL and give it the next
    slot. For example, if slots 5 and 7 are on two stores and slot 6 is on one, `settled` is the end of slot 5.
    """

    def __init__(
        self, scope: Scope, first: LogObject, recent: Sequence[SettledWal], begin: Lsn, limits: AppenderLimits = LIMITS
    ) -> None:
        """Prepare to append after ``first``, the epoch's slot 0, which must be settled.

        ``recent`` is the settled WAL from the LSN ``begin`` on that is in no segment yet.
        """
        self._scope = scope
        self._epoch = first.header.epoch
        self._first = replace(first.header, writer=scope.writer)
        self._declared_window = window_of(first)
        self.window = WINDOW  # the part of the declared window that is in use
        self._slot = 1
        self._link = first.digest  # of the previous entry, to which the next one links
        self._cut = first.header.end  # the end of the WAL that has a slot
        self._buffer: deque[bytes | memoryview] = deque()  # offered, and in no slot yet
        self.buffered = 0  # the number of bytes in the buffer
        self._unsettled: deque[QueuedObject] = deque()
        self._token = self._order = 0
        self._flying: dict[int, tuple[str, QueuedObject, bool]] = {}  # by token: store, object, whether it is a read
        self.queues = {store: SendQueue() for store in scope.stores}
        self._limits = limits
        self.third = ThirdCopy(limits.batches)
        self._unsettled_bytes = 0
        self._unfiled: list[QueuedObject] = []  # settled entries that the bundler and the segment builder lack
        self._builder = SegmentBuilder(begin, scope.segment_bytes, limits.large_bytes)
        self._bundler = bundles.Bundler(scope.bundle_slots)
        self._bundles: list[bundles.Bundle] = []
        self._segment: tuple[QueuedObject, WholeSegment] | None = (
            None  # the segment that is being written to two stores
        )
        self.settled = first.header.end  # the WAL up to this LSN is on two stores, and may be confirmed
        self.fenced = ""  # the reason, once another writer has ended this epoch
        self.blocked = ""  # the reason, once an entry can never settle in this epoch
        # Every slot below this (epoch, slot) is in segments on two stores, and may be trimmed.
        self.covered: tuple[int, int] | None = None
        for part in recent:
            self._builder.feed(part)

    def set_window(self, *, wide: bool) -> None:
        """Choose how many slots may be unsettled at once: all that slot 0 declares (``wide``), or only `WINDOW`.

        The take-over of every version of Threefold accepts `WINDOW` slots.
        """
        self.window = self._declared_window if wide else WINDOW

    def offer_bundle(self, bundle: bundles.Bundle | None) -> None:
        """Queue the last bundle of an earlier epoch, which that epoch's leader could not write. Ignore None."""
        self._bundles += [bundle] if bundle else []

    @property
    def received(self) -> Lsn:
        """Return the LSN at the end of all WAL that was offered to the appender, whether it is settled or not."""
        return Lsn(self._cut + self.buffered)

    @property
    def settled_slot(self) -> int:
        """Return the number of the last slot that is on two stores, together with all slots before it."""
        return self._slot - 1 - len(self._unsettled)

    @property
    def end(self) -> tuple[int, int]:
        """Return the epoch and its last settled slot. Both are final once the appender is fenced or blocked."""
        return self._epoch, self.settled_slot

    @property
    def unsettled(self) -> int:
        """Return the number of entries that have a slot and are not settled yet."""
        return len(self._unsettled)

    def unsettled_wal(self) -> bytes:
        """Return the WAL that was offered and is not settled yet: the bytes from `settled` to `received`."""
        cut = (item.part.data for item in self._unsettled if item.part is not None)
        return b"".join((*cut, *self._buffer))

    @property
    def idle(self) -> bool:
        """Return whether all offered WAL is settled, all queues are empty, and no request is in flight."""
        queues = self.queues.values()
        return not (self._buffer or self._unsettled or self._flying or any(queue.waiting for queue in queues))

    def offer(self, data: bytes | memoryview) -> None:
        """Accept the next bytes of WAL, which begin at `received`. They are not copied, and must not change."""
        if data:
            self._buffer.append(data)
            self.buffered += len(data)

    def drop(self, store: str) -> None:
        """Stop writing to a store that has lost its data, and stop counting its copies, for the rest of this epoch."""
        self.queues.pop(store, None)
        self.third.end()
        for item in (*self._unsettled, *([self._segment[0]] if self._segment is not None else [])):
            item.on.discard(store)
            item.foreign.discard(store)
            self._check_blocked(item)

    def poll(self, now: float) -> list[Send]:
        """Cut the offered WAL into entries, and return the requests that the caller has to perform now.

        ``now`` is in monotonic seconds. A fenced or blocked appender returns no requests.
        """
        if self.fenced or self.blocked:
            return []
        if self._unfiled:
            self._file_settled()
        if self._buffer:
            self._cut_entries(now)
        sends = [*self._next_segment(), *self._next_bundles()] if self._builder.whole or self._bundles else []
        for store, queue in self.queues.items():
            if queue.waiting and queue.retry_at <= now:
                if len(queue.waiting) > self._limits.backlog and self._is_needed(queue):
                    sends += [self._send(store, queue, *each) for each in queue.take_unsettled(self.unsettled)]
                if store != self.third.store:
                    self._send_waiting(store, queue, self.window, sends)
                elif queue.waiting and now >= self._batch_at(queue):
                    self._send_batch(store, queue, now, sends)
        return sends

    def next_retry(self) -> float | None:
        """Return when the caller has to call `poll` again if no answer arrives before, in monotonic seconds.

        Returns None if no request is waiting for a pause to end or for its batch to be due.
        """
        if self.fenced or self.blocked:
            return None
        first = None
        for store, queue in self.queues.items():
            if queue.waiting and queue.may_send(self._limits.flying_bytes, self.window):
                at = max(queue.retry_at, self._batch_at(queue)) if store == self.third.store else queue.retry_at
                if first is None or at < first:
                    first = at
        return first

    def _is_needed(self, queue: SendQueue) -> bool:
        """Decide whether commits depend on this queue's store, because fewer than two other stores work."""
        return sum(other is not queue and not other.failures for other in self.queues.values()) < QUORUM

    def _batch_at(self, queue: SendQueue) -> float:
        """Return when the third store's batch has to be sent: when it is due, or as soon as an entry settles late."""
        at = self.third.due_at(len(queue.waiting), queue.waiting_bytes, queue.waiting[0][0].cut_at)
        return min(at, self.third.late_at(self._unsettled[0].cut_at)) if self._unsettled else at

    def _send_batch(self, store: str, queue: SendQueue, now: float, sends: list[Send]) -> None:
        """Add the third store's waiting objects to ``sends`` as one batch. End the batching if an entry is late."""
        if self._unsettled and now >= self.third.late_at(self._unsettled[0].cut_at):
            self.third.end()
        self._send_waiting(store, queue, self.window + self._limits.batches.entries, sends)

    def _send_waiting(self, store: str, queue: SendQueue, flying: int, sends: list[Send]) -> None:
        """Move a store's waiting objects to ``sends``, up to ``flying`` requests in flight and the limit on bytes."""
        while queue.waiting and queue.may_send(self._limits.flying_bytes, flying):
            item, read = queue.waiting.popleft()
            sends.append(self._send(store, queue, item, read))

    def _send(self, store: str, queue: SendQueue, item: QueuedObject, read: bool) -> Send:
        """Record an object as in flight to a store, and return its request: a create, or with ``read`` a read-back."""
        queue.waiting_bytes -= len(item.body)
        queue.count(item, 1)
        self._token = token = self._token + 1
        self._flying[token] = (store, item, read)
        if read:
            return Send(token, Read(store, item.key))
        return Send(token, Create(store, item.key, item.body), item.digest)

    def create_of(self, token: int) -> Send:
        """Return the unanswered create with this token again, so that the caller can send it in another way."""
        store, item, _ = self._flying[token]
        return Send(token, Create(store, item.key, item.body), item.digest)

    def answer(self, token: int, answer: Answer | Encoded, now: float) -> None:
        """Process the result of the request with this token, which may advance `settled` or fence the appender.

        A created object counts as a copy, an existing one is read back and compared, and a failed request is repeated
        after a pause. An encoded segment or bundle is queued for all stores.
        """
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
            if item.digest and len(item.on) == QUORUM < len(self.queues):
                self.third.settled(item.on, item.cut_at, now)
        elif answer is CreateResult.EXISTS:
            self.third.end()
            queue.put_back(item, read=True)
        else:
            # Unknown, or absent when read back: the create has not taken effect yet.
            queue.reason = answer.reason if isinstance(answer, Unknown) else ""
            queue.failures += 1
            self.third.end()
            if now >= queue.retry_at:  # requests that were in flight together fail together, and count as one failure
                pause = self._limits.retry_first * 2 ** min(queue.pauses, 16)
                queue.pauses += 1
                queue.retry_at = now + min(pause, self._limits.retry_max)
            queue.put_back(item, read=was_read and answer is not ABSENT)

    def _compare(self, store: str, queue: SendQueue, item: QueuedObject, found: bytes) -> None:
        """Count the object ``found`` on a store as a copy of ``item`` if it is ours, and fence the appender if not.

        The object is ours if the bytes are equal, or if it is a segment of another leader with the same WAL that refers
        to no later epoch. A damaged object neither counts nor fences, and one with an unknown master key fences only
        when two stores have it.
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
                if item.damaged_reads[store] < MAX_DAMAGED_READS:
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

    def _check_blocked(self, item: QueuedObject) -> None:
        """Set `blocked` if fewer than two stores are left that can hold this entry."""
        unusable = [store for store in self.queues if item.is_unusable_on(store)]
        if unusable and item.digest and not item.is_settled and len(self.queues) - len(unusable) < QUORUM:
            self.blocked = f"{item.key} cannot be read back from {' and '.join(unusable)}"

    def _stored(self, store: str, queue: SendQueue, item: QueuedObject) -> None:
        """Record that a store has ``item``, and advance `settled` and `covered` as far as the copies allow."""
        queue.failures = queue.pauses = 0
        queue.retry_at, queue.reason = 0.0, ""
        item.on.add(store)
        while self._unsettled and self._unsettled[0].is_settled:
            entry = self._unsettled.popleft()
            self.settled = entry.end
            self._unsettled_bytes -= len(entry.body)
            self._unfiled.append(entry)
        if self._segment is not None and self._segment[0].is_settled:
            self.covered = (self._segment[1].next_epoch, self._segment[1].next_slot)
            self._segment = None

    def _file_settled(self) -> None:
        """Pass the newly settled entries on to the segment builder and the bundler.

        `poll` calls this, so that the work is done only after the entries were acknowledged.
        """
        for entry in self._unfiled:
            part, entry.part = entry.part, None
            if part is not None:
                self._builder.feed(part)
                bundle = self._bundler.feed(part.slot, entry.body)
                if bundle is not None:
                    self._bundles.append((self._epoch, *bundle))
        self._unfiled.clear()

    def _cut_entries(self, now: float) -> None:
        """Turn buffered WAL into entries and queue them, as far as the window and the limits on memory allow."""
        limits = self._limits
        while (
            self._buffer
            and len(self._unsettled) < self.window
            and self._unsettled_bytes < limits.flying_bytes
            and len(self._builder.whole) < limits.segments_waiting
        ):
            item = self._entry(self._next_payload(), now)
            self._slot, self._link, self._cut = self._slot + 1, item.digest, item.end
            self._unsettled.append(item)
            self._unsettled_bytes += len(item.body)
            self._spread(item)

    def _next_payload(self) -> bytes:
        """Take the WAL for the next entry out of the buffer: at most `AppenderLimits.entry_bytes`."""
        # An entry never crosses a segment boundary, so that a segment covers whole slots.
        room = min(self._scope.segment_bytes - self._cut % self._scope.segment_bytes, self._limits.entry_bytes)
        if self.buffered <= room:
            pieces, self._buffer = self._buffer, deque()
        else:
            pieces = deque()
            while len(self._buffer[0]) <= room:
                pieces.append(self._buffer.popleft())
                room -= len(pieces[-1])
            last = memoryview(self._buffer[0])
            pieces.append(last[:room])
            self._buffer[0] = last[room:]
        payload = b"".join(pieces)
        self.buffered -= len(payload)
        return payload

    def _entry(self, payload: bytes, now: float) -> QueuedObject:
        """Encode ``payload`` as the entry for the next slot, linked to the previous entry."""
        codec, slot, start = self._scope.codec, self._slot, self._cut
        end = Lsn(start + len(payload))
        frame = raw_frame(payload) if len(payload) < self._limits.compress_bytes else codec.compress(payload)
        body = codec.encode_entry(self._first, slot, start, end, self._link, frame)
        part = SettledWal(self._first.timeline, start, payload, self._epoch, slot, frame)
        return QueuedObject(object_keys.slot_key(self._epoch, slot), body, end, part, sha256(body).digest(), now)

    def _spread(self, item: QueuedObject) -> None:
        """Add an object to the queue of every store, and drop the oldest settled objects from an overfull queue."""
        self._order += 1
        item.order = self._order
        for queue in self.queues.values():
            queue.waiting.append((item, False))
            queue.waiting_bytes += len(item.body)
            # Only settled objects may be dropped: an unsettled one may need this store's copy to settle.
            while queue.waiting_bytes > self._limits.lag_bytes and queue.waiting[0][0].is_settled:
                dropped = queue.waiting.popleft()[0]
                queue.waiting_bytes -= len(dropped.body)
                queue.missing += not dropped.optional
                queue.dropped_bytes += 0 if dropped.optional else len(dropped.body)

    def _next_segment(self) -> list[Send]:
        """Return the request to encode the next complete segment, once the previous segment is on two stores."""
        if self._segment is not None or not self._builder.whole:
            return []
        whole = self._builder.whole.popleft()
        scope = self._scope
        header = Header(
            ObjectKind.SEGMENT, whole.next_epoch, whole.next_slot, scope.writer, whole.timeline, whole.start, whole.end
        )
        key = object_keys.segment_key(whole.timeline, segment_of(scope, whole.start))
        item = QueuedObject(key, b"", whole.end, None, segment=True)
        self._segment = (item, whole)
        self._token += 1
        self._flying[self._token] = ("", item, False)
        return [Send(self._token, Encode(header, whole.parts))]

    def _next_bundles(self) -> list[Send]:
        """Return a request to encode each bundle that is waiting to be written."""
        sends = []
        for epoch, number, payload in self._bundles:
            item = QueuedObject(object_keys.bundle_key(epoch, number), b"", self.settled, None, optional=True)
            self._token += 1
            self._flying[self._token] = ("", item, False)
            sends.append(Send(self._token, Encode(bundles.header(self._scope, epoch, number), (payload,))))
        self._bundles.clear()
        return sends
