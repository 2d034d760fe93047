"""Retention locks of the memory store and of Threefold's storage server, and stores without locks."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.store_servers import Server
from tests.support.waiting import outlast
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.lock_proof import probe_lock
from threefold.storage.stores.locking import LockingStore
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT, CreateResult, Locked, NotLocked, ObjectStore, Unknown

pytestmark = pytest.mark.slow

CLOCK = SystemClock()
LARGE = bytes(range(256)) * 8192  # stored in a separate file, and larger than one packet


def opened(server: Server) -> ObjectStore:
    return open_store(replace(server.config, url=f"{server.config.url}/{uuid.uuid4().hex}"))


@pytest.fixture(params=["memory", "own"])
def store(request: pytest.FixtureRequest) -> ObjectStore:
    return MemoryStore(clock=CLOCK) if request.param == "memory" else opened(request.getfixturevalue("own"))


def later(seconds: float) -> datetime:
    return CLOCK.now() + timedelta(seconds=seconds)


@pytest.mark.parametrize("body", [b"", b"small", LARGE], ids=len)
async def test_a_locked_object_can_be_deleted_only_after_its_lock(store: ObjectStore, body: bytes) -> None:
    until = later(4.2)
    assert await store.create_locked("packs/a b", body, until) is CreateResult.CREATED
    assert await store.create_locked("packs/a b", b"another", until) is CreateResult.EXISTS
    assert await store.create("packs/free", b"x") is CreateResult.CREATED
    held = await store.locked_until("packs/a b")
    assert isinstance(held, datetime)
    assert timedelta(0) <= held - until < timedelta(seconds=1.1)
    assert await store.locked_until("packs/free") is None
    assert await store.locked_until("packs/none") is None
    for keys in (["packs/a b"], ["packs/free", "packs/a b"]):
        answer = await store.delete(keys)
        assert isinstance(answer, Locked)
        assert (answer.key, answer.until) == ("packs/a b", held)
    assert isinstance(await store.erase("packs/a b"), Locked)
    assert isinstance(await store.write("packs/a b", b"other"), Unknown)
    assert await store.read("packs/a b") == body
    assert await store.read("packs/free") is ABSENT  # the locked object does not prevent the other delete
    await outlast((held - CLOCK.now()).total_seconds() + 0.05)
    assert await store.delete(["packs/a b"]) is None
    assert await store.read("packs/a b") is ABSENT


async def test_a_lock_can_be_extended_but_not_shortened(store: ObjectStore) -> None:
    await store.create("wal/1", b"x")
    assert await store.lock("wal/1", later(600)) is None
    first = await store.locked_until("wal/1")
    assert await store.lock("wal/1", later(1200)) is None
    longer = await store.locked_until("wal/1")
    assert isinstance(first, datetime)
    assert isinstance(longer, datetime)
    assert longer > first
    assert isinstance(await store.lock("wal/1", later(5)), NotLocked)
    assert await store.locked_until("wal/1") == longer
    assert isinstance(await store.lock("wal/none", later(5)), Unknown)


async def test_without_a_reply_the_lock_is_unknown(own: Server) -> None:
    store = open_store(own.through(9))
    for answer in (
        await store.create_locked("packs/a", b"x", later(5)),
        await store.lock("packs/a", later(5)),
        await store.locked_until("packs/a"),
        await store.erase("packs/a"),
    ):
        assert isinstance(answer, Unknown)
        assert not isinstance(answer, NotLocked)


async def test_a_store_without_locks_reports_it_and_still_stores_objects(azurite: Server) -> None:
    store = opened(azurite)
    assert isinstance(await store.create_locked("packs/a", b"x", later(60)), NotLocked)
    assert await store.read("packs/a") is ABSENT
    locking = LockingStore(store, CLOCK, timedelta(days=1))
    assert await locking.create("packs/a", b"x") is CreateResult.CREATED
    assert await store.read("packs/a") == b"x"
    proof = await probe_lock(store, CLOCK)
    assert not proof.locked
    assert "does not support retention locks" in proof.detail


async def test_only_objects_with_locked_prefixes_are_locked(store: ObjectStore) -> None:
    locking = LockingStore(store, CLOCK, timedelta(hours=1))
    for key in ("packs/a", "wal/1/2", "packs-like", "log/1/2", "snapshots/s", "beacons/leader"):
        assert await locking.create(key, b"x") is CreateResult.CREATED
        held = await store.locked_until(key)
        assert (held is not None) is key.startswith(("packs/", "wal/")), key
    assert await locking.create("packs/a", b"y") is CreateResult.EXISTS


async def test_a_store_that_refuses_deletes_passes_the_lock_probe(store: ObjectStore) -> None:
    proof = await probe_lock(store, CLOCK)
    assert (proof.locked, proof.detail, proof.hides) == (True, "locked: deletion refused", False)
    assert (await probe_lock(store, CLOCK)).locked  # the object of the first probe does not disturb the second


class _Deletes(MemoryStore):
    async def erase(self, key: str) -> None | Locked | Unknown:
        self.objects.pop(key)
        return None


class _Overwrites(MemoryStore):
    async def write(self, key: str, body: bytes) -> None | Unknown:
        self.objects[key] = body
        return None


class _Shortens(MemoryStore):
    async def lock(self, key: str, until: datetime) -> None | Unknown:
        self.locks[key] = until
        return None


class _Ignores(MemoryStore):
    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        return await self.create(key, body)


class _Versions(MemoryStore):
    """Like AWS: a locked version cannot be deleted, and a normal delete hides it with a marker."""

    async def erase(self, key: str) -> None | Locked | Unknown:
        return Locked(key, self.locks[key], version="v1")

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        for key in keys:
            self.objects.pop(key, None)
        return None


@pytest.mark.parametrize(
    ("kind", "locked", "message"),
    [
        (_Deletes, False, "a locked object was deleted"),
        (_Overwrites, False, "a locked object was overwritten"),
        (_Shortens, False, "a lock was shortened"),
        (_Ignores, False, "it accepted the lock, but the object is not locked"),
        (_Versions, True, "a normal delete hides an object"),
    ],
)
async def test_the_lock_probe_reports_the_problem(kind: type[MemoryStore], locked: bool, message: str) -> None:
    proof = await probe_lock(kind(clock=CLOCK), CLOCK)
    assert (proof.locked, proof.hides) == (locked, locked)
    assert message in proof.detail
    assert proof.hint
