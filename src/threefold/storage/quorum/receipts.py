"""Remembers what each store has last confirmed, so that it can be asked to show that again. Pure.

A server that is set back to an image keeps its ``format`` object, and reports all newer objects as absent. Only an
object that it has confirmed tells it from a store that was merely away. Such an object's key is called a *receipt*.

The receipts of an epoch are objects of its own log, and only a trim deletes those. The leader's trim keeps each store's
last receipt. Another process, which has the receipts from a beacon, has to ask `may_be_deleted` first.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import Header
from threefold.storage.quorum.requests import Answer, Answers, FanOut, Procedure, Read
from threefold.storage.quorum.send_queue import QueuedObject
from threefold.storage.stores.store import ABSENT, Unreadable

_GRACE_S: Final = 1.0  # as long as a store may take to count as a member (store_status.py)


class Receipts:
    """The receipts of one epoch, by store.

    ``last`` has the object that a store has confirmed last. A busy leader trims that within seconds after the next
    one. So a reader of the beacon also gets an object that lasts as long as the epoch: a segment, or else slot 0.
    """

    def __init__(self, start: Header) -> None:
        """Begin without receipts, for the epoch whose slot 0 has the header ``start``."""
        self.last: dict[str, str] = {}
        self._lasting: dict[str, str] = {}
        self._start = start

    def note(self, store: str, item: QueuedObject, covered: tuple[int, int] | None) -> None:
        """Record that a store has confirmed an object, unless a prune or the trim up to ``covered`` may delete it."""
        if item.segment:
            if item.end > self._start.start:
                self.last[store] = self._lasting[store] = item.key
        elif covered is None or (self._start.epoch, item.slot) >= covered:
            self.last[store] = item.key

    def lacks_lasting(self, store: str) -> bool:
        """Return whether a store has yet to show an object that lasts as long as the epoch."""
        return store not in self._lasting

    def note_lasting(self, store: str, key: str) -> None:
        """Record that a store has shown an object that lasts as long as the epoch."""
        self._lasting.setdefault(store, key)
        self.last.setdefault(store, key)

    def discard(self, store: str) -> None:
        """Expect nothing more of a store, because it is filled again."""
        self.last.pop(store, None)
        self._lasting.pop(store, None)

    def by_store(self) -> dict[str, tuple[str, ...]]:
        """Return the receipts of each store, the last one first."""
        return {store: tuple(dict.fromkeys((key, self._lasting.get(store, key)))) for store, key in self.last.items()}


@dataclass(frozen=True, slots=True)
class Shown:
    """What the stores have shown of their receipts. A store that is in neither field is unknown, or does not vote."""

    intact: frozenset[str]  # the voting stores that lack none of their receipts
    lacking: Mapping[str, str]  # for each voting store that lacks receipts, the oldest of them

    @property
    def has_quorum(self) -> bool:
        """Return whether the intact stores have every confirmed object, so that no other store has to vote."""
        return len(self.intact) >= QUORUM


def read_receipts(receipts: Mapping[str, Sequence[str]]) -> Procedure[Shown]:
    """Ask each store for its ``format`` object and its receipts.

    Once two stores have shown everything, the third one gets `_GRACE_S` seconds.
    """
    keys = ((store, key) for store, own in receipts.items() for key in (object_keys.FORMAT, *own))
    requests = tuple(Read(store, key, 1) for store, key in keys)

    def shown(answers: Answers) -> Shown:
        """Sort the stores by the answers so far."""
        found = {(read.store, read.key): answers.get(place) for place, read in enumerate(requests)}
        voters = [store for store in receipts if isinstance(found[store, object_keys.FORMAT], bytes)]
        intact = (store for store in voters if all(exists(found[store, key]) for key in receipts[store]))
        lacking = {store: key for store in voters for key in receipts[store] if found[store, key] is ABSENT}
        return Shown(frozenset(intact), lacking)

    answers: Answers = yield FanOut(requests, lambda some: shown(some).has_quorum, _GRACE_S)
    return shown(answers)


def exists(answer: Answer) -> bool:
    """Decide whether the answer to a read shows that the store has the object. A damaged copy is no roll-back."""
    return isinstance(answer, bytes | Unreadable)


def may_be_deleted(key: str, epoch: int, found: LogState) -> bool:
    """Decide whether a trim or a prune may have deleted a receipt of ``epoch`` before the log was ``found`` so."""
    is_finished = found.epoch > epoch
    if is_finished and all(span.epoch != epoch for span in found.spans):  # it belongs to an earlier part of the log
        return True
    if object_keys.segment_of(key):
        return is_finished
    bundle = object_keys.short_bundle_of(key)
    slot = bundle[1][-1] if bundle else object_keys.last_number(key) or 0
    is_covered = found.segment is not None and (epoch, slot) < found.segment.position
    return is_covered and (slot > 0 or is_finished)


def rollback_reason(key: str) -> str:
    """Say why a store that lacks the receipt ``key`` cannot be trusted."""
    return f"it was set back to an older state: it lacks {key}, which it had confirmed"
