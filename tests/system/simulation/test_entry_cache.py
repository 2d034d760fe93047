"""A walk that continues after cached entries finds the same log with few requests, and a take-over stays safe."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.sampling import sampled
from tests.system.simulation.short_log import LAST, WRITER, read_with_requests, short_log, small_scope, world_with
from tests.system.simulation.soak import check_seed, command
from tests.system.simulation.world import STORES, World, run_immediately
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.entry_cache import MAX_AGE_S, EntryCache, SettledEntries
from threefold.storage.quorum.leader_change import fence, prepare_resume, resume
from threefold.storage.quorum.object_keys import segment_key, slot_key
from threefold.storage.quorum.objects import Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import log_after_start, opening, start


def _caching() -> Scope:
    return replace(small_scope(), settled=SettledEntries())


@pytest.mark.parametrize("first", sampled(range(0, 300, 10), quick=1, slow=2))
def test_log_keeps_its_invariants_with_cached_entries(first: int) -> None:
    for seed in range(first, first + 10):
        *_, failure = check_seed(("caching", seed))
        assert not failure, command("caching", seed)


@pytest.mark.parametrize("fenced", [False, True])
def test_a_second_walk_reads_only_the_new_entries(fenced: bool) -> None:
    scope = _caching()
    log = short_log(scope)
    read_with_requests(world_with(scope, log[:-2], {}), scope)
    world = world_with(scope, log, {})
    if fenced:
        epoch, final = run_immediately(world, fence(small_scope()), STORES)
        run_immediately(world, start(scope, epoch, opening(final, 1, final.end)), STORES)
    found, requests = read_with_requests(world, scope)
    assert found == read_with_requests(world, small_scope())[0]
    keys = {request.key for request in requests}
    assert [slot for slot in range(1, LAST + 1) if slot_key(1, slot) in keys] == [LAST - 1, LAST]


def test_a_take_over_copies_an_entry_that_an_earlier_read_found_on_one_store() -> None:
    scope = _caching()
    log = short_log(scope)
    world = world_with(scope, log[:-1], {})
    world.stores["S1"].put(slot_key(1, LAST), log[-1].body, 0.0)
    assert read_with_requests(world, scope)[0].tail == (log[-1],)
    run_immediately(world, fence(scope), STORES)
    assert read_with_requests(world, replace(small_scope(), stores=("S2", "S3")))[0].end == log[-1].header.end


def test_a_fence_knows_the_log_that_a_later_reader_finds() -> None:
    scope = small_scope()
    log = short_log(scope)
    world = world_with(scope, log[:-1], {})
    seal = scope.codec.encode(Header(ObjectKind.SEAL, 1, LAST, WRITER))
    for store, content in zip(STORES, (log[-1], seal, seal), strict=True):
        world.stores[store].put(slot_key(1, LAST), content.body, 0.0)
    epoch, found = run_immediately(world, fence(scope), STORES)
    assert found.tail
    begin = opening(found, 1, found.end)
    first = run_immediately(world, start(scope, epoch, replace(begin, wal=begin.wal + b"surplus")), STORES)
    assert log_after_start(found, first) == read_with_requests(world, scope)[0]


@pytest.mark.parametrize(
    ("incarnations", "age_s", "kept"),
    [("aaa", MAX_AGE_S, LAST + 1), ("aaa", MAX_AGE_S + 1, 0), ("aab", 1, 0), ("aa", 1, 0)],
)
def test_entries_are_dropped_when_they_expire_or_the_stores_change(incarnations: str, age_s: float, kept: int) -> None:
    cache = EntryCache()
    cache.entries(dict.fromkeys(STORES, "a"), 100).keep(short_log(small_scope()))
    assert cache.entries(dict(zip(STORES, incarnations, strict=False)), 100 + age_s).count == kept


def _with_segments(scope: Scope, count: int, stores: tuple[str, ...] = STORES) -> World:
    world, size = world_with(scope, short_log(scope), {}), scope.segment_bytes
    for number in range(count):
        header = Header(ObjectKind.SEGMENT, 1, 4, WRITER, 1, Lsn(number * size), Lsn((number + 1) * size))
        for store in stores:
            world.stores[store].put(segment_key(1, number), scope.codec.encode(header).body, 0.0)
    return world


@pytest.mark.parametrize("count", [1, 9, 10, 11, 1000])
def test_the_newest_segment_of_a_long_epoch_is_found_with_few_reads(count: int) -> None:
    scope = _caching()
    world = _with_segments(scope, count)
    for max_keys in (50, 2):
        found, requests = read_with_requests(world, scope)
        assert found.segment.number == count - 1
        assert len({request.key for request in requests if request.key.startswith("wal/")}) <= max_keys


@pytest.mark.parametrize("copies", [1, 2])
def test_a_new_leader_skips_the_newest_segment_only_if_it_was_on_two_stores(copies: int) -> None:
    scope = _caching()
    world = _with_segments(scope, 1, STORES[:copies])
    found, _ = read_with_requests(world, scope)
    run_immediately(world, prepare_resume(scope, found), STORES)
    first_request = next(resume(scope, found, short_log(scope)[0]), None)
    assert (first_request is None) == (copies == 2)
