"""Tests of errors that the simulation has found. Unlike its seeds, they do not depend on the simulated world."""

from __future__ import annotations

import pytest

from tests.system.simulation.leader import CachingCodec
from tests.system.simulation.world import STORES, World, run_immediately
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import leader_change, object_keys, start
from threefold.storage.quorum.builder import SegmentBuilder, SettledWal
from threefold.storage.quorum.history import Span, encode_start
from threefold.storage.quorum.leader_change import resume
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import Header, ObjectKind
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.requests import FanOut
from threefold.storage.quorum.segments import SegmentAt, newest_segment
from threefold.storage.quorum.slot_view import Scope, read_slots
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import ABSENT

WRITER = "0123456789abcdef" * 2


def _scope(stores: tuple[str, ...] = STORES) -> Scope:
    return Scope(stores, CachingCodec(), WRITER, segment_bytes=64)


def test_new_timeline_forks_inside_a_segment_of_the_old_one() -> None:
    """The first segment of the new timeline must contain its own bytes after the fork.

    Timeline 2 forks at 1456. Timeline 1 has a segment [1408, 1472), and its slot 0 contained [1216, 1512). Without the
    fix, the bytes after 1456 were taken from timeline 1 (seed 2536).
    """
    world, scope = World(1), _scope()
    old, new = bytes([1]) * 296, bytes([2]) * 100
    segment = scope.codec.encode(Header(ObjectKind.SEGMENT, 4, 0, WRITER, 1, Lsn(1408), Lsn(1472)), old[:64])
    for store in world.stores.values():
        store.put(object_keys.segment_key(1, 22), segment.body, 0.0)
    before = Header(ObjectKind.START, 4, 0, WRITER, 1, Lsn(1216), Lsn(1512))
    fourth = scope.codec.encode(before, encode_start((), old))
    spans = (Span(4, 0, 1, Lsn(1216), Lsn(1512)),)
    found = LogState(spans, 1, Lsn(1512), SegmentAt(1, 22, Lsn(1408), Lsn(1472), 4, 0), (fourth,), ())
    first = scope.codec.encode(
        Header(ObjectKind.START, 7, 0, WRITER, 2, Lsn(1456), Lsn(1456)), encode_start(spans, b"")
    )

    resumed = run_immediately(world, resume(scope, found, first), STORES)
    builder = SegmentBuilder(resumed.begin, scope.segment_bytes)
    for part in resumed.recent:
        builder.feed(part)
    builder.feed(SettledWal(2, Lsn(1456), new, 7, 1))

    whole = builder.whole[0]
    assert (whole.timeline, int(whole.start), int(whole.end)) == (2, 1408, 1472)
    assert whole.parts == (old[:48] + new[:16],)


def test_reader_waits_for_the_last_store_if_a_copy_is_damaged() -> None:
    """The store with the intact copy may be the slowest."""
    scope = _scope()
    procedure = read_slots(scope, 1, [3])
    ask = next(procedure)
    assert isinstance(ask, FanOut)
    assert not ask.enough({0: b"damaged", 1: ABSENT})
    assert ask.enough({0: b"damaged", 1: ABSENT, 2: ABSENT})


