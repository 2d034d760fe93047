"""Segments that all stores have lost do not hide the log after them, and are not taken for its end."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest

from tests.system.simulation.short_log import WRITER, short_log, small_scope, world_with
from tests.system.simulation.world import STORES, run_immediately
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.object_keys import segment_key, slot_key
from threefold.storage.quorum.objects import Header, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import FanOut, Read
from threefold.storage.stores.store import ABSENT, Unknown, Unreadable

SCOPE = replace(small_scope(), segment_bytes=40)
READER = replace(SCOPE, thorough=True)
LOG = short_log(SCOPE)
NUMBERS = range(25, 30)  # each has four entries, and one entry follows the last
LOSSES = pytest.mark.parametrize("answer", [ABSENT, b"noise", Unreadable("500")], ids=["absent", "noise", "reported"])


def _run(procedure, lost, answer, untrimmed=(), late=()):
    """Runs a procedure on a trimmed log, with this answer for the lost segments. Returns None if it does not end."""
    world = world_with(SCOPE, [LOG[0], LOG[-1]], {})
    for place, number in enumerate(NUMBERS, 1):
        header = Header(ObjectKind.SEGMENT, 1, 4 * place + 1, WRITER, 1, Lsn(40 * number), Lsn(40 * number + 40))
        if number not in lost or answer is not ABSENT:
            for store in world.stores.values():
                store.put(segment_key(1, number), SCOPE.codec.encode(header).body, 0.0)
    for slot in untrimmed:
        world.stores["S3"].put(slot_key(1, slot), LOG[slot].body, 0.0)
    lost_keys = {segment_key(1, number) for number in lost}

    def perform(request):
        if isinstance(request, Read) and request.key == slot_key(1, LOG[-1].header.slot) and request.store in late:
            return Unknown("timeout")
        if isinstance(request, Read) and request.key in lost_keys:
            return answer
        return world.stores[request.store].perform(request, 0.0, stale=False)

    answers = None
    for _ in range(500):
        try:
            step = procedure.send(answers)
        except StopIteration as done:
            return done.value
        answers = dict(enumerate(map(perform, step.requests))) if isinstance(step, FanOut) else None
    return None


@LOSSES
@pytest.mark.parametrize("stores", [STORES, STORES[:2]], ids=["three", "two"])
def test_a_reader_and_a_take_over_find_the_end_after_any_lost_segments(answer, stores):
    for count in range(len(NUMBERS)):
        for lost in combinations(NUMBERS[:-1], count):
            read = _run(read_log(replace(READER, stores=stores)), lost, answer)
            _, taken_over = _run(fence(replace(SCOPE, stores=stores)), lost, answer)
            assert read.end == taken_over.end == LOG[-1].header.end, lost


@LOSSES
@pytest.mark.parametrize("lost", [NUMBERS[-1:], NUMBERS[-2:], (26, 29)], ids=["last", "last-two", "with-gap"])
def test_a_lost_newest_segment_is_not_the_end(answer, lost):
    with pytest.raises(Damaged):
        _run(read_log(READER), lost, answer)
    assert _run(fence(SCOPE), lost, answer) is None


@pytest.mark.parametrize(("lost", "untrimmed"), [(NUMBERS, ()), ((26,), (5, 6))], ids=["all", "partly-trimmed"])
def test_later_entries_show_that_a_vacant_slot_is_not_the_end(lost, untrimmed):
    with pytest.raises(Damaged, match="lost a part of the log"):
        _run(read_log(READER, checks_end=True), lost, ABSENT, untrimmed)


@pytest.mark.parametrize("body", [b"noise" * 200, LOG[3].body], ids=["noise", "copied-entry"])
def test_one_store_cannot_make_up_a_gap(body):
    world = world_with(SCOPE, LOG, {})
    world.stores["S1"].put(slot_key(1, 99), body, 0.0)
    assert run_immediately(world, read_log(READER, checks_end=True), STORES).end == LOG[-1].header.end


def test_a_time_out_is_no_loss():
    assert _run(read_log(READER), NUMBERS[-1:], Unknown("timeout")) is None


def test_a_later_entry_that_no_store_delivers_in_time_is_waited_for():
    assert _run(read_log(READER, checks_end=True), NUMBERS, ABSENT, late=STORES) is None
    with pytest.raises(Damaged, match="lost a part of the log"):
        _run(read_log(READER, checks_end=True), NUMBERS, ABSENT, late=STORES[:2])
