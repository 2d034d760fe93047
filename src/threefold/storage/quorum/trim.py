"""Deletes entries whose WAL is in segments. It can run on the stores in any order, and be repeated. Pure.

Never deleted:

- seals that end an epoch: a stalled writer could otherwise create its entry in that slot and acknowledge it
- claims
- slot 0 of the newest three epochs: readers find the history there
- each store's last receipt, until it has confirmed a later object (receipts.py)

The keys to delete come from a listing, which also gives the size of each object. Seals are recognised by their size: no
other object has it, and objects never change.

A bucket with versions has to pass a delete marker for each trimmed entry, which can take longer than a listing may. So
a leader's next listing begins at the lowest entry that the last one has found. A copy that arrives below it stays until
the next epoch, or until a store is filled.

A bundle is deleted when all its entries are in segments.

A delayed delete may remove a seal that a take-over has put into the emptied slot. That seal is not needed: the slot's
WAL is in segments on two stores, and every take-over continues after them.
"""

from __future__ import annotations

from collections.abc import Mapping

from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import History
from threefold.storage.quorum.objects import SEAL_BYTES
from threefold.storage.quorum.requests import Answers, Delete, FanOut, List, Procedure
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.store import Page

_MIN_SLOT_ZEROS = 3

# By store and epoch, the slot at which the next trim begins its listing.
ListingStarts = dict[tuple[str, int], int]


def trim(
    scope: Scope,
    spans: History,
    epoch: int,
    covered: tuple[int, int],
    receipts: Mapping[str, str] | None = None,
    starts: ListingStarts | None = None,
) -> Procedure[int]:
    """Delete the entries below ``covered``, an (epoch, slot) up to which segments on two stores have the WAL.

    ``spans`` are the epochs before ``epoch``, which is the current one. Slots after the last one of an older epoch are
    kept: they contain seals, or entries that are not part of the log. So is the key that ``receipts`` has for a store.
    ``starts`` is updated for the next trim.
    Returns the number of entries whose deletion was requested, added up over the stores.
    """
    starts = {} if starts is None else starts
    covered_epoch, covered_slot = covered
    epochs = [span.epoch for span in spans] + [epoch]
    last_slots = {span.epoch: span.last_slot for span in spans}
    keep_starts = set(epochs[-_MIN_SLOT_ZEROS:])
    requested = 0
    for lower in epochs:
        if lower > covered_epoch:
            break
        first = 1 if lower in keep_starts else 0
        if lower == covered_epoch:
            below = covered_slot
            below_bundle = below // scope.bundle_slots
        else:
            below = last_slots[lower] + 1
            below_bundle = below // scope.bundle_slots + 1  # the epoch's last, incomplete bundle is covered too
        for store in scope.stores:
            receipt = (receipts or {}).get(store, "")
            requested += yield from _trim_epoch(store, lower, first, below, receipt, starts)
            yield from _trim_bundles(store, lower, below_bundle, below, receipt)
    return requested


def _trim_epoch(store: str, epoch: int, first: int, below: int, receipt: str, starts: ListingStarts) -> Procedure[int]:
    """Delete the entries in the slots [first, below) of one epoch on one store, and keep the seals and the receipt.

    Returns the number of entries whose deletion was requested.
    """
    start = starts.get((store, epoch), 0)
    after = object_keys.slot_key(epoch, start - 1) if start else ""
    lowest = below
    requested = 0
    while True:
        answers: Answers = yield FanOut((List(store, object_keys.log_prefix(epoch), after),))
        page = answers.get(0)
        if not isinstance(page, Page) or not page.objects:
            return requested
        slots = [(object_keys.last_number(listed.key), listed) for listed in page.objects]
        entries = {
            listed.key: slot
            for slot, listed in slots
            if slot is not None and first <= slot < below and listed.size > SEAL_BYTES
        }
        if entries:  # the next trim finds them again if the delete fails, or if one is a receipt
            lowest = starts[store, epoch] = min(lowest, *entries.values())
        if covered_keys := tuple(key for key in entries if key != receipt):
            requested += len(covered_keys)
            yield FanOut((Delete(store, covered_keys),))
        after = page.objects[-1].key
        last_listed_slot = slots[-1][0] or 0
        if page.last or last_listed_slot >= below:
            return requested


def _trim_bundles(store: str, epoch: int, below_number: int, below_slot: int, receipt: str) -> Procedure[None]:
    """Delete the bundles of an epoch on one store: those below a number, and the short ones below a slot."""

    def is_covered(key: str) -> bool:
        if (short := object_keys.short_bundle_of(key)) is not None:
            _, slots = short
            return slots.stop <= below_slot
        number = object_keys.last_number(key)
        return number is not None and number < below_number

    after = ""
    while True:
        answers: Answers = yield FanOut((List(store, object_keys.bundle_prefix(epoch), after),))
        page = answers.get(0)
        if not isinstance(page, Page) or not page.objects:
            return
        if covered_keys := tuple(each.key for each in page.objects if is_covered(each.key) and each.key != receipt):
            yield FanOut((Delete(store, covered_keys),))
        after = page.objects[-1].key
        if page.last or not is_covered(after):
            return
