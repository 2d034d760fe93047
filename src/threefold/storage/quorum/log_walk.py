"""Reads the log from the newest segment to its end, slot by slot. All readers and take-overs use this procedure. Pure.

- Small entries are read from bundles where these exist (bundles.py, bundled_slots.py). Bundled entries are settled.
- Settled entries that an earlier walk has read come from `Scope.settled` (entry_cache.py).
- The slots of finished epochs are listed in the history and must exist. If such a slot is missing on all stores, it was
  moved into a newer segment and trimmed in the meantime, and the walk starts again after that segment.
- In the newest epoch, the walk continues until a slot is vacant. A *judge* decides whether that is the end of the log:
  a take-over seals the slot first (takeover.py), a plain read accepts the answers of two stores (read_procedure.py).
- Before an end is accepted, the segments are checked again: the slot may have been settled, put into a segment and
  trimmed before it was read.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import TypeVar

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.bundled_slots import FEW_SINGLE_COPIES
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
from threefold.storage.quorum.objects import Header, LogObject
from threefold.storage.quorum.requests import Answers, Create, FanOut, Pause, Procedure
from threefold.storage.quorum.segments import RETRY_PAUSE_S, SegmentAt, newest_segment
from threefold.storage.quorum.slot_view import Scope, SlotView
from threefold.storage.quorum.walked_entries import (
    TrimmedError,
    WalkedEntries,
    bundle_end,
    cache_settled,
    first_stride,
    next_stride,
    take_bundled,
    take_cached,
    take_finished_epochs,
    take_up_to_head,
)
from threefold.storage.stores.store import CreateResult

# Up to this many slots are not worth another round trip to catch up with a leader that appends.
_FEW_SLOTS = 8
_MAX_SEGMENT_CHECKS = 5  # how often to look for a newer segment that explains a missing slot
DAMAGED_LOG_HINT = "bring the third store back, or recover to an earlier point (--to)"

# A judge decides a slot of the newest epoch that is not known to be on two stores. Afterwards the view has an entry, on
# two stores if possible, or no entry.
Judge = Callable[[Scope, SlotView], Procedure[None]]
# A barrier gets an epoch and a slot. It seals a later slot, ahead of a leader that may still append, and returns it.
Barrier = Callable[[Scope, int, int], Procedure[int]]
_Head = TypeVar("_Head")


@dataclass(frozen=True, slots=True)
class LogState:
    """The log as a reader or a take-over has found it: its epochs, its end, and the entries after its newest segment.

    - ``spans`` are the epochs that make up the log, oldest first, each up to its last slot that is on two stores.
    - ``timeline`` and ``membership`` are those of the newest epoch that has started.
    - ``placed`` is the end of the WAL that is on two stores. `end` is the end of the log, including the tail.
    - ``segment`` is the newest segment.
    - ``recent`` are the entries after ``segment``, oldest first, including slot 0s.
    - ``tail`` are the last of these entries, from the first one that is not known to be on two stores.
    - ``damaged`` are the damaged copies that were found, as (store, key).
    - ``earlier`` are the parts of the log before this one.
    - ``heirs`` are the heirs in the newest slot 0 (heirs.py).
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
        """Return the LSN of the first byte of this part of the log."""
        return self.spans[0].start if self.spans else self.placed

    @property
    def end(self) -> Lsn:
        """Return the LSN at the end of the log, including the tail, which is not known to be on two stores."""
        return self.tail[-1].header.end if self.tail else self.placed

    @property
    def epoch(self) -> int:
        """Return the newest epoch that has started in this part of the log."""
        return self.recent[-1].header.epoch if self.recent else self.spans[-1].epoch

    def last_recent_slot(self, epoch: int) -> int:
        """Return the highest slot of ``epoch`` among the recent entries, or 0 if none of them belongs to it."""
        return max((entry.header.slot for entry in self.recent if entry.header.epoch == epoch), default=0)

    def tail_bytes(self) -> bytes:
        """Return the WAL at the end of the log that is not known to be on two stores: the bytes [placed, end)."""
        return b"".join(wal_of(entry) for entry in self.tail)


