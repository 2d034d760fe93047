"""Reads slots for a walk of the log, and takes from short bundles what the slots alone do not show. Pure.

A store that was spared has short bundles instead of entries (short_bundles.py). They are listed before a slot counts
as empty, because the other store may have lost the entry or returned to an older state. They also save copying where
many entries seem to have one copy.

An entry in an authentic bundle is settled. While at most one store is faulty, the slots alone have the whole log, so a
bundle that a listing misses changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from threefold.storage.quorum import object_keys
from threefold.storage.quorum.bundles import entries_in
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.list_procedure import listed
from threefold.storage.quorum.objects import LogObject
from threefold.storage.quorum.requests import Answers, FanOut, List, Pause, Procedure, Read
from threefold.storage.quorum.segments import RETRY_PAUSE_S
from threefold.storage.quorum.slot_view import GRACE_S, Scope, SlotView, read_slots
from threefold.storage.stores.store import Page, Unknown, Unreadable

# So many entries with one copy are usual at the end of a busy log, and not worth a further round trip.
FEW_SINGLE_COPIES: Final = 4


class BundledSlots:
    """Reads the slots of one walk, in rising order. It lists the short bundles of an epoch once at most."""

    def __init__(self) -> None:
        self._listed_epoch = 0
        self._unread: list[tuple[range, Read]] = []
        self._entries: dict[tuple[int, int], LogObject] = {}

    def read(self, scope: Scope, epoch: int, slots: Sequence[int]) -> Procedure[list[SlotView]]:
        """Return a view of each slot, as `read_slots` does. The view of a bundled entry says so."""
        if epoch == self._listed_epoch:
            yield from self._read_bundles(scope, slots)
        unbundled = [slot for slot in slots if (epoch, slot) not in self._entries]
        views = (yield from read_slots(scope, epoch, unbundled)) if unbundled else []
        if epoch != self._listed_epoch and (doubted := _doubted_slots(scope, views)):
            yield from self._list(scope, epoch, doubted[0])
            yield from self._read_bundles(scope, slots)
        by_slot = {view.slot: view for view in views}
        views = [by_slot.get(slot) or SlotView(epoch, slot) for slot in slots]
        for view in views:
            if (entry := self._entries.get((epoch, view.slot))) is not None:
                view.entry = entry
                view.is_bundled = True
        return views

    def _list(self, scope: Scope, epoch: int, first: int) -> Procedure[None]:
        """Find the short bundles of an epoch from the slot ``first`` on."""
        self._listed_epoch = epoch
        self._unread = []
        after = dict.fromkeys(scope.stores, object_keys.short_bundles_from(epoch, first))
        while after:
            requests = tuple(List(store, object_keys.bundle_prefix(epoch), key) for store, key in after.items())
            answers: Answers = yield FanOut(requests, partial(listed, scope.decisive), GRACE_S)
            for place, request in enumerate(requests):
                page = answers.get(place)
                if isinstance(page, Page):
                    self._note(request.store, page)
                if isinstance(page, Page) and page.objects and not page.last:
                    after[request.store] = page.objects[-1].key
                elif _must_be_repeated(scope, page):
                    yield Pause(RETRY_PAUSE_S)
                else:
                    del after[request.store]

    def _note(self, store: str, page: Page) -> None:
        """Remember the short bundles in a page of a store's listing."""
        for each in page.objects:
            if (bundle := object_keys.short_bundle_of(each.key)) is not None:
                _, held = bundle
                self._unread.append((held, Read(store, each.key)))

    def _read_bundles(self, scope: Scope, slots: Sequence[int]) -> Procedure[None]:
        """Read the listed bundles that begin before the end of ``slots``, and keep their entries."""
        due = [(held, read) for held, read in self._unread if held.start <= slots[-1] and held.stop > slots[0]]
        self._unread = [(held, read) for held, read in self._unread if held.start > slots[-1]]
        while due:
            answers: Answers = yield FanOut(tuple(read for _, read in due))
            for place, (held, _) in enumerate(due):
                entries = entries_in(scope, self._listed_epoch, held.start, held, answers.get(place))
                self._entries.update((entry.position, entry) for entry in entries)
            if _has_spare_store(scope) and all(isinstance(each, Unknown) for each in answers.values()):
                self._unread = []  # a store that has stopped answering must not delay each further read
            due = [each for place, each in enumerate(due) if _must_be_repeated(scope, answers.get(place))]
            if due:
                yield Pause(RETRY_PAUSE_S)


def _doubted_slots(scope: Scope, views: Sequence[SlotView]) -> list[int]:
    """Return the slots about which short bundles could say more than the stores' answers do."""
    has_many_single_copies = sum(view.lacks_a_copy(scope) for view in views) > FEW_SINGLE_COPIES
    if has_many_single_copies or scope.thorough or scope.decisive < QUORUM:
        return [view.slot for view in views if not view.is_placed(scope)]
    return [view.slot for view in views if view.entry is None]


def _has_spare_store(scope: Scope) -> bool:
    """Decide whether the walk has more stores than it needs, so that it can do without one that fails."""
    return len(scope.stores) > scope.decisive


def _must_be_repeated(scope: Scope, answer: object) -> bool:
    """Decide whether a request has failed on a store that the walk needs. Giving up could end the log too early."""
    return not _has_spare_store(scope) and isinstance(answer, Unknown) and not isinstance(answer, Unreadable)
