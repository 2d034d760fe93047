"""Reads the log without taking over: for recovery, drills and verification, possibly while a leader is writing. Pure.

The result contains everything that was acknowledged before the read started: it is on two stores, and at least two are
read. The result may also contain an unsettled tail. A caller that needs a definite end has to take over. This module
writes nothing to the stores.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from threefold.kernel.errors import Damaged
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.claim import highest_claim
from threefold.storage.quorum.constants import MAX_DAMAGED_READS
from threefold.storage.quorum.history import earlier_parts, window_of
from threefold.storage.quorum.list_procedure import listed
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.quorum.log_walk import (
    DAMAGED_LOG_HINT,
    LogState,
    SupersededError,
    check_membership,
    find_head,
    walk,
    walk_earlier,
)
from threefold.storage.quorum.membership import Membership, MembershipChangedError
from threefold.storage.quorum.objects import SEAL_BYTES, LogObject
from threefold.storage.quorum.requests import Answers, FanOut, List, Pause, Procedure, Read
from threefold.storage.quorum.segments import RETRY_PAUSE_S
from threefold.storage.quorum.slot_view import (
    Scope,
    SlotView,
    confirm_vacant,
    decode_answer,
    read_positions,
    read_slots,
)
from threefold.storage.stores.store import Page, Unknown

_SLOT_ZEROS_AT_ONCE = 8
_PROOF_S = 5.0  # a store that lists an entry beyond the end, and does not deliver it, must not stop a recovery


def read_log(scope: Scope, *, up_to_damage: bool = False, checks_end: bool = False) -> Procedure[LogState | None]:
    """Read the current state of the log without writing anything, or return None if the log has never started.

    The procedure retries while too few stores answer. If a required object is damaged or missing on all stores, it
    raises Damaged, or with ``up_to_damage`` returns the log before that object. ``checks_end`` spends a listing
    on noticing an end that only seems to be one, because all stores have lost the segments after it.

    The newest epoch is determined before and after reading, and the log is read again if it has changed. A new epoch
    may have moved entries into segments of a new timeline, and deleted them while this procedure was reading.

    Raises MembershipChangedError if the membership has changed. This is also checked before and after, because entries
    may have been trimmed after they were put into segments that only the new members have.
    """
    highest, head = yield from find_head(scope, _newest_start)
    doubted_end = None
    while True:
        superseded = False
        found = None
        if head is not None:
            try:
                found = yield from walk(scope, head, decide_by_reading, up_to_damage=up_to_damage)
            except SupersededError:
                superseded = True
                yield Pause(RETRY_PAUSE_S)
        before = _epochs(highest, head)
        highest, head = yield from find_head(scope, _newest_start)
        if superseded or _epochs(highest, head) != before:
            continue
        if not checks_end or found is None or head is None or head.entry is None:
            return found
        has_gap = yield from _has_gap(scope, head.entry, found)
        if not has_gap:
            return found
        if found.end == doubted_end:
            raise Damaged(f"the stores have lost a part of the log after {found.end}", hint=DAMAGED_LOG_HINT)
        doubted_end = found.end  # a leader may have appended and trimmed since the walk


def _epochs(highest: int, head: SlotView | None) -> tuple[int, int]:
    """Return the highest claimed epoch and the newest started one (0 if none), which a read must find unchanged."""
    started = head.epoch if head else 0
    return highest, started


def _has_gap(scope: Scope, head: LogObject, found: LogState) -> Procedure[bool]:
    """Decide whether the slot after the end was settled, although no store has its entry now.

    A writer has at most one window of unsettled slots, so an authentic entry beyond that window proves it.
    """
    epoch = head.header.epoch
    last = found.last_recent_slot(epoch)
    window_end = last + window_of(head)
    after = object_keys.slot_key(epoch, window_end)
    listings = tuple(List(store, object_keys.log_prefix(epoch), after) for store in scope.stores)
    pages: Answers = yield FanOut(listings, partial(listed, scope.decisive))
    reads = []
    for place, page in pages.items():
        if isinstance(page, Page):
            keys = [each.key for each in page.objects if each.size > SEAL_BYTES]
            reads += [Read(scope.stores[place], key) for key in keys[:1]]
    if not reads:
        return False
    (following,) = yield from read_slots(scope, epoch, [last + 1])
    if following.entry is not None:  # the leader has appended since the walk
        return False
    return (yield from _has_entry_after(scope, tuple(reads), epoch, window_end))


def _has_entry_after(scope: Scope, reads: tuple[Read, ...], epoch: int, slot: int) -> Procedure[bool]:
    """Decide whether one of these reads gives an authentic entry after ``slot``. Only one of them may go unanswered."""

    def enough(answers: Answers) -> bool:
        return sum(not isinstance(each, Unknown) for each in answers.values()) >= len(reads) - 1

    while True:
        answers: Answers = yield FanOut(reads, enough, _PROOF_S)
        entries = filter(None, (decode_answer(scope.codec, each) for each in answers.values()))
        if any(each.header.epoch == epoch and each.header.slot > slot for each in entries):
            return True
        if enough(answers):
            return False
        yield Pause(RETRY_PAUSE_S)


def read_part(scope: Scope, number: int) -> Procedure[LogState | None]:
    """Read a part of the log, by its number; None if the log has no such part. Raises as `read_log`.

    If the slot 0 that starts a part is on a single store, one read can find it and the next one miss it. The previous
    part is then the newest one, and is read as such.
    """
    while True:
        _, head = yield from find_head(scope, _newest_start)
        if head is None or head.entry is None:
            return None
        earlier = earlier_parts(head.entry)
        for place, part in enumerate(earlier):
            if part.number == number:
                found = yield from walk_earlier(scope, part)
                return replace(found, membership=scope.membership, earlier=earlier[:place])
        if part_of(head.entry.header.timeline) != number:
            return None
        newest = yield from read_log(scope)
        if newest is not None and part_of(newest.timeline) == number:
            return newest
        yield Pause(RETRY_PAUSE_S)


def membership_now(scope: Scope) -> Procedure[Membership]:
    """Return the membership in the newest slot 0 on these stores, or that of ``scope`` if no epoch has started."""
    try:
        yield from find_head(scope, _newest_start)
    except MembershipChangedError as moved:
        return moved.membership
    return scope.membership


def decide_by_reading(scope: Scope, view: SlotView) -> Procedure[None]:
    """Decide one slot by reading only: it has an entry if any store has one, and is vacant if enough stores say so.

    The result is left in ``view``. If every copy is damaged, the slot stays undecided (`SlotView.is_unrecoverable`).
    """
    damaged_reads = 0
    while view.entry is None and view.vacant() < scope.decisive and damaged_reads < MAX_DAMAGED_READS:
        yield Pause(RETRY_PAUSE_S)
        (again,) = yield from read_slots(scope, view.epoch, [view.slot])
        view.update_from(again)
        if view.is_unrecoverable(scope):
            damaged_reads += 1
    if view.entry is None:
        # If two stores have lost the entry, the third one may still have it.
        confirmed = yield from confirm_vacant(scope, view)
        view.update_from(confirmed)


def _newest_start(scope: Scope) -> Procedure[tuple[int, SlotView | None]]:
    """Return the highest claimed epoch, and slot 0 of the highest epoch that has started, or None if none has.

    Raises MembershipChangedError if that slot 0 has another membership, and Damaged if it has only damaged copies.
    """
    highest = yield from highest_claim(scope, copies=1)
    # The highest claimed epochs may have no slot 0. They are usually few, so slot 0s are read in small groups.
    for top in range(highest, 0, -_SLOT_ZEROS_AT_ONCE):
        epochs = range(top, max(top - _SLOT_ZEROS_AT_ONCE, 0), -1)
        views: list[SlotView] = yield from read_positions(scope, [(epoch, 0) for epoch in epochs])
        for view in views:
            yield from decide_by_reading(scope, view)
            if view.entry is not None:
                check_membership(scope, view)
                return highest, view
            if view.is_unrecoverable(scope):
                raise Damaged(view.damage, hint=DAMAGED_LOG_HINT)
    return highest, None
