"""Collects the entries of a walk of the log (log_walk.py), from the cache, from bundles and from slots. Pure.

The slots of finished epochs are *required*: the history lists them, so each must have an entry, and one intact copy is
enough. This module never decides where the log ends. If a required slot has no entry, it raises TrimmedError, and the
walk looks for a newer segment.

The *stride* is the number of slots that are read in parallel.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from threefold.kernel.errors import Refused
from threefold.storage.quorum.bundled_slots import BundledSlots
from threefold.storage.quorum.bundles import read_bundles
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.history import (
    History,
    Span,
)
from threefold.storage.quorum.objects import Header, LogObject
from threefold.storage.quorum.requests import Pause, Procedure
from threefold.storage.quorum.segments import RETRY_PAUSE_S, SegmentAt
from threefold.storage.quorum.slot_view import Keep, Scope, SlotView, confirm_vacant

# The number of slots to read in parallel where entries are known to exist: initially, and at most. It doubles while the
# entries are small, to save round trips. The maximum limits the connections to a store, `_STRIDE_BYTES` the memory.
_STRIDE = 32
_STRIDE_MAX = 128
_STRIDE_BYTES = 8 * 2**20
# A walk that saves memory reads fewer large entries at once. It still reads twice what a leader has in flight.
_LEAN_STRIDE = 8
_LEAN_STRIDE_BYTES = 8 * 2**20  # from each store
# After cached entries the log usually ends, so the first read there is small.
_STRIDE_AFTER_CACHE = 2
# The number of bundles to read in parallel, initially and at most: a quiet database can write hundreds in a day.
_BUNDLES_AT_ONCE = 4
_BUNDLES_AT_ONCE_MAX = 32


class TrimmedError(Exception):
    """A required slot has no undamaged entry. Usually it was put into a newer segment and trimmed during the walk.

    If no newer segment explains it, the walk reports ``damage``, which describes the damaged copies, or ``missing``,
    the object key of a slot that is absent.
    """

    def __init__(self, damage: str = "", *, missing: str = "") -> None:
        """Record what the walk reports if no trim explains the slot: its damaged copies, or its missing key."""
        super().__init__()
        self.damage = damage
        self.missing = missing


@dataclass(slots=True)
class WalkedEntries:
    """The entries that a walk has read so far. Each is checked to continue the previous one.

    The lists become those of the same names in `LogState`.
    """

    recent: list[LogObject] = field(default_factory=list)
    tail: list[LogObject] = field(default_factory=list)
    damaged: list[tuple[str, str]] = field(default_factory=list)
    slots: BundledSlots = field(default_factory=BundledSlots)
    keeps: Keep = Keep.ALL

    def reached(self) -> tuple[int, int] | None:
        """Return the epoch and the slot of the last entry that was read, or None if none was read."""
        return (self.recent[-1].header.epoch, self.recent[-1].header.slot) if self.recent else None

    def take(self, view: SlotView, entry: LogObject, *, placed: bool) -> None:
        """Append the next entry of the log, and note the damaged copies that ``view`` shows.

        ``placed`` says whether the entry is known to be on two stores. The first entry that is not begins the tail.
        Raises Refused if the entry does not continue the previous one of its epoch.
        """
        self.damaged += [(store, view.key) for store in sorted(view.damaged)]
        header = entry.header
        if self.recent and self.recent[-1].header.epoch == header.epoch:
            _check_continues(self.recent[-1], header)
        if self.keeps is not Keep.ALL and header.slot > 0:
            payload = entry.payload if self.keeps is Keep.WAL else b""
            entry = LogObject(header, payload, b"", entry.digest)
        self.recent.append(entry)
        if self.tail or not placed:
            self.tail.append(entry)


def _check_continues(before: LogObject, header: Header) -> None:
    """Raise Refused unless the entry with this header follows ``before``, the previous entry of its epoch."""
    if header.link != before.digest or header.start != before.header.end:
        raise Refused(
            f"slot {header.slot} of epoch {header.epoch} does not continue the previous slot",
            hint="the log contradicts itself; leave all three stores unchanged, and report this as a bug",
        )
    if header.timeline != before.header.timeline:
        raise Refused(f"epoch {header.epoch} contains two timelines", hint="report this as a bug")


def take_up_to_head(
    scope: Scope, history: History, head: SlotView, segment: SegmentAt | None, path: WalkedEntries
) -> Procedure[None]:
    """Add to ``path`` the entries of finished epochs after ``segment``, and then ``head``, the newest slot 0."""
    yield from take_finished_epochs(scope, history, segment, path)
    is_in_segments = segment is not None and (head.epoch, 0) < segment.position
    if head.entry is not None and not is_in_segments:
        path.take(head, head.entry, placed=len(head.copies) >= scope.decisive)


def take_finished_epochs(
    scope: Scope, history: History, segment: SegmentAt | None, path: WalkedEntries
) -> Procedure[None]:
    """Add to ``path`` the entries of the finished epochs in ``history`` that come after ``segment``.

    An entry is taken from the cache, or else from a bundle, or else from its slot. Raises TrimmedError.
    """
    epoch, slot = segment.position if segment else (0, 0)
    for span in history:
        if span.epoch == epoch:
            yield from _take_span(scope, span, slot, path)
        elif span.epoch > epoch:
            yield from _take_span(scope, span, 0, path)


def _take_span(scope: Scope, span: Span, first: int, path: WalkedEntries) -> Procedure[None]:
    """Add to ``path`` the entries of one finished epoch, from the slot ``first`` on. Raises TrimmedError."""
    following = take_cached(scope, span.epoch, first, span.last_slot, path)
    if following == 0:  # slot 0 is in no bundle
        yield from _take_required_slots(scope, span, range(1), path)
        following = 1
    stride = _STRIDE if scope.keeps is Keep.ALL else _LEAN_STRIDE
    while following <= span.last_slot:
        following = yield from take_bundled(scope, span.epoch, following, span.last_slot, path)
        # This bundle is missing or incomplete. Its slots are read singly, and then the next bundle is tried.
        stop = min(bundle_end(scope, following), span.last_slot + 1)
        while following < stop:
            slots = range(following, min(following + stride, stop))
            views = yield from _take_required_slots(scope, span, slots, path)
            following = slots.stop
            stride = next_stride(scope, stride, views)


def cache_settled(scope: Scope, segment: SegmentAt | None, path: WalkedEntries) -> None:
    """Keep the settled entries of a walk and the position of its newest segment for the next walk.

    Nothing is kept if the scope has no cache or saves memory, or if only one store was read.
    """
    if scope.settled is not None and scope.decisive >= QUORUM and scope.keeps is Keep.ALL:
        scope.settled.keep(path.recent[: len(path.recent) - len(path.tail)])
        if segment is not None:
            scope.settled.segment_hints[segment.timeline] = segment.start


def take_cached(scope: Scope, epoch: int, slot: int, last: int | None, path: WalkedEntries) -> int:
    """Add cached entries to ``path``, from ``slot`` up to at most ``last``, and return the first slot not added."""
    entries = scope.settled.between(epoch, slot, last) if scope.settled is not None else ()
    if entries:
        # The walk that cached them has checked that each further entry continues the previous one.
        path.take(SlotView(epoch, slot), entries[0], placed=True)
        path.recent += entries[1:]
        if path.tail:
            path.tail += entries[1:]
    return slot + len(entries)


def take_bundled(scope: Scope, epoch: int, slot: int, last: int | None, path: WalkedEntries) -> Procedure[int]:
    """Add bundled entries to ``path``, from ``slot`` up to at most ``last``, and return the first slot not added."""
    at_once = _BUNDLES_AT_ONCE
    while True:
        first = slot // scope.bundle_slots
        numbers = [n for n in range(first, first + at_once) if last is None or n * scope.bundle_slots <= last]
        if not numbers:
            return slot
        found = yield from read_bundles(scope, epoch, numbers)
        for number in numbers:
            stop = bundle_end(scope, slot)
            for entry in found.get(number, ()):
                if entry.header.slot == slot and (last is None or slot <= last):
                    path.take(SlotView(epoch, slot), entry, placed=True)
                    slot += 1
            if slot < stop:
                return slot
        bundled_bytes = sum(len(entry.body) for entries in found.values() for entry in entries)
        received = len(scope.stores) * bundled_bytes  # each store sends its copy
        may_double = 2 * received <= _STRIDE_BYTES
        at_once = min(2 * at_once, _BUNDLES_AT_ONCE_MAX) if may_double else _BUNDLES_AT_ONCE


def bundle_end(scope: Scope, slot: int) -> int:
    """Return the first slot after the bundle to which ``slot`` belongs: 512 for slot 300, with bundles of 256."""
    return (slot // scope.bundle_slots + 1) * scope.bundle_slots


def _take_required_slots(scope: Scope, span: Span, slots: range, path: WalkedEntries) -> Procedure[list[SlotView]]:
    """Read these slots of a finished epoch in parallel, add their entries to ``path``, and return the slots' views.

    Retries while too few stores answer. Raises TrimmedError if a slot is vacant or has only damaged copies.
    """
    waiting = list(slots)
    views: dict[int, SlotView] = {}
    while waiting:
        for view in (yield from path.slots.read(scope, span.epoch, waiting)):
            views[view.slot] = view
            if view.entry is None and view.vacant() >= scope.decisive:
                confirmed = yield from confirm_vacant(scope, view)
                view.update_from(confirmed)
        for slot in waiting:
            view = views[slot]
            if view.is_unrecoverable(scope):
                _take_before(slot, slots, views, path)
                raise TrimmedError(view.damage)
            if view.entry is None and view.vacant() >= scope.decisive:
                _take_before(slot, slots, views, path)
                raise TrimmedError(missing=view.key)
        waiting = [slot for slot in waiting if views[slot].entry is None]
        if waiting:
            yield Pause(RETRY_PAUSE_S)
    for slot in slots:
        entry = views[slot].entry
        if entry is not None:
            path.take(views[slot], entry, placed=True)
    return list(views.values())


def _take_before(slot: int, slots: range, views: Mapping[int, SlotView], path: WalkedEntries) -> None:
    """Add to ``path`` the entries that were read before the missing or damaged ``slot``, up to the first gap."""
    for each in range(slots.start, slot):
        entry = views[each].entry
        if entry is None:
            return
        path.take(views[each], entry, placed=True)


def first_stride(scope: Scope) -> int:
    """Return how many slots of the newest epoch to read in parallel at first."""
    if scope.keeps is not Keep.ALL:
        return _LEAN_STRIDE
    return _STRIDE if scope.settled is None else _STRIDE_AFTER_CACHE


def _next_lean_stride(stride: int, entries: Sequence[LogObject]) -> int:
    """Return how many entries like these fit into `_LEAN_STRIDE_BYTES`, but at most twice ``stride``."""
    if not entries:
        return stride
    fitting = _LEAN_STRIDE_BYTES * len(entries) // sum(len(each.body) for each in entries)
    has_much_wal = sum(len(each.payload) for each in entries) > _LEAN_STRIDE_BYTES  # it may compress well
    max_stride = _STRIDE if has_much_wal else _STRIDE_MAX
    return max(min(fitting, 2 * stride, max_stride), _LEAN_STRIDE)


def next_stride(scope: Scope, stride: int, views: Sequence[SlotView]) -> int:
    """Return how many slots to read in parallel next: more while the entries are small, and fewer if they are large.

    ``views`` are the ``stride`` slots that were read last. The bytes received for them from all stores decide.
    """
    if scope.keeps is not Keep.ALL:
        return _next_lean_stride(stride, [view.entry for view in views if view.entry is not None])
    received = sum(len(view.entry.body) * len(view.copies) for view in views if view.entry is not None)
    if received > _STRIDE_BYTES:
        return max(stride // 2, _STRIDE)
    if 2 * received > _STRIDE_BYTES:
        return stride
    return min(max(stride * 2, _STRIDE), _STRIDE_MAX)
