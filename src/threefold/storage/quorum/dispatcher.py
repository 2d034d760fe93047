"""Decides when each store gets which of the appender's objects. Pure.

The order of need is: unsettled entries to two stores, then third copies and bundles, then segments. On a fast line all
of them go immediately. While the log *catches up* on a full line (line_budget.py), one store rests (third_copy.py),
and everything but unsettled entries waits.

Nothing here decides what is settled. Whatever this module holds back, the protocol sees only a slow store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from threefold.storage.quorum.constants import QUORUM, STORES, WINDOW
from threefold.storage.quorum.line_budget import LineBudget
from threefold.storage.quorum.object_keys import bundled_slot_keys
from threefold.storage.quorum.objects import CompressedWal, Header
from threefold.storage.quorum.requests import Create, Read
from threefold.storage.quorum.send_queue import QueuedObject, SendQueue
from threefold.storage.quorum.short_bundles import ShortBundler
from threefold.storage.quorum.third_copy import Resting, ThirdCopy
from threefold.storage.quorum.writer_limits import AppenderLimits
from threefold.storage.terms import StoreTerms

_LATE_FACTOR: Final = 4  # the second copy of an entry may take so many times longer than the first


@dataclass(frozen=True, slots=True)
class Encode:
    """A request to encode a segment or a bundle with `Codec.encode_parts`, in a thread because it takes long."""

    header: Header
    parts: tuple[bytes | CompressedWal, ...]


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


class Dispatcher:
    """Keeps the queue of each store and the requests in flight. It only reads ``unsettled``, the appender's entries."""

    def __init__(self, terms: Mapping[str, StoreTerms], unsettled: deque[QueuedObject], limits: AppenderLimits) -> None:
        self.queues = {store: SendQueue() for store in terms}
        self.line = LineBudget(limits.line, limits.flying_bytes)
        self.resting = Resting(terms)
        self.third = ThirdCopy(limits.batches, self.resting.may_lag)
        self.bundler = ShortBundler(limits.bundle_period_s)
        self.window = WINDOW  # the part of the declared window that is in use
        self.is_catching_up = False
        self.segments_overdue = False  # so many segments wait that they are sent even while the log catches up
        # By token: the store, the object, whether it is a read, and when it was sent.
        self.flying: dict[int, tuple[str, QueuedObject, bool, float]] = {}
        self._unsettled = unsettled
        self._limits = limits
        self._held: deque[QueuedObject] = deque()  # the entries that the resting store lacks, until they are settled
        self._token = self._order = 0
        self._now = 0.0

    # --- what the appender reports ---

    def add(self, item: QueuedObject) -> None:
        """Queue a new object for the stores that are to get it now."""
        self._order += 1
        item.order = self._order
        left_out = self.resting.spared if item.optional else ""
        if item.digest and self.resting.store and (self.is_catching_up or self.bundler.saves_a_write(item.cut_at)):
            left_out = self.resting.store
            self._held.append(item)
        for store, queue in self.queues.items():
            if store != left_out and item.only_for in ("", store):
                queue.add(item, self._limits.lag_bytes)

    def settled(self, entry: QueuedObject, now: float) -> None:
        """Arrange the third copy of the next settled entry, if a resting store lacks it."""
        if not (self._held and self._held[0] is entry):
            self.bundler.follow(entry)
            return
        self._held.popleft()
        store = self.resting.store
        if self.is_catching_up or not self.bundler.add(store, entry, now):
            self.bundler.close()
            self.queues[store].owe(entry)

    def created(self, store: str, item: QueuedObject, took: float, now: float) -> None:
        """Learn about the line and the store from a create that has succeeded after ``took`` seconds."""
        line = self.line
        item.first_copy_s = item.first_copy_s or now - item.cut_at
        if not item.segment:
            self.resting.answered(store, took, on_full_line=line.is_backed_up)
        if item.digest and len(item.on) == QUORUM < len(self.queues) and not self.resting.store:
            self.third.settled(item.on, item.cut_at, now)
        if line.is_backed_up:
            if item.segment or any(queue.flying_segments for queue in self.queues.values()):
                line.interrupt_measurement()
            else:
                line.accepted(len(item.body), now)

    def drop(self, store: str) -> None:
        """Send nothing more to a store. The other two are then needed for every entry."""
        self._wake(self.resting.store)
        self.resting.store = self.resting.spared = ""
        self.queues.pop(store, None)
        self.third.end()
        self.bundler.close()

    def review(self, now: float) -> None:
        """Choose the resting store anew. If it changes, the former one gets the unsettled entries that it lacks."""
        resting = self.resting
        before = self.resting.store
        self.is_catching_up = self.line.is_backed_up and self.line.is_narrow
        if len(self.queues) < STORES or not (before or resting.candidates or self.is_catching_up):
            return
        if self._held and now >= self._late_at():
            resting.late |= self.queues.keys() - self._held[0].on - {before}
        failing = {store for store, queue in self.queues.items() if queue.failures}
        resting.choose(failing, on_full_line=self.is_catching_up)
        if resting.store != before:
            self.third.end()
            self._wake(before)
        if resting.spared != self.bundler.store:
            self.bundler.close()

    def _wake(self, store: str) -> None:
        """Queue the entries that were held back from ``store`` for their slots."""
        while self._held:
            self.queues[store].put_back(self._held.popleft(), read=False)

    def _late_at(self) -> float:
        """Return when the oldest entry that the resting store lacks is late."""
        entry = self._held[0]
        line = self.line
        if self.is_catching_up:
            patience_s = line.silence_s
            if line.rate == inf and entry.first_copy_s:  # the line may well be fast: the other store shows that
                patience_s = min(patience_s, self.resting.patience_s() + _LATE_FACTOR * entry.first_copy_s)
            return max(entry.cut_at, line.settled_at) + patience_s
        return entry.cut_at + self.resting.patience_s() + 2 * line.seconds_for(entry.ahead_bytes)

    # --- what is sent ---

    def take_due(self, now: float) -> list[Send]:
        """Return the creates and read-backs that have to be sent now, and record them as in flight."""
        self._now = now
        sends: list[Send] = []
        for store, queue in self.queues.items():
            if queue.retry_at > now:
                continue
            if queue.waiting:
                self._send_entries(store, queue, sends)
            while queue.owed and self._may_send_owed(queue):
                sends.append(self._send(store, queue, *queue.owed.popleft()))
        for store, queue in self.queues.items():
            if queue.segments and queue.retry_at <= now and self._may_send_segment(store, queue):
                sends.append(self._send(store, queue, *queue.segments.popleft()))
        return sends

    def next_due(self) -> float:
        """Return when something has to be sent if no answer arrives before; ``inf`` if nothing has."""
        first = self.bundler.due_at
        if self._held and not self._held[0].is_settled:
            first = min(first, self._late_at())
        for store, queue in self.queues.items():
            if queue.retry_at > self._now and queue.waiting_bytes:
                first = min(first, queue.retry_at)
            elif queue.waiting and self._may_send_entry(queue, self.window):
                due_at = self._batch_at(queue) if store == self.third.store else queue.retry_at
                first = min(first, due_at)
        return first

    def encode(self, item: QueuedObject, header: Header, parts: tuple[bytes | CompressedWal, ...]) -> Send:
        """Return the request to encode the body of ``item``, and record it as in flight."""
        self._token += 1
        self.flying[self._token] = ("", item, False, 0.0)
        return Send(self._token, Encode(header, parts))

    def _send_entries(self, store: str, queue: SendQueue, sends: list[Send]) -> None:
        """Move a store's waiting entries to ``sends``, as far as the limits and the third store's batches allow."""
        if self.is_catching_up and not queue.failures and self.resting.store:
            queue.postpone_settled()
        if len(queue.waiting) > self._limits.backlog and self._is_needed(queue):
            sends += [self._send(store, queue, *each) for each in queue.take_unsettled(len(self._unsettled))]
        requests = self.window
        if store == self.third.store:
            if not queue.waiting or self._now < self._batch_at(queue):
                return
            if self._unsettled and self._now >= self.third.late_at(self._unsettled[0].cut_at):
                self.third.end()
            requests += self._limits.batches.entries
        while queue.waiting and self._may_send_entry(queue, requests):
            sends.append(self._send(store, queue, *queue.waiting.popleft()))

    def _may_send_entry(self, queue: SendQueue, requests: int) -> bool:
        """Decide whether a store may get another entry. On a full line, a store that fails gets one at a time."""
        if queue.failures and self.is_catching_up:
            return not queue.flying_bytes
        return queue.flying < requests and queue.flying_bytes < min(2 * self.line.budget, self._limits.flying_bytes)

    def _may_send_owed(self, queue: SendQueue) -> bool:
        """Decide whether a store may get another third copy or bundle. They leave most of the line to new entries."""
        return not self.is_catching_up and queue.flying <= self.window and 2 * queue.flying_bytes < self.line.budget

    def _may_send_segment(self, store: str, queue: SendQueue) -> bool:
        """Decide whether a store may get a segment. It gets one at a time, because a request holds it in memory."""
        if queue.flying_segments:
            return False
        if not self.is_catching_up:
            copies_go_first = self.line.is_narrow and any(
                each.owed and not each.failures for each in self.queues.values()
            )
            return self.segments_overdue or not copies_go_first
        others_have_work = any(each.segments or each.flying_segments for each in self._others(queue))
        is_spare = store == self.resting.store and (others_have_work or queue.segments[-1][0].is_settled)
        return self.segments_overdue and not is_spare

    def _others(self, queue: SendQueue) -> list[SendQueue]:
        """Return the queues of the other stores."""
        return [other for other in self.queues.values() if other is not queue]

    def _is_needed(self, queue: SendQueue) -> bool:
        """Decide whether commits depend on this queue's store, because another one rests or fails."""
        return bool(self.resting.store) or sum(not other.failures for other in self._others(queue)) < QUORUM

    def _batch_at(self, queue: SendQueue) -> float:
        """Return when the third store's batch has to be sent: when it is due, or as soon as an entry settles late."""
        at = self.third.due_at(len(queue.waiting), queue.waiting_bytes, queue.waiting[0][0].cut_at)
        if not self._unsettled:
            return at
        return min(at, self.third.late_at(self._unsettled[0].cut_at))

    def _send(self, store: str, queue: SendQueue, item: QueuedObject, read: bool) -> Send:
        """Record an object as in flight to a store, and return its request: a create, or with ``read`` a read-back."""
        queue.waiting_bytes -= len(item.body)
        queue.count(item, 1)
        self._token = token = self._token + 1
        self.flying[token] = (store, item, read, self._now)
        if read:
            return Send(token, Read(store, item.key))
        return Send(token, Create(store, item.key, item.body), item.digest)

    # --- what is still to come ---

    @property
    def is_idle(self) -> bool:
        """Return whether nothing is in flight, queued or collected for a short bundle."""
        is_queued = any(queue.waiting_bytes for queue in self.queues.values())
        return not (self.flying or is_queued or self._held or self.bundler.store or self.bundler.closed)

    def pending_keys(self, store: str) -> set[str]:
        """Return the keys of the objects that a store will get from this writer, so that nobody else copies them."""
        queue = self.queues.get(store)
        if queue is None:
            return set()
        keys = {item.key for item in self._held} | queue.keys() | self.bundler.keys_for(store)
        keys |= {item.key for to, item, _, _ in self.flying.values() if store in (to, item.only_for)}
        return keys | bundled_slot_keys(keys)