class SupersededError(Exception):
    """The log continues in a higher epoch than the one assumed to be the newest."""


def check_membership(scope: Scope, head: SlotView) -> None:
    """Raise MembershipChangedError if ``head``, the newest slot 0, has another membership than ``scope`` assumes.

    Nothing is checked if the slot has no entry, or if a single store is read on purpose.
    """
    if head.entry is not None and scope.decisive > 1:
        found = membership_of(head.entry)
        if found != scope.membership:
            raise MembershipChangedError(found)


def find_head(scope: Scope, search: Callable[[Scope], Procedure[_Head]]) -> Procedure[_Head]:
    """Find the newest slot 0 of the log by running ``search``, and return the result of ``search``.

    ``search`` also checks the membership of that slot 0, and MembershipChangedError is raised if it has changed.

    The slot 0 that ended a joint membership may be on one remaining store only. If the two other stores answer first,
    the search finds the joint membership, in which every search finds that slot 0 again. So the search is repeated on
    the two remaining stores. This is safe, because they are a quorum of ``scope``.
    """
    try:
        return (yield from search(scope))
    except MembershipChangedError as moved:
        remaining = moved.membership.stores
        is_outdated_joint = scope.membership.ends(moved.membership)
        if not (is_outdated_joint and set(remaining) <= set(scope.stores)):
            raise
    return (yield from search(replace(scope, stores=remaining)))


class IncompleteStore(Damaged):
    """The only store that is read lacks a part of the log. Other stores may have it."""


def walk(  # noqa: C901 - a protocol step, easier to verify in one function
    scope: Scope, head: SlotView, judge: Judge, barrier: Barrier | None = None, *, up_to_damage: bool = False
) -> Procedure[LogState]:
    """Read the log from its newest segment to its end, given slot 0 of its newest epoch (``head``).

    ``judge`` decides each slot of that epoch that is not known to be on two stores, and ``barrier`` stops a leader that
    keeps appending. The walk retries while too few stores answer. With ``up_to_damage``, it returns the log before the
    first slot that no store has undamaged, instead of raising Damaged.

    Raises SupersededError if a segment refers to a newer epoch, Refused if the log contradicts itself, Damaged if no
    store has an undamaged copy of a required object.
    """
    start = head.entry
    if start is None:
        raise ValueError("the head of a walk is a slot 0 that was found")
    history, _ = decode_start(start.payload)
    timeline = start.header.timeline
    hints = scope.settled.segment_hints if scope.settled is not None else {}
    search_from = hints.get(timeline, start.header.start)
    segment = yield from _newest(scope, history, timeline, None, search_from)
    unexplained = 0  # the walks in a row that failed although no newer segment had appeared
    while True:
        if segment is not None and segment.next_epoch > start.header.epoch:
            raise SupersededError
        path = WalkedEntries(keeps=scope.keeps)
        try:
            yield from take_up_to_head(scope, history, head, segment, path)
            yield from _walk_newest_epoch(scope, start, segment, path, judge, barrier)
        except TrimmedError as trimmed:
            is_whole = False
            damage = trimmed.damage
            missing = trimmed.missing
        else:
            is_whole = True
            damage = missing = ""

        # Check the segments again: the slot at the supposed end may have been put into a segment and trimmed.
        end = path.recent[-1].header.end if path.recent else start.header.start
        again = yield from _newest(scope, history, timeline, segment, end)
        if is_whole and _has_reached(path, again):
            cache_settled(scope, segment, path)
            return _log_state(history, head, segment, path, scope.decisive)

        if missing and again == segment and unexplained:
            again = yield from _after_gap(scope, history, timeline, segment)
        if again != segment:
            # A trim explains the failure, so the walk starts again after the new segment.
            segment = again
            unexplained = 0
            continue

        unexplained += 1
        error = _lasting_error(scope, damage, missing, unexplained)
        if error and up_to_damage:
            return _cut(history, start, segment, path, error.message)
        if error:
            raise error
        yield Pause(RETRY_PAUSE_S)


