"""Reads the log from the newest segment to its end, slot by slot. All readers and take-overs use this procedure. Pure.

- Small entries are read from bundles where these exist (bundles.py). Bundled entries are settled.
- Settled entries that an earlier walk has read come from `Scope.settled` (entry_cache.py).
- The slots of finished epochs are listed in the history and must exist. If such a slot is missing on all stores, it was
  moved into a newer segment and trimmed in the meantime, and the walk starts again after that segment.
- In the newest epoch, the walk continues until a slot is vacant. A *judge* decides whether that is the end of the log:
  a take-over seals the slot first (takeover.py), a plain read accepts the answers of two stores (read_procedure.py).
- Before an end is accepted, the segments are checked again: the slot may have been settled, put into a segment and
  trimmed before it was read.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from threefold.kernel.errors import Damaged, Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.bundles import read_bundles
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.heirs import Heirs
from threefold.storage.quorum.history import (
    EarlierPart,
    History,
    Span,
    decode_start,
    earlier_parts,
    heirs_of,
    membership_of,
    wal_of,
)
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, MembershipChangedError
from threefold.storage.quorum.objects import LogObject
from threefold.storage.quorum.requests import Pause, Procedure
from threefold.storage.quorum.segments import RETRY_PAUSE_S, SegmentAt, newest_segment
from threefold.storage.quorum.slot_view import Scope, SlotView, confirm_vacant, read_slots

# The number of slots to read in parallel where entries are known to exist: initially, and at most. It doubles while the
# entries are small, to save round trips. The maximum limits the connections to a store, `_STRIDE_BYTES` the memory.
_STRIDE = 32
_STRIDE_MAX = 128
_STRIDE_BYTES = 8 * 2**20
# After cached entries the log usually ends, so the first read there is small.
_STRIDE_AFTER_CACHE = 2
# So few slots are not worth another round trip to catch up with a leader that appends.
_FEW_SLOTS = 8
# The same for bundles: a quiet database can write hundreds of them in a day.
_BUNDLES_AT_ONCE = 4
_BUNDLES_AT_ONCE_MAX = 32
_MAX_SEGMENT_CHECKS = 5  # how often to look for a newer segment that explains a missing slot
DAMAGED_LOG_HINT = "bring the third store back, or recover to an earlier point (--to)"

# Decides a slot of the newest epoch that is not known to be on two stores. Afterwards the view has an entry, on two
# stores if possible, or none.
Judge = Callable[[Scope, SlotView], Procedure[None]]
# Seals a slot of this epoch after this one, ahead of a leader that may still append. Returns the sealed slot.
Barrier = Callable[[Scope, int, int], Procedure[int]]
_Head = TypeVar("_Head")


@dataclass(frozen=True, slots=True)
class LogState:
    """The result of reading the log.

    ``spans``: the epochs that make up the log, oldest first, each up to its last slot that is on two stores.
    ``timeline``: the timeline of the newest epoch that has started.
    ``placed``: the end of the WAL that is on two stores. ``end``: the end of the log, including the tail.
    ``segment``: the newest segment.
    ``recent``: the entries after ``segment``, oldest first, including slot 0s.
    ``tail``: the last of these entries, which are not known to be on two stores.
    ``damaged``: the damaged copies found, as (store, key).
    ``membership``: the membership of the newest epoch that has started.
    ``earlier``: the parts of the log before this one.
    ``heirs``: those in the newest slot 0 (heirs.py).
    """

    spans: History
    timeline: int
    placed: Lsn
    segment: SegmentAt | None
    recent: tuple[LogObject, ...]
    tail: tuple[LogObject, ...]
    damaged: tuple[tuple[str, str], ...] = ()
    membership: Membership = INITIAL_MEMBERSHIP
    earlier: tuple[EarlierPart, ...] = ()
    heirs: Heirs = ()

    @property
    def start(self) -> Lsn:
        """The LSN of the first byte of the log."""
        return self.spans[0].start if self.spans else self.placed

    @property
    def end(self) -> Lsn:
        return self.tail[-1].header.end if self.tail else self.placed

    def tail_bytes(self) -> bytes:
        """The WAL [placed, end)."""
        return b"".join(wal_of(entry) for entry in self.tail)


class SupersededError(Exception):
    """The log continues in a higher epoch than the one assumed to be the newest."""


def check_membership(scope: Scope, head: SlotView) -> None:
    """Raises MembershipChangedError if slot 0 of the newest epoch has another membership than ``scope``."""
    if head.entry is not None and scope.decisive > 1:
        found = membership_of(head.entry)
        if found != scope.membership:
            raise MembershipChangedError(found)


def find_head(scope: Scope, search: Callable[[Scope], Procedure[_Head]]) -> Procedure[_Head]:
    """Run ``search``, which finds the newest slot 0 and checks its membership. Raises MembershipChangedError.

    The slot 0 that ended a joint membership may be on one remaining store only. If the two other stores answer first,
    the search finds the joint membership, in which every search finds that slot 0 again. So the search is repeated on
    the two remaining stores. This is safe, because they are a quorum of ``scope``.
    """
    try:
        return (yield from search(scope))
    except MembershipChangedError as moved:
        remaining = moved.membership.stores
        if not (scope.membership.ends(moved.membership) and set(remaining) <= set(scope.stores)):
            raise
    return (yield from search(replace(scope, stores=remaining)))


class IncompleteStore(Damaged):
    """The only store that is read lacks a part of the log. Other stores may have it."""


class _TrimmedError(Exception):
    """A required slot has no undamaged entry. Usually it was put into a newer segment and trimmed during the walk.

    For the case that there is no newer segment: ``damage`` describes the damaged copies, ``missing`` is the object key
    of a slot that is absent.
    """

    def __init__(self, damage: str = "", *, missing: str = "") -> None:
        super().__init__()
        self.damage, self.missing = damage, missing


@dataclass(slots=True)
class _Path:
    """The entries that the walk has read so far. Each is checked to continue the previous one."""

    recent: list[LogObject] = field(default_factory=list)
    tail: list[LogObject] = field(default_factory=list)
    damaged: list[tuple[str, str]] = field(default_factory=list)

    def reached(self) -> tuple[int, int] | None:
        """The (epoch, slot) of the last entry."""
        return (self.recent[-1].header.epoch, self.recent[-1].header.slot) if self.recent else None

    def take(self, view: SlotView, entry: LogObject, *, placed: bool) -> None:
        self.damaged += [(store, view.key) for store in sorted(view.damaged)]
        before = self.recent[-1] if self.recent else None
        header = entry.header
        if before is not None and header.epoch == before.header.epoch:
            if header.link != before.digest or header.start != before.header.end:
                raise Refused(
                    f"slot {header.slot} of epoch {header.epoch} does not continue the previous slot",
                    hint="the log contradicts itself; leave all three stores unchanged, and report this as a bug",
                )
            if header.timeline != before.header.timeline:
                raise Refused(f"epoch {header.epoch} contains two timelines", hint="report this as a bug")
        self.recent.append(entry)
        if self.tail or not placed:
            self.tail.append(entry)


def walk(
    scope: Scope, head: SlotView, judge: Judge, barrier: Barrier | None = None, *, up_to_damage: bool = False
) -> Procedure[LogState]:
    """Read the whole log, given slot 0 of its newest epoch (``head``). Retries while too few stores answer.

    ``up_to_damage``: return the log before the first slot that no store has undamaged, instead of raising Damaged.

    Raises SupersededError if a segment refers to a newer epoch, Refused if the log contradicts itself, Damaged if no
    store has an undamaged copy of a required object.
    """
    start = head.entry
    if start is None:
        raise ValueError("the head of a walk is a slot 0 that was found")
    history, _ = decode_start(start.payload)
    timeline = start.header.timeline
    hints = scope.settled.segment_hints if scope.settled is not None else {}
    segment = yield from _newest(scope, history, timeline, None, hints.get(timeline, start.header.start))
    unexplained = 0
    while True:
        if segment is not None and segment.next_epoch > start.header.epoch:
            raise SupersededError
        path = _Path()
        try:
            yield from _promised(scope, history, head, segment, path)
            yield from _newest_epoch(scope, start, segment, path, judge, barrier)
            whole, damage, missing = True, "", ""
        except _TrimmedError as trimmed:
            whole, damage, missing = False, trimmed.damage, trimmed.missing
        # Check the segments again: the slot at the supposed end may have been put into a segment and trimmed.
        end = path.recent[-1].header.end if path.recent else start.header.start
        again = yield from _newest(scope, history, timeline, segment, end)
        reached = path.reached()
        if whole and (again is None or (reached is not None and again.position <= reached)):
            _cache_settled(scope, segment, path)
            return _log_state(history, head, segment, path, scope.decisive)
        unexplained = unexplained + 1 if again == segment else 0
        error = Damaged(damage, hint=DAMAGED_LOG_HINT) if damage else None
        if missing and scope.thorough and unexplained >= _MAX_SEGMENT_CHECKS:
            error = _missing_error(scope, missing)
        if again == segment:
            if error and up_to_damage:
                return _cut(history, start, segment, path, error.message)
            if error:
                raise error
            yield Pause(RETRY_PAUSE_S)
        segment = again


def walk_earlier(scope: Scope, part: EarlierPart) -> Procedure[LogState]:
    """Read an earlier part of the log: the epochs that slot 0 of the next part lists. Retries and raises as `walk`.

    The whole part was on two stores when it ended. So no judge is needed, and every reader finds the same end.
    """
    timeline, missing_since = part.spans[-1].timeline, 0
    segment = yield from _newest(scope, part.spans, timeline, None, part.end)
    while True:
        path = _Path()
        try:
            yield from _spans_promised(scope, part.spans, segment, path)
        except _TrimmedError as trimmed:
            # An old leader may still be moving settled entries into segments.
            again = yield from _newest(scope, part.spans, timeline, segment, part.end)
            missing_since = missing_since + 1 if again == segment else 0
            if trimmed.damage and again == segment:
                raise Damaged(trimmed.damage, hint=DAMAGED_LOG_HINT) from None
            if scope.thorough and missing_since >= _MAX_SEGMENT_CHECKS:
                raise _missing_error(scope, trimmed.missing) from None
            if again == segment:
                yield Pause(RETRY_PAUSE_S)
            segment = again
        else:
            return LogState(part.spans, timeline, part.end, segment, tuple(path.recent), (), tuple(path.damaged))


def _missing_error(scope: Scope, key: str) -> Damaged:
    if scope.decisive >= QUORUM:
        return Damaged(f"{key} is required, and missing on all stores that answer", hint=DAMAGED_LOG_HINT)
    store = scope.stores[0]
    return IncompleteStore(
        f"{store} does not have the whole log: it lacks {key}, which the other stores may have",
        hint=f"use another store, or first fill this one: threefold store repair {store}",
    )


def _newest(
    scope: Scope, history: History, newest_timeline: int, known: SegmentAt | None, at: Lsn
) -> Procedure[SegmentAt | None]:
    """The newest segment of the newest timeline that has segments. ``at``: an LSN of the newest timeline."""
    timelines = list(dict.fromkeys([newest_timeline, *(span.timeline for span in reversed(history))]))
    for timeline in timelines:
        same = known if known is not None and known.timeline == timeline else None
        near = at if timeline == newest_timeline else None
        newest = yield from newest_segment(scope, timeline, same, near)
        if newest is not None:
            return newest
    return None


def _promised(
    scope: Scope, history: History, head: SlotView, segment: SegmentAt | None, path: _Path
) -> Procedure[None]:
    """Read the slots of finished epochs after the segment, and slot 0 of the newest epoch."""
    yield from _spans_promised(scope, history, segment, path)
    if head.entry is not None and (head.epoch, 0) >= (segment.position if segment else (0, 0)):
        path.take(head, head.entry, placed=len(head.copies) >= scope.decisive)


def _spans_promised(scope: Scope, history: History, segment: SegmentAt | None, path: _Path) -> Procedure[None]:
    epoch, slot = segment.position if segment else (0, 0)
    for span in history:
        if span.epoch < epoch:
            continue
        following = _cached(scope, span.epoch, slot if span.epoch == epoch else 0, span.last_slot, path)
        if following == 0:
            yield from _take_promised(scope, span, range(1), path)
            following = 1
        stride = _STRIDE
        while following <= span.last_slot:
            following = yield from _bundled(scope, span.epoch, following, span.last_slot, path)
            stop = min(_bundle_end(scope, following), span.last_slot + 1)
            while following < stop:
                slots = range(following, min(following + stride, stop))
                views = yield from _take_promised(scope, span, slots, path)
                following, stride = slots.stop, _next_stride(stride, views)


def _cache_settled(scope: Scope, segment: SegmentAt | None, path: _Path) -> None:
    if scope.settled is not None and scope.decisive >= QUORUM:
        scope.settled.keep(path.recent[: len(path.recent) - len(path.tail)])
        if segment is not None:
            scope.settled.segment_hints[segment.timeline] = segment.start


def _cached(scope: Scope, epoch: int, slot: int, last: int | None, path: _Path) -> int:
    """Take cached entries, from ``slot`` up to at most ``last``. Returns the first slot that was not taken."""
    entries = scope.settled.between(epoch, slot, last) if scope.settled is not None else ()
    if entries:
        # The walk that cached them has checked that each of the others continues the previous one.
        path.take(SlotView(epoch, slot), entries[0], placed=True)
        path.recent += entries[1:]
        if path.tail:
            path.tail += entries[1:]
    return slot + len(entries)


def _bundled(scope: Scope, epoch: int, slot: int, last: int | None, path: _Path) -> Procedure[int]:
    """Read entries from bundles, from ``slot`` up to at most ``last``. Returns the first slot that was not read."""
    at_once = _BUNDLES_AT_ONCE
    while True:
        first = slot // scope.bundle_slots
        numbers = [n for n in range(first, first + at_once) if last is None or n * scope.bundle_slots <= last]
        found = (yield from read_bundles(scope, epoch, numbers)) if numbers else {}
        for number in numbers:
            stop = _bundle_end(scope, slot)
            for entry in found.get(number, ()):
                if entry.header.slot == slot and (last is None or slot <= last):
                    path.take(SlotView(epoch, slot), entry, placed=True)
                    slot += 1
            if slot < stop:
                return slot
        if not numbers:
            return slot
        received = len(scope.stores) * sum(len(entry.body) for entries in found.values() for entry in entries)
        at_once = min(2 * at_once, _BUNDLES_AT_ONCE_MAX) if 2 * received <= _STRIDE_BYTES else _BUNDLES_AT_ONCE


def _bundle_end(scope: Scope, slot: int) -> int:
    return (slot // scope.bundle_slots + 1) * scope.bundle_slots


def _take_promised(scope: Scope, span: Span, slots: range, path: _Path) -> Procedure[list[SlotView]]:
    waiting = list(slots)
    views: dict[int, SlotView] = {}
    while waiting:
        for view in (yield from read_slots(scope, span.epoch, waiting)):
            views[view.slot] = view
            if view.entry is None and view.vacant() >= scope.decisive:
                view.update_from((yield from confirm_vacant(scope, view)))
        for slot in waiting:
            view = views[slot]
            if view.is_unrecoverable(scope):
                _take_before(slot, slots, views, path)
                raise _TrimmedError(view.damage)
            if view.entry is None and view.vacant() >= scope.decisive:
                _take_before(slot, slots, views, path)
                raise _TrimmedError(missing=view.key)
        waiting = [slot for slot in waiting if views[slot].entry is None]
        if waiting:
            yield Pause(RETRY_PAUSE_S)
    for slot in slots:
        entry = views[slot].entry
        if entry is not None:
            path.take(views[slot], entry, placed=True)
    return list(views.values())


def _take_before(slot: int, slots: range, views: Mapping[int, SlotView], path: _Path) -> None:
    """Take the entries before a missing or damaged slot, up to the first gap."""
    for each in range(slots.start, slot):
        entry = views[each].entry
        if entry is None:
            return
        path.take(views[each], entry, placed=True)


def _next_stride(stride: int, views: Sequence[SlotView]) -> int:
    """How many slots to read next, depending on the bytes received from all stores for the last ``stride`` slots."""
    received = sum(len(view.entry.body) * len(view.copies) for view in views if view.entry is not None)
    if received > _STRIDE_BYTES:
        return max(stride // 2, _STRIDE)
    return min(max(stride * 2, _STRIDE), _STRIDE_MAX) if 2 * received <= _STRIDE_BYTES else stride


def _newest_epoch(  # noqa: C901 - a protocol step, easier to verify in one function
    scope: Scope, head: LogObject, segment: SegmentAt | None, path: _Path, judge: Judge, barrier: Barrier | None
) -> Procedure[None]:
    """Read the newest epoch slot by slot, until the judge decides that a slot has no entry."""
    epoch = head.header.epoch
    settled = segment.next_slot if segment is not None and segment.next_epoch == epoch else 0
    slot = _cached(scope, epoch, max(1, settled), None, path)
    stride = _STRIDE if scope.settled is None else _STRIDE_AFTER_CACHE
    sealed = 0
    while True:
        slot = yield from _bundled(scope, epoch, slot, None, path)
        first, stop = slot, _bundle_end(scope, slot)
        while slot < stop:
            slots = range(slot, min(slot + stride, stop, sealed + 1 if sealed >= slot else stop))
            views: list[SlotView] = yield from read_slots(scope, epoch, slots)
            for view in views:
                if view.is_after_own_end(scope):
                    return
                was_vacant = view.entry is None and view.vacant() >= scope.decisive
                if len(view.copies) < scope.decisive:
                    yield from judge(scope, view)
                if view.may_be_sent_again(scope):
                    return
                if view.entry is None and view.is_unrecoverable(scope):
                    raise _TrimmedError(view.damage)
                if view.entry is None:
                    if view.slot <= settled:
                        raise _TrimmedError(missing=view.key)
                    return
                path.take(view, view.entry, placed=len(view.copies) >= scope.decisive)
                slot += 1
                if was_vacant and slots.stop - slot > _FEW_SLOTS:
                    if barrier is not None and slot > sealed:
                        sealed = yield from barrier(scope, epoch, slot)
                    break  # the leader has appended since the read, so the other views are outdated too
            stride = _next_stride(stride, views)
        if barrier is not None and slot > sealed and slot - first > _FEW_SLOTS:
            # These slots were full and had no bundle yet: the leader may append faster than this walk reads.
            sealed = yield from barrier(scope, epoch, slot)


def _log_state(history: History, head: SlotView, segment: SegmentAt | None, path: _Path, decisive: int) -> LogState:
    """Build the result.

    The span of the newest epoch ends with the last entry before the first one not on two stores.
    """
    if head.entry is None:
        raise ValueError("the head of a walk is a slot 0 that was found")
    header, membership, earlier = head.entry.header, membership_of(head.entry), earlier_parts(head.entry)
    recent, tail, damaged, heirs = tuple(path.recent), tuple(path.tail), tuple(path.damaged), heirs_of(head.entry)
    unplaced = {entry.digest for entry in path.tail}
    # A segment that refers to a later slot of this epoch proves that the epoch has started. A segment that ends within
    # slot 0 does not count here, because slot 0 still has the bytes after it.
    begun = segment is not None and segment.next_epoch == header.epoch and segment.next_slot > 0
    if len(head.copies) < decisive and not begun:
        # The epoch is not known to have started: all its entries, including slot 0, belong to the tail.
        return LogState(
            history, header.timeline, header.start, segment, recent, tail, damaged, membership, earlier, heirs
        )
    span = Span(header.epoch, 0, header.timeline, header.start, header.end)
    if segment is not None and begun:
        span = replace(span, last_slot=segment.next_slot - 1, end=segment.end)
    for entry in reversed(path.recent):
        if entry.header.epoch == header.epoch and entry.digest not in unplaced:
            span = replace(span, last_slot=entry.header.slot, end=entry.header.end)
            break
    spans = (*history, span)
    return LogState(spans, header.timeline, span.end, segment, recent, tail, damaged, membership, earlier, heirs)


def _cut(history: History, head: LogObject, segment: SegmentAt | None, path: _Path, hole: str) -> LogState:
    """Build the result for a log that is cut off before a damaged object. ``hole``: the error message for the object.

    Raises Damaged if there is nothing before it.
    """
    last = path.recent[-1].header if path.recent else None
    if last is None and segment is None:
        raise Damaged(hole, hint=DAMAGED_LOG_HINT)
    (epoch, slot) = (last.epoch, last.slot) if last is not None else segment.position if segment else (0, 0)
    end = last.end if last is not None else segment.end if segment else head.header.start
    spans = [span for span in history if span.epoch <= epoch]
    if head.header.epoch <= epoch:
        spans.append(Span(head.header.epoch, slot, head.header.timeline, head.header.start, end))
    spans[-1] = replace(spans[-1], last_slot=slot, end=end)
    recent, damaged = tuple(path.recent), tuple(path.damaged)
    return LogState(
        tuple(spans), spans[-1].timeline, end, segment, recent, (), damaged, membership_of(head), earlier_parts(head)
    )
