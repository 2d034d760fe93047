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
Settled objects beyond that limit are dropped from the queue and counted as missing; protect/leader/fill.py copies them
from the other stores when the store is back. dispatcher.py decides when each store gets what.

Segments are written in order: the next one starts when the current one is on two stores. Bundles of small entries
(bundles.py, short_bundles.py) use the same queues. They hold only settled entries, and nothing waits for them.

Pure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from math import inf

from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import bundles, object_keys
from threefold.storage.quorum.builder import SegmentBuilder, SettledWal, WholeSegment
from threefold.storage.quorum.constants import MAX_DAMAGED_READS, QUORUM, WINDOW
from threefold.storage.quorum.dispatcher import Dispatcher, Encoded, Send
from threefold.storage.quorum.history import window_of
from threefold.storage.quorum.objects import Header, LogObject, ObjectKind, raw_frame
from threefold.storage.quorum.receipts import Receipts
from threefold.storage.quorum.requests import Answer, Create
from threefold.storage.quorum.segments import segment_of
from threefold.storage.quorum.send_queue import QueuedObject, SendQueue
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.writer_limits import LIMITS, AppenderLimits
from threefold.storage.stores.store import ABSENT, CreateResult, Unknown
from threefold.storage.terms import StoreTerms


class WalBuffer:
    """Holds the pieces in which the WAL arrived, without copying them. ``size`` is their total."""

    def __init__(self) -> None:
        self.pieces: deque[bytes | memoryview] = deque()
        self.size = 0

    def add(self, data: bytes | memoryview) -> None:
        """Append the next bytes."""
        self.pieces.append(data)
        self.size += len(data)

    def take(self, limit: int) -> bytes:
        """Remove and return the oldest bytes, at most ``limit``."""
        if self.size <= limit:
            taken = self.pieces
            self.pieces = deque()
        else:
            taken = deque()
            while len(self.pieces[0]) <= limit:
                taken.append(self.pieces.popleft())
                limit -= len(taken[-1])
            last = memoryview(self.pieces[0])
            taken.append(last[:limit])
            self.pieces[0] = last[limit:]
        data = b"".join(taken)
        self.size -= len(data)
        return data

    def give_back(self, data: bytes | memoryview) -> None:
        """Put the end of what `take` has just returned in front again."""
        self.pieces.appendleft(data)
        self.size += len(data)