def _has_reached(path: WalkedEntries, segment: SegmentAt | None) -> bool:
    """Decide whether a walk has come as far as the slot after ``segment``, so that no trim can have cut it short."""
    if segment is None:
        return True
    reached = path.reached()
    return reached is not None and segment.position <= reached


def _lasting_error(scope: Scope, damage: str, missing: str, unexplained: int) -> Damaged | None:
    """Return the error for a failed walk that no newer segment explains, or None if the walk has to try again.

    ``damage`` and ``missing`` are those of its `TrimmedError`, and ``unexplained`` counts such walks in a row.
    """
    if missing and scope.thorough and unexplained >= _MAX_SEGMENT_CHECKS:
        return _missing_error(scope, missing)
    if damage:
        return Damaged(damage, hint=DAMAGED_LOG_HINT)
    return None


def walk_earlier(scope: Scope, part: EarlierPart) -> Procedure[LogState]:
    """Read an earlier part of the log: the epochs that slot 0 of the next part lists. Retries and raises as `walk`.

    The whole part was on two stores when it ended. So no judge is needed, and every reader finds the same end.
    """
    timeline = part.spans[-1].timeline
    unexplained = 0  # the walks in a row that failed although no newer segment had appeared
    segment = yield from _newest(scope, part.spans, timeline, None, part.end)
    while True:
        path = WalkedEntries(keeps=scope.keeps)
        try:
            yield from take_finished_epochs(scope, part.spans, segment, path)
        except TrimmedError as trimmed:
            # An old leader may still be moving settled entries into segments.
            again = yield from _newest(scope, part.spans, timeline, segment, part.end)
            if again == segment and unexplained:
                again = yield from _after_gap(scope, part.spans, timeline, segment)
            if again != segment:
                segment = again
                unexplained = 0
                continue
            unexplained += 1
            if trimmed.damage:
                raise Damaged(trimmed.damage, hint=DAMAGED_LOG_HINT) from None
            if scope.thorough and unexplained >= _MAX_SEGMENT_CHECKS:
                raise _missing_error(scope, trimmed.missing) from None
            yield Pause(RETRY_PAUSE_S)
        else:
            return LogState(
                spans=part.spans,
                timeline=timeline,
                placed=part.end,
                segment=segment,
                recent=tuple(path.recent),
                tail=(),
                damaged=tuple(path.damaged),
            )


def _after_gap(scope: Scope, history: History, timeline: int, segment: SegmentAt | None) -> Procedure[SegmentAt | None]:
    """Return the newest segment after some that all stores have lost, or else ``segment``.

    The search by key ends at such a gap, although a later snapshot needs only the log after it. The gap of a single
    store is not passed, because the other stores may have the whole log.
    """
    if segment is None or scope.decisive < QUORUM:
        return segment
    listed = yield from _newest(scope, history, timeline, None, None)
    if listed is not None and listed.position > segment.position:
        return listed
    return segment


def _missing_error(scope: Scope, key: str) -> Damaged:
    """Return the error for a slot that the log requires and that is absent on all stores that were read."""
    if scope.decisive >= QUORUM:
        return Damaged(f"{key} is required, and missing on all stores that answer", hint=DAMAGED_LOG_HINT)
    store = scope.stores[0]
    return IncompleteStore(
        f"{store} does not have the whole log: it lacks {key}, which the other stores may have",
        hint=f"use another store, or first fill this one: threefold store repair {store}",
    )


def _newest(
    scope: Scope, history: History, newest_timeline: int, known: SegmentAt | None, at: Lsn | None
) -> Procedure[SegmentAt | None]:
    """Find the newest segment of the newest timeline that has segments, or return None if the log has no segment.

    The search starts from ``known``, a segment that was found before, or else from ``at``, an LSN of the newest
    timeline. Without both, it starts from a listing.
    """
    newest_first = [newest_timeline, *(span.timeline for span in reversed(history))]
    for timeline in dict.fromkeys(newest_first):
        same = known if known is not None and known.timeline == timeline else None
        near = at if timeline == newest_timeline else None
        newest = yield from newest_segment(scope, timeline, same, near)
        if newest is not None:
            return newest
    return None


