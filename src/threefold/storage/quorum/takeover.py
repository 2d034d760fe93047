"""Takes over: ends (fences) all lower epochs, and returns the final log. Pure.

The old leader may still be running, appending, writing segments and trimming. Why this is safe:

- Each slot is either *adopted* (an entry found on any store becomes part of the log, acknowledged or not) or *sealed*
  on two stores. An entry in a sealed slot can never be on two stores. Acknowledgements are contiguous, so the old
  leader acknowledges nothing from that slot on. One sealed slot is enough, even with several slots in flight.
- A slot with two seals and no entry was either never settled, or it was settled, put into a segment and trimmed before
  the take-over. So log_walk.py checks the segments again before it accepts the end of the log.
- If slot 0 of an epoch is on any store, its history is binding. Lower epochs are not evaluated again, because a second
  evaluation could have a different result.
- An epoch whose slot 0 is sealed on two stores has not started, and never will.
- The take-over assumes a membership. If the newest slot 0 has another one, it stops without a result (membership.py).

A take-over can be interrupted at any point and repeated by any process: it only adds seals and copies of existing
entries.

Entries that two stores already have are read in groups. An old leader that keeps appending is stopped by a seal two
windows ahead; for a faster one, the distance doubles until the slot is empty.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from threefold.kernel.errors import Damaged, Fenced, Refused
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.claim import highest_claim
from threefold.storage.quorum.constants import QUORUM, WINDOW
from threefold.storage.quorum.history import window_of
from threefold.storage.quorum.list_procedure import listed
from threefold.storage.quorum.log_walk import LogState, SupersededError, check_membership, find_head, walk
from threefold.storage.quorum.objects import HEADER_BYTES, SEAL_BYTES, Header, ObjectKind
from threefold.storage.quorum.requests import Answer, Answers, FanOut, List, Pause, Procedure, Read
from threefold.storage.quorum.segments import RETRY_PAUSE_S
from threefold.storage.quorum.slot_view import GRACE_S, Scope, SlotView, put, read_slots
from threefold.storage.stores.store import Gone, Page, Unreadable

# How often an adopted entry is written to the stores that lack it. After that, its WAL is put into the new slot 0.
_MAX_COPY_ATTEMPTS = 3
# How often a slot must be read as damaged before it counts as damaged: damage in transit does not repeat.
_MIN_DAMAGED_READS = 3
# How often, and for how long each time, a single store is asked for the objects that it lists beyond the log's end.
_MAX_SUSPECT_READS = 3
_SUSPECTS_WAIT_S = 1.0


def take_over(scope: Scope, epoch: int) -> Procedure[LogState | None]:
    """Fence all epochs below ``epoch``, which the caller has claimed, and return the final state of the log.

    Returns None if the log has never started. Retries while fewer than two stores answer. Raises Fenced if a higher
    epoch is in use, MembershipChangedError if the membership has changed, Refused if the log contradicts itself.
    """
    head = yield from find_head(scope, partial(_seal_down_to_head, epoch))
    if head is None or head.entry is None:
        return None
    window = window_of(head.entry)
    judge = partial(seal_or_adopt, window=window)
    barrier = partial(_seal_ahead, window=window)
    try:
        found = yield from walk(scope, head, judge, barrier)
        yield from _check_log_end(scope, head.epoch, found, window)
    except SupersededError:
        raise Fenced(f"a higher epoch than {epoch} is in use") from None
    except Refused:
        # The leader of a higher epoch may have moved these entries into segments of a new timeline.
        highest = yield from highest_claim(scope, copies=1)
        if highest > epoch:
            raise Fenced(f"a higher epoch than {epoch} was claimed during the take-over") from None
        raise
    return found


def _seal_down_to_head(epoch: int, scope: Scope) -> Procedure[SlotView | None]:
    """Find the newest slot 0 below ``epoch``, and seal slot 0 of each epoch in between, so that it can never start.

    Returns None if no lower epoch has started.
    """
    for lower in range(epoch - 1, 0, -1):
        (head,) = yield from read_slots(scope, lower, [0])
        check_membership(scope, head)
        yield from seal_or_adopt(scope, head)
        if head.entry is not None:
            return head
    return None


def seal_or_adopt(scope: Scope, view: SlotView, window: int = WINDOW) -> Procedure[None]:
    """Decide one slot of an old epoch permanently: adopt the entry that any store has there, or seal it on two stores.

    The result is left in ``view``. An adopted entry is copied to two stores, if possible. ``window`` is the old
    epoch's.

    The procedure also returns if damaged copies make both impossible and the primary will send its WAL again. Slot 0 is
    an exception, and is retried: it is unknown whether the epoch started, so this would mean giving up everything that
    the epoch has confirmed.
    """
    seal = _seal_for(scope, view)
    contested = False
    damaged_reads = 0
    while view.entry is None and len(view.seals) < QUORUM:
        if contested:
            yield Pause(RETRY_PAUSE_S)
        # A seal and an entry compete for the same key. Where the entry was first, `put` reads it into the view.
        unsealed = [store for store in scope.stores if store not in view.seals]
        yield from put(scope, view, seal, unsealed, wait_for_all=contested)
        contested = True
        if view.slot > 0 and view.may_be_sent_again(scope):
            damaged_reads += 1
        if damaged_reads >= _MIN_DAMAGED_READS:
            return
    entry_came_first = contested and view.entry is not None
    if entry_came_first and view.slot > 0:
        # The old leader is still appending. A seal at a higher slot stops it; a fast one needs `_seal_ahead`.
        ahead = SlotView(view.epoch, view.slot + 2 * window)
        yield from put(scope, ahead, _seal_for(scope, ahead), scope.stores)
    if view.slot == 0:
        check_membership(scope, view)  # checked before copying: a membership change must stay on the remaining stores
    if view.entry is not None:
        yield from _copy_to_quorum(scope, view, view.entry.body)


def _seal_for(scope: Scope, view: SlotView) -> bytes:
    """Return the stored bytes of this writer's seal for a slot."""
    return scope.codec.encode(Header(ObjectKind.SEAL, view.epoch, view.slot, scope.writer)).body