def test_reader_notices_an_epoch_that_begins_while_it_reads() -> None:
    """Epoch 2, on timeline 2, begins and trims epoch 1 while a reader reads epoch 1."""
    world, scope = World(1), _scope()
    stores = world.stores.values()
    codec = scope.codec

    def put(key: str, body: bytes) -> None:
        for store in stores:
            store.put(key, body, 0.0)

    first = codec.encode(Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(1000), Lsn(1000)), encode_start((), b""))
    entry = codec.encode(
        Header(ObjectKind.ENTRY, 1, 1, WRITER, 1, Lsn(1000), Lsn(1024), first.digest), bytes(range(24))
    )
    put(object_keys.FORMAT, Format(codec.log, "key", "0").encode())
    put(object_keys.epoch_key(1), b"writer 1")
    put(object_keys.slot_key(1, 0), first.body)
    put(object_keys.slot_key(1, 1), entry.body)
    procedure = read_log(scope)
    value, began = None, False
    while True:
        try:
            step = procedure.send(value)
        except StopIteration as done:
            found = done.value
            break
        if (
            isinstance(step, FanOut)
            and not began
            and getattr(step.requests[0], "key", "") == object_keys.slot_key(1, 1)
        ):
            began = True
            span = Span(1, 1, 1, Lsn(1000), Lsn(1024))
            second = codec.encode(
                Header(ObjectKind.START, 2, 0, WRITER, 2, Lsn(1024), Lsn(1024)), encode_start((span,), b"")
            )
            segment = codec.encode(Header(ObjectKind.SEGMENT, 2, 0, WRITER, 2, Lsn(1000), Lsn(1024)), bytes(range(24)))
            put(object_keys.epoch_key(2), b"writer 2")
            put(object_keys.slot_key(2, 0), second.body)
            put(object_keys.segment_key(2, 15), segment.body)
            for store in stores:
                del store.objects[object_keys.slot_key(1, 1)]
        value = None
        if isinstance(step, FanOut):
            value = {n: world.stores[r.store].perform(r, 0.0, stale=False) for n, r in enumerate(step.requests)}
    assert began
    assert found.timeline == 2
    assert found.end == 1024


@pytest.mark.parametrize("fixes", [True, False])
def test_only_slot_0_fixes_the_end_of_the_log_for_a_switch(fixes: bool) -> None:
    """A switch must create slot 0 of its epoch, because a take-over alone does not fix the end of the log.

    S3 has an entry that was never settled, and does not respond while the switch fences. The next take-over finds that
    entry. The log would then end beyond the fork of the promoted primary, and no leader could continue it.
    """
    world, scope = World(1), _scope()
    codec = scope.codec
    first = codec.encode(Header(ObjectKind.START, 1, 0, WRITER, 1, Lsn(1000), Lsn(1000)), encode_start((), b""))
    one = codec.encode(Header(ObjectKind.ENTRY, 1, 1, WRITER, 1, Lsn(1000), Lsn(1024), first.digest), bytes(24))
    two = codec.encode(Header(ObjectKind.ENTRY, 1, 2, WRITER, 1, Lsn(1024), Lsn(1048), one.digest), bytes(24))
    for name, store in world.stores.items():
        store.put(object_keys.FORMAT, Format(codec.log, "key", "0").encode(), 0.0)
        store.put(object_keys.epoch_key(1), b"writer", 0.0)
        store.put(object_keys.slot_key(1, 0), first.body, 0.0)
        store.put(object_keys.slot_key(1, 1), one.body, 0.0)
        if name == "S3":
            store.put(object_keys.slot_key(1, 2), two.body, 0.0)

    epoch, found = run_immediately(world, leader_change.fence(scope), ("S1", "S2"))
    assert found.end == 1024
    if fixes:
        run_immediately(world, start.start(scope, epoch, start.opening(found, 1, found.end)), ("S1", "S2"))
    _, later = run_immediately(world, leader_change.fence(_scope()), ("S1", "S2", "S3"))
    assert later.end == (1024 if fixes else 1048)


@pytest.mark.parametrize("asked", [STORES, ("S1", "S3")])
def test_damaged_segment_is_not_ignored_while_a_store_is_missing(asked: tuple[str, ...]) -> None:
    """A segment with one damaged copy may only be ignored if no other store has it.

    S3 missed the segment, and the copy of S1 is damaged. If S2 has none either, its writer crashed before it was on two
    stores. Without a reply of S2, the reader continued from the previous segment and took the first trimmed slot for
    the end of the log (seed 581).
    """
    world, scope = World(1), _scope(asked)
    segment = scope.codec.encode(Header(ObjectKind.SEGMENT, 1, 3, WRITER, 1, Lsn(1024), Lsn(1088)), bytes(64))
    damaged = bytearray(segment.body)
    damaged[-1] ^= 1
    world.stores["S1"].put(object_keys.segment_key(1, 16), bytes(damaged), 0.0)
    if asked != STORES:
        world.stores["S2"].put(object_keys.segment_key(1, 16), segment.body, 0.0)
        with pytest.raises(Damaged, match="damaged"):
            run_immediately(world, newest_segment(scope, 1, None, Lsn(1030)), asked)
    else:
        assert run_immediately(world, newest_segment(scope, 1, None, Lsn(1030)), asked) is None
