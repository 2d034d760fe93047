"""The server reports its room, lets a prune work on a full disk, and gives the room of deleted objects back."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.postgres.cluster import small_disk
from tests.support.storage.server_process import BUCKET, KEY, SECRET, StorageProcess
from tests.support.storage.stored_data import T0
from tests.support.waiting import Polls
from threefold.storage.files import set_keys
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.reserve import ask_room, keep_reserves
from threefold.storage.stores.store import CreateResult, Full, ObjectStore, list_keys
from threefold.storage.vault.delete_intents import Mark

MIB = 1 << 20
INTENT = Mark("20250101T000000Z-0a", T0, frozenset(), sentence="0b").key


@asynccontextmanager
async def small_store() -> AsyncIterator[tuple[ObjectStore, Path]]:
    with small_disk(32) as disk:
        server = StorageProcess(disk / "data", min_free_bytes=16 * MIB).start()
        store = open_store(StoreConfig("S1", f"s3://{BUCKET}/t/app", server.endpoint, KEY, SECRET))
        try:
            yield store, disk
        finally:
            await store.close()
            server.kill()


async def leave_free(store: ObjectStore, disk: Path, size: int) -> None:
    (disk / "other data").write_bytes(bytes(shutil.disk_usage(disk).free - size))
    async for _ in Polls("the server's measurement"):
        if (await ask_room(store)).free == 0:
            break


@pytest.mark.parametrize(("free", "intent_bytes"), [(0, 1000), (15 * MIB, 3 * MIB)])
async def test_a_full_disk_takes_an_intent_and_deletes(free: int, intent_bytes: int) -> None:
    async with small_store() as (store, disk):
        await store.create("packs/old", bytes(5 * MIB))
        await keep_reserves({"S1": store})
        assert (await ask_room(store)).used == 5 * MIB
        await leave_free(store, disk, free)
        assert isinstance(await store.create("log/1/1", b"entry"), Full)
        for writer in (set_keys.BY_RUN, set_keys.BY_MANIFEST):
            key = set_keys.pack_key("set", set_keys.new_pack_id(writer, 1, 0, "0" * 24))
            is_taken = await store.create(key, b"") is CreateResult.CREATED
            assert is_taken == (free > 0 and writer == set_keys.BY_MANIFEST)
        assert await store.create(INTENT, bytes(intent_bytes)) is CreateResult.CREATED
        assert await store.delete(["packs/old", INTENT]) is None
        assert shutil.disk_usage(disk).free == free + 5 * MIB
        assert (await ask_room(store)).used == 0


async def test_deleted_small_objects_give_room_back_although_most_of_the_journal_is_live() -> None:
    async with small_store() as (store, disk):
        bodies = {f"wal/{number:03}": bytes([number]) * 50_000 for number in range(200)}
        for key, body in bodies.items():
            assert await store.create(key, body) is CreateResult.CREATED
        await leave_free(store, disk, 16 * MIB)
        deleted = list(bodies)[::3]
        assert await store.delete(deleted) is None
        async for _ in Polls("room on the disk"):
            if (await ask_room(store)).free >= 2 * MIB:
                break
        kept = {key: await store.read(key) for key in await list_keys(store, "wal")}
        assert kept == {key: body for key, body in bodies.items() if key not in deleted}