def _seal_ahead(scope: Scope, epoch: int, slot: int, window: int) -> Procedure[int]:
    """Stop an old leader that keeps appending, by sealing a slot well after ``slot``, and return that slot's number.

    This is the take-over's `Barrier`. The distance doubles until the slot has no entry, so it overtakes a leader of any
    speed. The walk still decides every slot.
    """
    distance = min(4 * window, scope.bundle_slots)
    while True:
        (ahead,) = yield from read_slots(scope, epoch, [slot + distance])
        if ahead.entry is None and ahead.vacant() >= QUORUM:
            yield from put(scope, ahead, _seal_for(scope, ahead), scope.stores)
        if ahead.entry is None:  # `put` finds an entry if the old leader was faster
            return ahead.slot
        distance *= 2


def _copy_to_quorum(scope: Scope, view: SlotView, body: bytes) -> Procedure[None]:
    """Try to bring an adopted entry to two stores, by creating ``body`` on those that have neither it nor a seal.

    The procedure gives up after `_MAX_COPY_ATTEMPTS`. The entry then belongs to the log's tail, whose WAL the new slot
    0 repeats.
    """
    for attempt in range(_MAX_COPY_ATTEMPTS):
        lacking = [store for store in scope.stores if store not in view.copies and store not in view.seals]
        if len(view.copies) >= QUORUM or not lacking:
            return
        if attempt:
            yield Pause(RETRY_PAUSE_S)
        needed = QUORUM - len(view.copies)  # so that a hanging store does not delay every slot
        yield from put(scope, view, body, lacking, wait_for_all=attempt > 0, needed=needed)


def _check_log_end(scope: Scope, epoch: int, found: LogState, window: int) -> Procedure[None]:
    """Raise Refused if a store has an entry so far beyond the end of the log that this end cannot be right.

    A writer has at most ``window`` unsettled slots. So if the log ends with slot 100 and the window is 8, an entry in
    slot 109 means that slot 101 was settled, and ending the log there would lose confirmed changes.

    Only an authentic header of such an entry counts, because anything can be listed under its key. What a single store
    does not deliver is given up after a few attempts: the take-over would also go on if that store were away.
    """
    last = found.last_recent_slot(epoch)
    suspects = yield from _listed_entries_after(scope, epoch, last + window)
    attempts = 0
    while suspects:
        answers: Answers = yield FanOut(tuple(suspects), partial(_lacks_one_store_at_most, suspects), _SUSPECTS_WAIT_S)
        for place, request in enumerate(suspects):
            if _is_entry_after(scope, answers.get(place), epoch, last + window):
                raise Refused(
                    f"{request.store} holds {request.key}, beyond the end of its epoch at slot {last}",
                    hint="nothing was truncated; do not change any of the three stores, and report this as a bug",
                )
        attempts += 1
        if attempts >= _MAX_SUSPECT_READS and _lacks_one_store_at_most(suspects, answers):
            return
        suspects = _unanswered(suspects, answers)
        if suspects:
            yield Pause(RETRY_PAUSE_S)


def _unanswered(reads: Sequence[Read], answers: Answers) -> list[Read]:
    """Return the reads that are worth another attempt. A copy that its store calls unreadable is not."""
    return [read for place, read in enumerate(reads) if not isinstance(answers.get(place), bytes | Gone | Unreadable)]


def _lacks_one_store_at_most(reads: Sequence[Read], answers: Answers) -> bool:
    """Decide whether all reads that still lack an answer concern the same store."""
    return len({read.store for read in _unanswered(reads, answers)}) <= 1


def _is_entry_after(scope: Scope, answer: Answer, epoch: int, slot: int) -> bool:
    """Decide whether an answer is the authentic header of an entry of ``epoch`` in a slot after ``slot``."""
    if not isinstance(answer, bytes):
        return False
    try:
        header = scope.codec.open_header(answer)
    except Damaged:
        return False
    return header.kind is ObjectKind.ENTRY and header.epoch == epoch and header.slot > slot


def _listed_entries_after(scope: Scope, epoch: int, slot: int) -> Procedure[list[Read]]:
    """List the slots of an epoch after ``slot``, and return a read for each object that is too large for a seal."""
    after = object_keys.slot_key(epoch, slot)
    requests = tuple(List(store, object_keys.log_prefix(epoch), after) for store in scope.stores)
    answers: Answers = yield FanOut(requests, partial(listed, scope.decisive), GRACE_S)
    reads = []
    for place, store in enumerate(scope.stores):
        page = answers.get(place)
        if isinstance(page, Page):
            reads += [Read(store, each.key, HEADER_BYTES) for each in page.objects if each.size > SEAL_BYTES]
    return reads
