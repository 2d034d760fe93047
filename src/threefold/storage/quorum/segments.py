"""Finds the newest segment. After it, a reader continues with the slots. Pure.

The segments of a timeline are written in order, and the next one starts only when the current one is on two stores. So
the newest one is found by key: start from an existing segment, and go forward until enough stores say that the next one
is absent. A listing only gives the segment to start from (invariant 2). Any existing one will do, so the search can
start again after a segment that all stores have lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM, STORES
from threefold.storage.quorum.list_procedure import list_on_stores
from threefold.storage.quorum.objects import HEADER_BYTES, Header, ObjectKind
from threefold.storage.quorum.requests import Answer, Answers, FanOut, Pause, Procedure, Read
from threefold.storage.quorum.slot_view import GRACE_S, Scope, decode_answer
from threefold.storage.stores.store import ABSENT, ListedObject, Unreadable

RETRY_PAUSE_S = 0.2
_LOST_PAUSE_S = 5.0  # each attempt to pass a lost segment lists all others
_SINGLE_STEPS = 8  # the search for the newest segment finds this many one by one before its steps grow


@dataclass(frozen=True, slots=True)
class SegmentAt:
    """A segment, and where reading continues: slot ``next_slot`` of ``next_epoch`` has the byte at ``end``."""

    timeline: int
    number: int
    start: Lsn
    end: Lsn
    next_epoch: int
    next_slot: int

    @property
    def position(self) -> tuple[int, int]:
        """Return the epoch and the slot at which a reader continues after this segment."""
        return self.next_epoch, self.next_slot


def segment_of(scope: Scope, lsn: int) -> int:
    """Return the number of the segment that holds the byte at ``lsn``."""
    return lsn // scope.segment_bytes


def newest_segment(
    scope: Scope, timeline: int, known: SegmentAt | None, at: Lsn | None = None
) -> Procedure[SegmentAt | None]:
    """Find the newest segment of a timeline, or return None if the timeline has none.

    The search starts at ``known``, or else at the segment with the byte ``at``: if that byte was trimmed from the
    slots, its segment exists. The stores are listed only if neither is available.

    Raises Damaged if damaged copies make it impossible to tell which segment is the newest (`_usable`).
    """
    newest = known
    if newest is None and at is not None:
        newest = yield from _segment(scope, timeline, segment_of(scope, at), or_later=True)
    if newest is None:
        newest = yield from _listed_segment(scope, timeline)
    if newest is None:
        return None
    newest = yield from _last_segment(scope, newest)
    if not (yield from _usable(scope, newest)):
        # The writer failed after the first copy, and that copy is damaged. Its entries were never trimmed.
        newest = yield from _segment(scope, timeline, newest.number - 1)
    return newest


def _listed_segment(scope: Scope, timeline: int, after: int = -1) -> Procedure[SegmentAt | None]:
    """Return the last segment that a store lists, if it exists and its number is above ``after``."""
    for number in (yield from _hints(scope, timeline)):
        if number <= after:
            continue
        found = yield from _segment(scope, timeline, number)
        if found is not None:
            return found
    return None


def _last_segment(scope: Scope, newest: SegmentAt) -> Procedure[SegmentAt]:
    """Search forward from the segment ``newest``, and return the last segment: the one whose successor is absent.

    The steps of the search grow, because an epoch can have thousands of segments.
    """
    step = 1
    found = 0
    while step:
        following = yield from _segment(scope, newest.timeline, newest.number + step, or_later=True)
        if following is None:
            step //= 2
        else:
            newest = following
            found += 1
            step = 2 * step if found >= _SINGLE_STEPS else 1
    return newest


def _segment(scope: Scope, timeline: int, number: int, *, or_later: bool = False) -> Procedure[SegmentAt | None]:  # noqa: C901, RUF100 - a protocol step, easier to verify in one function
    """Look up a segment by reading its header, and return None if enough stores say that it is absent.

    If all stores answer and none has a valid header, ``or_later`` accepts a later segment. Without one, a reader
    (`Scope.thorough`) gets Damaged, and a leader keeps trying.
    """
    key = object_keys.segment_key(timeline, number)
    requests = tuple(Read(store, key, HEADER_BYTES) for store in scope.stores)

    def header(answer: Answer) -> Header | None:
        """Return the header in a store's answer if it is the valid header of the wanted segment, or else None."""
        return _header(scope, timeline, number, answer)

    def absent(answers: Answers) -> int:
        """Count the stores that have reported the segment absent."""
        return sum(answer is ABSENT for answer in answers.values())

    def enough(answers: Answers) -> bool:
        """Decide whether one store has returned a valid header, or enough stores have reported the segment absent."""
        return absent(answers) >= scope.decisive or any(header(answer) for answer in answers.values())

    def segment_in(answers: Answers) -> SegmentAt | None:
        """Return the segment if any store has returned its valid header."""
        for answer in answers.values():
            found = header(answer)
            if found is not None:
                return SegmentAt(timeline, number, found.start, found.end, found.epoch, found.slot)
        return None

    while True:
        answers: Answers = yield FanOut(requests, enough)
        if (segment := segment_in(answers)) is not None:
            return segment
        if absent(answers) >= scope.decisive:
            if not scope.thorough or len(answers) == len(requests):
                return None
            # If two stores have lost the segment, the third one may still have it.
            answers = yield FanOut(requests, enough, GRACE_S)
            return segment_in(answers)
        damaged = sum(isinstance(each, bytes | Unreadable) for each in answers.values())
        lost_on = absent(answers) + damaged
        if or_later and lost_on == len(requests):
            later = yield from _listed_segment(scope, timeline, number)
            if later is not None:
                return later
        if scope.thorough and lost_on == STORES:
            raise Damaged(f"{key} is damaged, and no store has an undamaged copy", hint="recover to an earlier point")
        yield Pause(_LOST_PAUSE_S if lost_on == STORES else RETRY_PAUSE_S)


