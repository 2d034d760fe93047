"""The requirements of ObjectStore, tested with every store. The memory store is the reference."""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import replace

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.sftp_servers import SftpServer
from tests.support.storage.store_servers import GOOD, Server
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT, CreateResult, ListedObject, ObjectStore, Page

BODY = bytes(range(256)) * 40


@pytest.fixture(params=["memory", *GOOD, "openssh", "chrooted", "keeping_sftp", "oldest_python", "newest_python"])
def store(request: pytest.FixtureRequest) -> ObjectStore:
    """An empty store with a prefix of its own."""
    if request.param == "memory":
        return MemoryStore()
    server: Server | SftpServer = request.getfixturevalue(request.param)
    if isinstance(server, SftpServer):
        return open_store(replace(server.marked(), log_timeout=30))
    # SeaweedFS answers only one loser of a race per second.
    return open_store(replace(server.config, url=f"{server.config.url}/{uuid.uuid4().hex}", log_timeout=30))


async def test_a_key_is_created_once_and_keeps_its_first_bytes(store: ObjectStore) -> None:
    assert await store.create("log/1/1", BODY) is CreateResult.CREATED
    assert await store.create("log/1/1", b"another") is CreateResult.EXISTS
    assert await store.create("log/1/1", BODY) is CreateResult.EXISTS
    assert await store.read("log/1/1") == BODY


async def test_one_of_many_concurrent_creates_succeeds(store: ObjectStore) -> None:
    bodies = [str(number).encode() * 3000 for number in range(12)]
    answers = await asyncio.gather(*(store.create("slot", body) for body in bodies))
    assert answers.count(CreateResult.CREATED) == 1
    assert answers.count(CreateResult.EXISTS) == 11
    assert await store.read("slot") == bodies[answers.index(CreateResult.CREATED)]


async def test_an_object_that_was_never_written_is_absent(store: ObjectStore) -> None:
    assert await store.read("nothing") is ABSENT
    assert await store.read("nothing", start=5) is ABSENT
    assert await store.read("nothing", start=5, length=0) is ABSENT


async def test_ranges_are_read(store: ObjectStore) -> None:
    await store.create("ranges", BODY)
    for start in (0, 1, 4095, len(BODY) - 1, len(BODY), len(BODY) + 5):
        for length in (None, 0, 1, 700, len(BODY), 1 << 30):
            expected = BODY[start:] if length is None else BODY[start : start + length]
            assert await store.read("ranges", start=start, length=length) == expected, (start, length)


async def test_an_empty_object_exists(store: ObjectStore) -> None:
    assert await store.create("empty", b"") is CreateResult.CREATED
    assert await store.create("empty", b"") is CreateResult.EXISTS
    assert await store.read("empty") == b""


async def test_large_objects_are_created_conditionally(store: ObjectStore) -> None:
    """Client libraries may split an upload of this size, which would lose the condition."""
    body = BODY * 1200
    assert await store.create("packs/large", body) is CreateResult.CREATED
    assert await store.create("packs/large", body[1:]) is CreateResult.EXISTS
    assert await store.write("packs/written", body) is None
    assert await store.read("packs/written") == body
    assert await store.read("packs/large", start=len(body) - 3) == body[-3:]


async def test_a_write_replaces_the_object(store: ObjectStore) -> None:
    for body in (b"first", b"second", b""):
        assert await store.write("beacons/a", body) is None
        assert await store.read("beacons/a") == body
    assert await store.create("beacons/a", b"x") is CreateResult.EXISTS


async def test_a_listing_is_sorted_complete_and_limited_to_the_prefix(store: ObjectStore) -> None:
    assert await store.list("log") == Page((), last=True)
    keys = ["log/2/1", "log/10/1", "log/10/10", "log/10/2", "logs/1", "log-book", "wal/1/1"]
    for size, key in enumerate(keys):
        await store.create(key, bytes(size))
    inside = tuple(sorted((ListedObject(key, size) for size, key in enumerate(keys[:4])), key=lambda one: one.key))
    assert await store.list("log") == Page(inside, last=True)
    assert await store.list("log/") == Page(inside, last=True)
    everything = await store.list("")
    assert isinstance(everything, Page)
    assert [one.key for one in everything.objects] == sorted(keys)


async def test_a_listing_can_start_after_any_key(store: ObjectStore) -> None:
    keys = [f"log/{number:02}" for number in range(10)]
    for key in keys:
        await store.create(key, b"x")
    for limit in (1, 3, 10, 11):
        for after, rest in (("", keys), ("log/04", keys[5:]), ("log/044", keys[5:]), ("log/99", [])):
            page = await store.list("log", after=after, limit=limit)
            assert isinstance(page, Page)
            assert [one.key for one in page.objects] == rest[:limit]
            assert page.last or len(rest) >= limit  # a full page may be the last one without saying so
            assert not page.last or len(rest) <= limit


async def test_a_delete_takes_effect_immediately_and_ignores_missing_keys(store: ObjectStore) -> None:
    for key in ("a/1", "a/2", "a/3"):
        await store.create(key, b"x")
    assert await store.delete([]) is None
    assert await store.delete(["a/0", "a/1", "never/there"]) is None
    assert await store.read("a/1") is ABSENT
    assert await store.delete(["a/1", "a/2"]) is None
    page = await store.list("a")
    assert isinstance(page, Page)
    assert [one.key for one in page.objects] == ["a/3"]
    assert await store.create("a/1", b"again") is CreateResult.CREATED