def _walk_newest_epoch(
    scope: Scope, head: LogObject, segment: SegmentAt | None, path: WalkedEntries, judge: Judge, barrier: Barrier | None
) -> Procedure[None]:
    """Add the entries of the newest epoch to ``path``, slot by slot, until the judge decides that a slot has none.

    ``head`` is the epoch's slot 0, and the slots that ``segment`` covers are skipped. Raises TrimmedError for a slot
    that has only damaged copies, and for an absent slot that the segment proves to be settled.
    """
    epoch = head.header.epoch
    after_segment = _slot_after(segment, epoch)
    slot = take_cached(scope, epoch, max(1, after_segment), None, path)
    stride = first_stride(scope)
    sealed = 0  # the slot that the barrier has sealed last
    while True:
        slot = yield from take_bundled(scope, epoch, slot, None, path)
        first = slot
        stop = bundle_end(scope, slot)
        while slot < stop:
            slots = _slots_to_read(slot, min(slot + stride, stop), sealed)
            views: list[SlotView] = yield from path.slots.read(scope, epoch, slots)
            if barrier is not None:  # only a take-over writes
                yield from _adopt_together(scope, views)
            for view in views:
                was_vacant = view.entry is None and view.vacant() >= scope.decisive  # before the judge updates it
                entry = yield from _decide_slot(scope, view, judge, after_segment)
                if entry is None:
                    return
                path.take(view, entry, placed=view.is_placed(scope))
                slot += 1
                if was_vacant and slots.stop - slot > _FEW_SLOTS:
                    if barrier is not None and slot > sealed:
                        sealed = yield from barrier(scope, epoch, slot)
                    break  # the leader has appended since the read, so the other views are outdated too
            stride = next_stride(scope, stride, views)
        if barrier is not None and slot > sealed and slot - first > _FEW_SLOTS:
            # These slots were full and had no bundle yet: the leader may append faster than this walk reads.
            sealed = yield from barrier(scope, epoch, slot)


def _slot_after(segment: SegmentAt | None, epoch: int) -> int:
    """Return the slot of ``epoch`` at which a reader continues after ``segment``, or 0 if that is in another epoch."""
    if segment is not None and segment.next_epoch == epoch:
        return segment.next_slot
    return 0


def _slots_to_read(first: int, stop: int, sealed: int) -> range:
    """Return the slots [first, stop), but none after a slot ahead that is ``sealed``: the log probably ends there."""
    if sealed >= first:
        stop = min(stop, sealed + 1)
    return range(first, stop)


def _decide_slot(scope: Scope, view: SlotView, judge: Judge, after_segment: int) -> Procedure[LogObject | None]:
    """Return the entry in a slot of the newest epoch, or None if the log ends before that slot.

    ``after_segment`` is the slot after the newest segment. Raises TrimmedError, as `_walk_newest_epoch` says.
    """
    if view.is_after_own_end(scope):
        return None  # this process wrote the epoch, and has settled nothing from here on
    if not view.is_placed(scope):
        yield from judge(scope, view)  # reads or seals until the slot is decided, and updates `view`
    if view.entry is not None:
        return view.entry
    if view.may_be_sent_again(scope):
        return None  # the entry is damaged; the candidate then checks that the primary still has this WAL
    if view.is_unrecoverable(scope):
        raise TrimmedError(view.damage)
    if view.slot <= after_segment:
        # A segment is written only when the slot after it has settled, so that slot had an entry.
        raise TrimmedError(missing=view.key)
    return None  # two stores have no entry here, so none was confirmed: the log ends