def _usable(scope: Scope, at: SegmentAt) -> Procedure[bool]:
    """Decide whether the log can be read on from this segment: enough stores have it, or one has it undamaged.

    A valid header on a single store is not sufficient.

    Raises Damaged if all copies found are damaged, and a store that was not read may have an undamaged one. In that
    case the entries of the segment may have been trimmed. Continuing from the previous segment would find the first of
    them missing, and wrongly take that for the end of the log.
    """
    key = object_keys.segment_key(at.timeline, at.number)

    def headers(answers: Answers) -> bool:
        """Decide whether enough stores have returned a valid header of the segment."""
        found = sum(_header(scope, at.timeline, at.number, answer) is not None for answer in answers.values())
        return found >= scope.decisive

    answers: Answers = yield FanOut(tuple(Read(store, key, HEADER_BYTES) for store in scope.stores), headers, GRACE_S)
    while not headers(answers):
        answers = yield FanOut(tuple(Read(store, key) for store in scope.stores))
        if any(decode_answer(scope.codec, answer) for answer in answers.values()):
            return True
        if all(answer is ABSENT or isinstance(answer, bytes) for answer in answers.values()):
            lacks_third_store = QUORUM <= len(scope.stores) < STORES
            if lacks_third_store and scope.decisive == QUORUM:
                raise Damaged(
                    f"{key} is damaged, and {', '.join(scope.stores)} have no undamaged copy",
                    hint="bring the third store back, or recover to an earlier point (--to)",
                )
            return False
        yield Pause(RETRY_PAUSE_S)
        answers = {}
    return True


def _header(scope: Scope, timeline: int, number: int, answer: Answer) -> Header | None:
    """Return the header in a store's answer if it is authentic and belongs to this segment, or else None."""
    if not isinstance(answer, bytes):
        return None
    try:
        found = scope.codec.open_header(answer)
    except Damaged:
        return None
    fits = found.kind is ObjectKind.SEGMENT and found.timeline == timeline and segment_of(scope, found.start) == number
    return found if fits else None


def _hints(scope: Scope, timeline: int) -> Procedure[list[int]]:
    """Return the number of the last segment that each store lists, highest first, as starting points for a search."""
    newest: dict[str, str] = {}

    def receive(store: str, page: Sequence[ListedObject]) -> None:
        """Remember the last key on a page of a store's listing, which is its newest segment so far."""
        newest[store] = page[-1].key

    yield from list_on_stores(scope, object_keys.wal_prefix(timeline), scope.decisive, receive)
    numbers = {object_keys.last_number(key) for key in newest.values()}
    return sorted((number for number in numbers if number is not None), reverse=True)
