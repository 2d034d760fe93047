"""Authentic objects in the wrong place, as after a bug or a wrong copy between stores, never become recovered WAL."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    LOG,
    NAMES,
    SEGMENT,
    StoredData,
    create_stored_data,
    keys_of,
)
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.leader_change import segment_on_two
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import read_extent, read_wal
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import Format
from threefold.storage.quorum.validation import check_log_object
from threefold.storage.stores.store import Unknown

pytestmark = pytest.mark.usefixtures("virtual_time")

CODEC = Codec(KEYRING, LOG)
FIRST, SECOND = (object_keys.segment_key(1, number) for number in (0, 1))


@pytest.fixture
async def env() -> StoredData:
    """Three segments, and entries after them."""
    return await create_stored_data(epochs=1, snapshots=0)


def _put(env: StoredData, key: str, body: bytes, on: tuple[str, ...] = NAMES) -> None:
    for name in on:
        env.stores[name].objects[key] = body


def _rewritten(env: StoredData, key: str, codec: Codec = CODEC, **header: Any) -> bytes:
    """The object with other WAL of the same size, and with these fields in its header."""
    found = CODEC.open(env.stores["S1"].objects[key])
    return codec.encode(replace(found.header, **header), bytes(len(found.payload))).body


def _last_entry(env: StoredData) -> str:
    return keys_of(env.stores, f"{object_keys.LOG}/")[-1]


@pytest.mark.parametrize(
    ("header", "error"),
    [({"link": bytes(32)}, "does not continue the previous slot"), ({"timeline": 2}, "contains two timelines")],
)
async def test_an_entry_that_does_not_fit_its_predecessor_is_refused(env: StoredData, header: Any, error: str) -> None:
    _put(env, _last_entry(env), _rewritten(env, _last_entry(env), **header))
    with pytest.raises(Refused, match=error):
        await env.same_log()


async def test_two_different_entries_in_one_slot_are_refused(env: StoredData) -> None:
    _put(env, _last_entry(env), _rewritten(env, _last_entry(env)), ("S1",))
    with pytest.raises(Refused, match="two different entries"):
        await env.same_log()


@pytest.mark.parametrize("kind", ["another number", "another timeline", "another database system"])
async def test_another_segment_under_the_key_is_not_used(env: StoredData, kind: str) -> None:
    wrong = {
        "another number": env.stores["S1"].objects[SECOND],
        "another timeline": _rewritten(env, FIRST, timeline=2),
        "another database system": _rewritten(env, FIRST, Codec(KEYRING, LOG + 1)),
    }[kind]
    with pytest.raises(Damaged, match="another"):
        check_log_object(FIRST, wrong, KEYRING, CODEC, segment_bytes=SEGMENT)
    for name in NAMES[:2]:
        _put(env, FIRST, wrong, (name,))
        await env.same_log()
    _put(env, FIRST, wrong)
    with pytest.raises(Damaged, match=FIRST):
        await env.same_log()


async def test_a_segment_that_no_store_has_is_not_skipped(env: StoredData) -> None:
    extent = await read_extent(env.stores, KEYRING, CLOCK)
    for store in env.stores.values():
        del store.objects[SECOND]
    wal = read_wal(env.stores, KEYRING, CLOCK, extent, start=extent.start, end=extent.end)
    assert (await anext(wal))[2] == env.wal[:SEGMENT]
    with pytest.raises(NotFound):
        await anext(wal)


async def test_wal_after_the_end_of_the_log_is_refused(env: StoredData) -> None:
    extent = await read_extent(env.stores, KEYRING, CLOCK)
    with pytest.raises(BadInput, match="the log contains"):
        await anext(read_wal(env.stores, KEYRING, CLOCK, extent, start=extent.start, end=Lsn(extent.end + 1)))


async def test_a_store_with_the_log_of_another_system_is_refused(env: StoredData) -> None:
    _put(env, object_keys.FORMAT, Format(LOG + 1, KEYRING.key_id, "2", SEGMENT, SEGMENT).encode(), ("S2",))
    with pytest.raises(Refused, match="another database system"):
        await env.same_log()


async def test_a_segment_that_no_second_store_accepts_does_not_count(env: StoredData, monkeypatch) -> None:
    async def unanswered(*_: object) -> Unknown:
        return Unknown("did not answer in time")

    for name in NAMES[1:]:
        del env.stores[name].objects[FIRST]
        monkeypatch.setattr(env.stores[name], "create", unanswered)
    scope = Scope(NAMES, CODEC, CLOCK.new_id(), 2, SEGMENT)
    with pytest.raises(Unavailable, match="on two stores"):
        await Driver(env.stores, CLOCK).run(segment_on_two(scope, 1, 0))