def _adopt_together(scope: Scope, views: list[SlotView]) -> Procedure[None]:
    """Copy in one round trip the entries that the take-over's judge would copy one after the other.

    A store that rested lacks the entries of several seconds (third_copy.py). The judge decides each slot where this
    fails.
    """
    adopted = takewhile(lambda view: view.entry is not None, views)
    lacking = [(view, view.entry.body) for view in adopted if view.entry and view.lacks_a_copy(scope)]
    if len(lacking) <= FEW_SINGLE_COPIES:
        return
    creates = tuple(Create(min(view.absent), view.key, body) for view, body in lacking)
    answers: Answers = yield FanOut(creates)
    for place, (view, body) in enumerate(lacking):
        if answers.get(place) is CreateResult.CREATED:
            view.learn(scope.codec, creates[place].store, body)


def _log_state(
    history: History, head: SlotView, segment: SegmentAt | None, path: WalkedEntries, decisive: int
) -> LogState:
    """Build the `LogState` of a complete walk, from the entries in ``path``.

    The span of the newest epoch ends before its first entry that is not known to be on two stores. That entry and all
    later ones are the tail.
    """
    if head.entry is None:
        raise ValueError("the head of a walk is a slot 0 that was found")
    header = head.entry.header
    membership = membership_of(head.entry)
    earlier = earlier_parts(head.entry)
    recent = tuple(path.recent)
    tail = tuple(path.tail)
    damaged = tuple(path.damaged)
    heirs = heirs_of(head.entry)
    # A segment that refers to a later slot of this epoch proves that the epoch has started. A segment that ends within
    # slot 0 does not count here, because slot 0 still has the bytes after it.
    has_started = len(head.copies) >= decisive or _slot_after(segment, header.epoch) > 0
    if has_started:
        span = _placed_span(header, segment, path)
        spans = (*history, span)
        placed = span.end
    else:
        # All entries of the epoch, including slot 0, belong to the tail.
        spans = history
        placed = header.start
    return LogState(
        spans=spans,
        timeline=header.timeline,
        placed=placed,
        segment=segment,
        recent=recent,
        tail=tail,
        damaged=damaged,
        membership=membership,
        earlier=earlier,
        heirs=heirs,
    )


def _placed_span(start: Header, segment: SegmentAt | None, path: WalkedEntries) -> Span:
    """Return the span of the epoch whose slot 0 has the header ``start``, up to its last slot that is on two stores."""
    span = Span(start.epoch, 0, start.timeline, start.start, start.end)
    unplaced = {entry.digest for entry in path.tail}
    for entry in reversed(path.recent):
        if entry.header.epoch == start.epoch and entry.digest not in unplaced:
            return replace(span, last_slot=entry.header.slot, end=entry.header.end)
    if segment is not None and _slot_after(segment, start.epoch) > 0:
        return replace(span, last_slot=segment.next_slot - 1, end=segment.end)
    return span


def _cut(history: History, head: LogObject, segment: SegmentAt | None, path: WalkedEntries, hole: str) -> LogState:
    """Build the `LogState` of a log that is cut off before a damaged or missing slot, from the entries in ``path``.

    Raises Damaged, with the message ``hole``, if neither an entry nor a segment precedes that slot.
    """
    if path.recent:
        epoch, slot = path.recent[-1].position
        end = path.recent[-1].header.end
    elif segment is not None:
        epoch, slot = segment.position
        end = segment.end
    else:
        raise Damaged(hole, hint=DAMAGED_LOG_HINT)
    spans = [span for span in history if span.epoch <= epoch]
    if head.header.epoch <= epoch:
        spans.append(Span(head.header.epoch, slot, head.header.timeline, head.header.start, end))
    spans[-1] = replace(spans[-1], last_slot=slot, end=end)
    recent = tuple(path.recent)
    damaged = tuple(path.damaged)
    return LogState(
        spans=tuple(spans),
        timeline=spans[-1].timeline,
        placed=end,
        segment=segment,
        recent=recent,
        tail=(),
        damaged=damaged,
        membership=membership_of(head),
        earlier=earlier_parts(head),
    )
