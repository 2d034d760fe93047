"""Becomes the leader, and continues the segments of the previous leader. Pure.

The order of the steps makes this safe (docs/explanation/quorum-log.md):

1. Claim an epoch and take over all lower ones (`fence`).
2. The caller checks that its primary continues the log *as the take-over found it*.
3. Put slot 0 (start.py), and only then append.

Before the first new segment is written, `resume` ensures that the newest one is on two stores, because its writer may
have failed after the first copy. WAL of older epochs that is in no segment yet is read from their entries.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.builder import SettledWal, effective_wal
from threefold.storage.quorum.bundles import Bundle, last_bundle
from threefold.storage.quorum.claim import claim
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import LogObject
from threefold.storage.quorum.requests import Answers, Create, FanOut, Pause, Procedure, Read
from threefold.storage.quorum.segments import RETRY_PAUSE_S, segment_of
from threefold.storage.quorum.slot_view import Scope, decode_answer
from threefold.storage.quorum.takeover import take_over
from threefold.storage.stores.store import CreateResult

_MAX_ATTEMPTS = 20


def fence(
    scope: Scope, purpose: str = "", claimed: Callable[[int], None] = lambda _: None
) -> Procedure[tuple[int, LogState | None]]:
    """Claim the next epoch and end all lower ones. Return our epoch, and the final log of the lower epochs.

    The log is None if it has never started. ``purpose`` is stored in the claim, as in `claim`. ``claimed`` is called
    with our epoch before the take-over, so that the caller knows the epoch even if the take-over is fenced.
    """
    epoch = yield from claim(scope, purpose)
    claimed(epoch)
    found = yield from take_over(scope, epoch)
    return epoch, found


@dataclass(frozen=True, slots=True)
class Resumed:
    """The point from which a new leader continues to write segments.

    ``recent`` is the settled WAL from ``begin`` on that is in no segment yet. ``bundle`` is the last bundle of the
    previous epoch, whose leader could not write it.
    """

    begin: Lsn
    recent: Sequence[SettledWal]
    bundle: Bundle | None = None


def resume(scope: Scope, found: LogState | None, first: LogObject) -> Procedure[Resumed]:
    """Find the WAL with which a new leader continues the segments, and ensure that the newest is on two stores.

    ``found`` is the log that the take-over found, and ``first`` is our slot 0. Raises Unavailable if fewer than two
    stores answer.
    """
    if found is None or part_of(found.timeline) != part_of(first.header.timeline):
        return Resumed(first.header.start, effective_wal([first]))
    # Our slot 0 contains the tail. Without its old entries it is counted once, and no segment refers to them.
    settled = found.recent[: len(found.recent) - len(found.tail)]
    line = effective_wal([*settled, first])
    bundle = last_bundle(settled, scope.bundle_slots)
    at = found.segment
    if at is None:
        return Resumed(found.start, line, bundle)
    if scope.settled is None or (at.timeline, at.number) not in scope.settled.segments_on_two:
        yield from segment_on_two(scope, at.timeline, at.number)
    fork = next((part.start for part in line if part.timeline != at.timeline), at.end)
    if fork >= at.end:
        return Resumed(at.end, line, bundle)
    # The fork is before the end of the newest segment: the new timeline's first segment repeats the bytes before it.
    before = yield from segment_on_two(scope, at.timeline, segment_of(scope, fork))
    start = before.header.start
    shared = SettledWal(at.timeline, start, before.payload[: fork - start], before.header.epoch, before.header.slot)
    return Resumed(start, [shared, *line], bundle)


def prepare_resume(scope: Scope, found: LogState | None) -> Procedure[None]:
    """Check ahead of `resume` whether the newest segment is on two stores, and note it in the cache. Only reads."""
    if found is None or found.segment is None or scope.settled is None:
        return
    segment = found.segment.timeline, found.segment.number
    if segment in scope.settled.segments_on_two:
        return
    reads = tuple(Read(store, object_keys.segment_key(*segment)) for store in scope.stores)
    answers: Answers = yield FanOut(reads, partial(_on_quorum, scope))
    if _on_quorum(scope, answers):
        scope.settled.segments_on_two.add(segment)


def segment_on_two(scope: Scope, timeline: int, number: int) -> Procedure[LogObject]:
    """Read a segment from a store that has it undamaged, and ensure that two stores have an object with its key.

    A damaged copy counts as one of the two. It cannot be overwritten here (repair replaces it), and it proves that the
    writer did not stop after the first copy. If it did not count, a single damaged copy would prevent every take-over
    while the third store is unavailable.
    """
    key = object_keys.segment_key(timeline, number)
    for _ in range(_MAX_ATTEMPTS):
        reads = tuple(Read(store, key) for store in scope.stores)
        answers: Answers = yield FanOut(reads, partial(_on_quorum, scope))
        there = {store for place, store in enumerate(scope.stores) if isinstance(answers.get(place), bytes)}
        segment = _undamaged_copy(scope, answers)
        if segment is not None:
            lacking = [store for store in scope.stores if store not in there]
            if len(there) < QUORUM:
                answers = yield FanOut(tuple(Create(store, key, segment.body) for store in lacking))
                there |= {store for place, store in enumerate(lacking) if answers.get(place) is CreateResult.CREATED}
            if len(there) >= QUORUM:
                return segment
        yield Pause(RETRY_PAUSE_S)
    raise Unavailable(f"cannot store {key} on two stores", hint="wait until the stores answer")


def _undamaged_copy(scope: Scope, answers: Answers) -> LogObject | None:
    """Return the first undamaged object among the stores' answers, or None if there is none."""
    for answer in answers.values():
        if (copy := decode_answer(scope.codec, answer)) is not None:
            return copy
    return None


def _on_quorum(scope: Scope, answers: Answers) -> bool:
    """Decide whether two stores have returned a segment, and at least one of the copies is undamaged.

    Decoding 16 MiB is slow, so it starts only after two stores have returned a copy.
    """
    bodies = [answer for answer in answers.values() if isinstance(answer, bytes)]
    return len(bodies) >= QUORUM and any(decode_answer(scope.codec, body) for body in bodies)