class Appender:
    """Writes the entries of one epoch, from slot 1 on.

    The caller passes WAL to `offer`, performs the requests that `poll` returns, and passes each result to `answer`. It
    may confirm the WAL up to `settled` to PostgreSQL. To *cut* an entry is to take offered WAL and give it the next
    slot. For example, if slots 5 and 7 are on two stores and slot 6 is on one, `settled` is the end of slot 5.
    """

    def __init__(
        self,
        scope: Scope,
        first: LogObject,
        recent: Sequence[SettledWal],
        begin: Lsn,
        limits: AppenderLimits = LIMITS,
        terms: Mapping[str, StoreTerms] | None = None,
    ) -> None:
        """Prepare to append after ``first``, the epoch's slot 0, which must be settled.

        ``recent`` is the settled WAL from the LSN ``begin`` on that is in no segment yet. A store without ``terms`` is
        free, and its location is unknown.
        """
        self._scope = scope
        self._epoch = first.header.epoch
        self._first = replace(first.header, writer=scope.writer)
        self._declared_window = window_of(first)
        self._slot = 1
        self._link = first.digest  # of the previous entry, to which the next one links
        self._cut = first.header.end  # the end of the WAL that has a slot
        self._buffer = WalBuffer()
        self.gather_until = -inf  # until this time, a small amount of offered WAL waits for more
        self.wal_bytes = self.entry_bytes = 0  # the WAL in all entries of this epoch, and their stored size
        self._unsettled: deque[QueuedObject] = deque()
        terms = terms or {}
        own_terms = {store: terms.get(store, StoreTerms()) for store in scope.stores}
        self.dispatcher = Dispatcher(own_terms, self._unsettled, limits)
        self.queues = self.dispatcher.queues
        self.line = self.dispatcher.line
        self.third = self.dispatcher.third
        self._limits = limits
        self._unsettled_bytes = 0
        self._unfiled: list[QueuedObject] = []  # settled entries that the bundler and the segment builder lack
        self._builder = SegmentBuilder(begin, scope.segment_bytes, limits.large_bytes)
        self._bundler = bundles.Bundler(scope.bundle_slots)
        self._bundles: list[bundles.Bundle] = []
        self._segment: tuple[QueuedObject, WholeSegment] | None = None  # the one that is being written to two stores
        self.settled = first.header.end  # the WAL up to this LSN is on two stores, and may be confirmed
        self.fenced = ""  # the reason, once another writer has ended this epoch
        self.blocked = ""  # the reason, once an entry can never settle in this epoch
        # Every slot below this (epoch, slot) is in segments on two stores, and may be trimmed.
        self.covered: tuple[int, int] | None = None
        self.receipts = Receipts(first.header)
        for part in recent:
            self._builder.feed(part)

    def set_window(self, *, wide: bool) -> None:
        """Choose how many slots may be unsettled at once: all that slot 0 declares (``wide``), or only `WINDOW`.

        The take-over of every version of Threefold accepts `WINDOW` slots.
        """
        self.dispatcher.window = self._declared_window if wide else WINDOW

    @property
    def window(self) -> int:
        """Return how many slots may be unsettled."""
        return self.dispatcher.window

    @property
    def buffered(self) -> int:
        """Return how many bytes of offered WAL have no slot yet."""
        return self._buffer.size

    @property
    def is_catching_up(self) -> bool:
        """Return whether WAL waits for a slow line, so that all other uploads should wait."""
        return self.dispatcher.is_catching_up

    @property
    def spared(self) -> str:
        """Return the store that gets short bundles because it charges for writes, or "" if there is none."""
        return self.dispatcher.resting.spared

    @property
    def owed_bytes(self) -> int:
        """Estimate the bytes of the third copies, bundles and segments that all stores together have yet to get."""
        queued = [item for queue in self.queues.values() for item, _ in (*queue.owed, *queue.segments)]
        flying = [item for _, item, _, _ in self.dispatcher.flying.values() if item.segment]
        to_encode = sum(each.size for each in self._builder.whole)
        return sum(len(item.body) for item in queued + flying) + to_encode * len(self.queues)

    def offer_bundle(self, bundle: bundles.Bundle | None) -> None:
        """Queue the last bundle of an earlier epoch, which that epoch's leader could not write. Ignore None."""
        if bundle:
            self._bundles.append(bundle)

    @property
    def received(self) -> Lsn:
        """Return the LSN at the end of all WAL that was offered to the appender, whether it is settled or not."""
        return Lsn(self._cut + self._buffer.size)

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
        return b"".join((*cut, *self._buffer.pieces))

    @property
    def idle(self) -> bool:
        """Return whether all offered WAL is settled, all queues are empty, and no request is in flight."""
        return not (self._buffer.size or self._unsettled) and self.dispatcher.is_idle

    def offer(self, data: bytes | memoryview) -> None:
        """Accept the next bytes of WAL, which begin at `received`. They are not copied, and must not change."""
        if data:
            self._buffer.add(data)

    def drop(self, store: str) -> None:
        """Stop writing to a store that has lost its data, and stop counting its copies, for the rest of this epoch."""
        self.dispatcher.drop(store)
        items = list(self._unsettled)
        if self._segment is not None:
            items.append(self._segment[0])
        for item in items:
            item.on.discard(store)
            item.foreign.discard(store)
            self._check_blocked(item)

    def poll(self, now: float) -> list[Send]:
        """Cut the offered WAL into entries, and return the requests that the caller has to perform now.

        ``now`` is in monotonic seconds. A fenced or blocked appender returns no requests.
        """
        if self.fenced or self.blocked:
            return []
        dispatcher = self.dispatcher
        if self._unfiled:
            self._file_settled(now)
        sends = self._next_segment() if self._builder.whole else []
        dispatcher.segments_overdue = len(self._builder.whole) >= self._limits.segments_postponed
        entries = self._cut_entries(now) if self._buffer.size else ()
        # Gathered WAL waits on purpose, so it is no sign of a slow line.
        waiting_bytes = 0 if self._is_gathering(now) else self._buffer.size
        self.line.note_load(self._unsettled_bytes, waiting_bytes)
        dispatcher.review(now)
        for entry in entries:
            dispatcher.add(entry)
        if now >= dispatcher.bundler.due_at:
            dispatcher.bundler.close()
        if self._bundles or dispatcher.bundler.closed:
            sends += self._next_bundles() + self._next_short_bundles()
        return sends + dispatcher.take_due(now)

    def next_retry(self) -> float | None:
        """Return when the caller has to call `poll` again if no answer arrives before, in monotonic seconds.

        Returns None if nothing waits for a time.
        """
        if self.fenced or self.blocked:
            return None
        first = self.dispatcher.next_due()
        if self._buffer.size and self.gather_until > -inf:
            first = min(first, self.gather_until)
        return first if first < inf else None

    def create_of(self, token: int) -> Send:
        """Return the unanswered create with this token again, so that the caller can send it in another way."""
        store, item, _, _ = self.dispatcher.flying[token]
        return Send(token, Create(store, item.key, item.body), item.digest)

    def answer(self, token: int, answer: Answer | Encoded, now: float) -> None:
        """Process the result of the request with this token, which may advance `settled` or fence the appender.

        A created object counts as a copy, an existing one is read back and compared, and a failed request is repeated
        after a pause. An encoded segment or bundle is queued.
        """
        store, item, was_read, sent_at = self.dispatcher.flying.pop(token)
        if isinstance(answer, Encoded):
            item.body = answer.body
            self.dispatcher.add(item)
            return
        queue = self.queues.get(store)
        if queue is None or self.fenced or self.blocked:  # a store has no queue after `drop`
            return
        queue.count(item, -1)
        if was_read and isinstance(answer, bytes):
            self._compare(store, queue, item, answer)
        elif item.optional:
            pass  # a bundle is sent once, and its outcome does not affect the state of the store
        elif answer is CreateResult.CREATED:
            self._stored(store, queue, item)
            self.dispatcher.created(store, item, now - sent_at, now)
        elif answer is CreateResult.EXISTS:
            # Only the bytes show whether this is our earlier attempt, or the seal of a new leader.
            self.third.end()
            queue.put_back(item, read=True)
        else:
            # Unknown, or absent when read back: the create has not taken effect yet.
            self._back_off(queue, answer, now)
            queue.put_back(item, read=was_read and answer is not ABSENT)

    def _back_off(self, queue: SendQueue, answer: Answer, now: float) -> None:
        """Record a failed request, and pause the store's queue. Each pause in a row is twice as long, up to a limit."""
        queue.reason = answer.reason if isinstance(answer, Unknown) else ""
        queue.hint = answer.hint if isinstance(answer, Unknown) else ""
        queue.failures += 1
        self.third.end()
        if now >= queue.retry_at:  # requests that were in flight together fail together, and count as one failure
            pause = self._limits.retry_first * 2 ** min(queue.pauses, 16)
            queue.pauses += 1
            queue.retry_at = now + min(pause, self._limits.retry_max)

    def _compare(self, store: str, queue: SendQueue, item: QueuedObject, found: bytes) -> None:
        """Count the object ``found`` on a store as a copy of ``item`` if it is ours, and fence the appender if not.

        The object is ours if the bytes are equal, or if it is a segment of another leader with the same WAL that refers
        to no later epoch. A damaged object neither counts nor fences, and one with an unknown master key fences only
        when two stores have it.
        """
        if found == item.body:
            self._stored(store, queue, item)
            return
        try:
            other = self._scope.codec.open(found)
        except UnknownMasterKey as foreign:
            self._note_foreign_copy(store, queue, item, foreign)
            return
        except Damaged as damage:
            # A damaged copy of our own object, or damage in transit. Another writer's object would decode.
            self._note_damaged_read(store, queue, item, damage)
            return
        # A segment's header names its writer, so the same WAL from two leaders has different bytes.
        same = item.segment and other.payload == self._scope.codec.open(item.body).payload
        ours = same and other.header.epoch <= self._epoch
        if ours:
            self._stored(store, queue, item)
        else:
            self.fenced = f"{item.key} on {store} was written by another protection service"

    def _note_foreign_copy(self, store: str, queue: SendQueue, item: QueuedObject, foreign: UnknownMasterKey) -> None:
        """Record that a store has an object of an unknown master key in the place of ``item``.

        On two stores, it means that a leader with a newer master key has taken over, and the appender is fenced. On one
        store, it is treated as damaged, because a single store may be wrong.
        """
        item.foreign.add(store)
        if len(item.foreign) >= QUORUM:
            self.fenced = f"the log continues with master key {foreign.key_id}, which this server does not have"
            return
        queue.reason = f"{item.key} on {store}: {foreign}"
        queue.missing += 1
        self._check_blocked(item)

    def _note_damaged_read(self, store: str, queue: SendQueue, item: QueuedObject, damage: Damaged) -> None:
        """Read a damaged copy again, because the damage may be in transit. If it stays, give up this store's copy."""
        queue.reason = f"{item.key} on {store}: {damage}"
        item.damaged_reads[store] = item.damaged_reads.get(store, 0) + 1
        if item.damaged_reads[store] < MAX_DAMAGED_READS:
            queue.put_back(item, read=True)
        else:
            queue.missing += 1
            self._check_blocked(item)

    def _check_blocked(self, item: QueuedObject) -> None:
        """Set `blocked` if fewer than two stores are left that can hold this entry."""
        unusable = [store for store in self.queues if item.is_unusable_on(store)]
        is_unsettled_entry = bool(item.digest) and not item.is_settled  # only an entry has a digest
        usable_stores = len(self.queues) - len(unusable)
        if unusable and is_unsettled_entry and usable_stores < QUORUM:
            self.blocked = f"{item.key} cannot be read back from {' and '.join(unusable)}"

    def _stored(self, store: str, queue: SendQueue, item: QueuedObject) -> None:
        """Record that a store has ``item``, and advance `settled` and `covered` as far as the copies allow."""
        queue.failures = queue.pauses = 0
        queue.retry_at = 0.0
        queue.reason = queue.hint = ""
        item.on.add(store)
        self.receipts.note(store, item, self.covered)
        # Only the oldest entry can advance `settled`: the log ends at the first slot that a take-over seals.
        while self._unsettled and self._unsettled[0].is_settled:
            entry = self._unsettled.popleft()
            self.settled = entry.end
            self._unsettled_bytes -= len(entry.body)
            self._unfiled.append(entry)
        if self._segment is not None and self._segment[0].is_settled:
            _, whole = self._segment
            self.covered = (whole.next_epoch, whole.next_slot)
            self._segment = None

    def _file_settled(self, now: float) -> None:
        """Pass the newly settled entries on to the segment builder, the bundlers and the measurement of the line.

        `poll` calls this, so that the work is done only after the entries were acknowledged.
        """
        whole = self._builder.whole
        whole_before = len(whole)
        for entry in self._unfiled:
            self.line.settled(entry.ahead_bytes, now - entry.cut_at, now)
            self.dispatcher.settled(entry, now)
            part = entry.part
            entry.part = None
            if part is not None:
                self._builder.feed(part)
                bundle = self._bundler.feed(part.slot, entry.body)
                if bundle is not None:
                    self._bundles.append((self._epoch, *bundle))
        self._unfiled.clear()
        if len(whole) > whole_before:
            for queue in self.queues.values():
                queue.supersede(whole[-1].end)

    def _is_gathering(self, now: float) -> bool:
        """Decide whether the buffered WAL waits for more. If not, the gathering ends."""
        if now >= self.gather_until or self._buffer.size >= self._limits.gathered_bytes:
            self.gather_until = -inf
        return now < self.gather_until

    def _cut_entries(self, now: float) -> list[QueuedObject]:
        """Turn buffered WAL into entries, as far as the window, the line and the limits on memory allow."""
        limits = self._limits
        line = self.line
        dispatcher = self.dispatcher
        max_segments = limits.segments_waiting
        if line.is_narrow:  # a slow line postpones segments in favour of entries
            max_segments += limits.segments_postponed
        if self._is_gathering(now) or len(self._builder.whole) >= max_segments:
            return []
        window = dispatcher.window
        if dispatcher.segments_overdue and dispatcher.is_catching_up:
            window = 1  # overdue segments must get through faster than new ones fill
        entries = []
        while self._buffer.size and len(self._unsettled) < window and self._unsettled_bytes < line.budget:
            payload, frame = self._next_payload()
            item = self._entry(payload, frame, now)
            self.wal_bytes += item.end - self._cut
            self.entry_bytes += len(item.body)
            self._slot += 1
            self._link = item.digest
            self._cut = item.end
            self._unsettled.append(item)
            self._unsettled_bytes += len(item.body)
            item.ahead_bytes = self._unsettled_bytes
            entries.append(item)
        return entries

    def _next_payload(self) -> tuple[bytes, bytes]:
        """Take the WAL for the next entry out of the buffer, and return it with its zstd frame."""
        # An entry never crosses a segment boundary, so that a segment covers whole slots.
        left_in_segment = self._scope.segment_bytes - self._cut % self._scope.segment_bytes
        payload = self._buffer.take(min(left_in_segment, self._limits.entry_bytes))
        if len(payload) < self._limits.compress_bytes:
            return payload, raw_frame(payload)
        frame = self._scope.codec.compress(payload)
        if len(frame) > self.line.entry_bytes:  # only the compression shows how much WAL suits a slow line
            fitting = max(int(len(payload) * self.line.entry_bytes / len(frame)), 1)
            self._buffer.give_back(memoryview(payload)[fitting:])
            payload = payload[:fitting]
            frame = self._scope.codec.compress(payload)
        return payload, frame

    def _entry(self, payload: bytes, frame: bytes, now: float) -> QueuedObject:
        """Encode ``payload`` as the entry for the next slot, linked to the previous entry."""
        slot = self._slot
        start = self._cut
        end = Lsn(start + len(payload))
        body = self._scope.codec.encode_entry(self._first, slot, start, end, self._link, frame)
        part = SettledWal(
            timeline=self._first.timeline, start=start, data=payload, epoch=self._epoch, slot=slot, compressed=frame
        )
        key = object_keys.slot_key(self._epoch, slot)
        return QueuedObject(key, body, end, part, sha256(body).digest(), cut_at=now, slot=slot)

    def _next_segment(self) -> list[Send]:
        """Return the request to encode the next complete segment, once the previous segment is on two stores."""
        if self._segment is not None or not self._builder.whole:
            return []
        whole = self._builder.whole.popleft()
        scope = self._scope
        header = Header(
            kind=ObjectKind.SEGMENT,
            epoch=whole.next_epoch,
            slot=whole.next_slot,
            writer=scope.writer,
            timeline=whole.timeline,
            start=whole.start,
            end=whole.end,
        )
        key = object_keys.segment_key(whole.timeline, segment_of(scope, whole.start))
        item = QueuedObject(key, b"", whole.end, None, segment=True)
        self._segment = (item, whole)
        for queue in self.queues.values():
            queue.forget_superseded(Lsn(max(whole.start - scope.segment_bytes, 0)))
        return [self.dispatcher.encode(item, header, whole.parts)]

    def _next_bundles(self) -> list[Send]:
        """Return a request to encode each bundle that is waiting to be written."""
        sends = []
        for epoch, number, payload in self._bundles:
            item = QueuedObject(object_keys.bundle_key(epoch, number), b"", self.settled, None, optional=True)
            sends.append(self.dispatcher.encode(item, bundles.header(self._scope, epoch, number), (payload,)))
        self._bundles.clear()
        return sends

    def _next_short_bundles(self) -> list[Send]:
        """Return a request to encode each short bundle that is finished."""
        sends = []
        for bundle in self.dispatcher.bundler.closed:
            slots = range(bundle.entries[0].slot, bundle.entries[-1].slot + 1)
            key = object_keys.short_bundle_key(self._epoch, slots)
            item = QueuedObject(key, b"", self.settled, None, slot=slots[-1], only_for=bundle.store)
            header = bundles.header(self._scope, self._epoch, slots.start)
            payload = bundles.joined([each.body for each in bundle.entries])
            sends.append(self.dispatcher.encode(item, header, (payload,)))
        self.dispatcher.bundler.closed.clear()
        return sends
