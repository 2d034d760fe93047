"""The newest notice of an upgrade stays on two stores when a store returns, is emptied or is replaced."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.scrubbing import scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, create_stored_data
from threefold.kernel.crypto.keys import Keyring
from threefold.protect.leader.fill import LAST, FillResult, fill
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.upgrade_notice import KEY, UpgradeNotice, copy_notice, read_notice, write_notice
from threefold.storage.stores.store import Unknown


def _only(stores: Mapping[str, MemoryStore], names: str) -> dict[str, MemoryStore]:
    return {name: stores[name] for name in names.split()}


async def _finish_without_s2(stores: Mapping[str, MemoryStore]) -> UpgradeNotice:
    begun, _ = await write_notice(stores, KEYRING, CLOCK, UpgradeNotice(since="2026-05-04T10:00:00+00:00"))
    finished, _ = await write_notice(_only(stores, "S1 S3"), KEYRING, CLOCK, replace(begun, since=""))
    return finished


async def _fill(stores: Mapping[str, MemoryStore], target: str, sources: str) -> FillResult:
    others = list(_only(stores, sources).values())
    return await fill(stores[target], others, KEYRING, Codec(KEYRING, 7), lambda *_: True, prefixes=LAST)


@pytest.fixture
def stores() -> dict[str, MemoryStore]:
    return {name: MemoryStore(name) for name in ("S1", "S2", "S3")}


@pytest.mark.parametrize("content", ["older", "none", "damaged"])
async def test_a_filled_store_gets_the_newest_notice(stores: dict[str, MemoryStore], content: str) -> None:
    finished = await _finish_without_s2(stores)
    stores["S4"] = MemoryStore("S4")
    stores["S4"].objects |= {"older": stores["S2"].objects, "none": {}, "damaged": {KEY: b"damaged"}}[content]
    assert (await _fill(stores, "S4", "S2 S3")).complete
    assert await read_notice(_only(stores, "S2 S4"), KEYRING) == finished


async def test_a_newer_notice_stays_even_under_an_unknown_key(stores: dict[str, MemoryStore]) -> None:
    finished = await _finish_without_s2(stores)
    for keyring in (KEYRING, Keyring(bytes([9] * 32))):
        await write_notice(_only(stores, "S1 S3"), keyring, CLOCK, finished)
        before = dict(stores["S1"].objects)
        assert (await _fill(stores, "S1", "S2")).complete
        assert stores["S1"].objects == before


async def test_a_fill_is_incomplete_until_the_notice_is_copied(stores: dict[str, MemoryStore]) -> None:
    await _finish_without_s2(stores)

    async def refuse(*_: object) -> Unknown:
        return Unknown("refused")

    stores["S2"].write = refuse
    assert not (await _fill(stores, "S2", "S1 S3")).complete


def _at_next_write(store: MemoryStore, work: Callable[[], Awaitable[object]], *, before: bool) -> None:
    async def write(key: str, body: bytes) -> None:
        del store.write
        if before:
            await work()
        await store.write(key, body)
        if not before:
            await work()

    store.write = write


async def test_a_command_between_the_read_and_the_copy_is_not_undone(stores: dict[str, MemoryStore]) -> None:
    again = replace(await _finish_without_s2(stores), since="2026-06-01T10:00:00+00:00")
    _at_next_write(stores["S2"], lambda: write_notice(_only(stores, "S1 S2"), KEYRING, CLOCK, again), before=True)
    assert await copy_notice(stores, ["S2"], KEYRING)
    assert (await read_notice(_only(stores, "S2 S3"), KEYRING)).since == again.since


async def test_a_copy_during_a_command_does_not_undo_it(stores: dict[str, MemoryStore]) -> None:
    again = replace(await _finish_without_s2(stores), since="2026-06-01T10:00:00+00:00")
    _at_next_write(stores["S2"], lambda: stores["S2"].write(KEY, stores["S3"].objects[KEY]), before=False)
    await write_notice(_only(stores, "S1 S2"), KEYRING, CLOCK, again)
    assert (await read_notice(_only(stores, "S2 S3"), KEYRING)).since == again.since


@pytest.mark.parametrize("only", [None, "S2"])
async def test_scrub_and_repair_copy_the_notice(only: str | None) -> None:
    system = await create_stored_data()
    await _finish_without_s2(system.stores)
    await scrub(system, only=only)
    assert system.stores["S2"].objects[KEY] == system.stores["S1"].objects[KEY]
