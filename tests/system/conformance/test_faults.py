"""Real servers with network failures: every failure is Unknown, and a read shows whether a create was executed."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import obstore
import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.storage.store_servers import Server
from tests.support.waiting import HANG_S, Polls, next_poll
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT, CreateResult, ObjectStore, Page, Unknown


@pytest.fixture(params=["azurite", "own", "seaweedfs"])
def server(request: pytest.FixtureRequest) -> Server:
    found: Server = request.getfixturevalue(request.param)
    return found


@pytest.fixture
def proxy(server: Server) -> Iterator[FaultProxy]:
    with FaultProxy(server.port) as proxy:
        yield proxy


@pytest.fixture
def store(server: Server, proxy: FaultProxy) -> ObjectStore:
    config = server.through(proxy.port)
    return open_store(replace(config, url=f"{config.url}/{uuid.uuid4().hex}", log_timeout=60))


@contextmanager
def short_timeouts(store: ObjectStore) -> Iterator[None]:
    """Shorten the timeouts for requests that get no answer. All others must also succeed on a slow machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "_log_timeout", 0.5)
        patch.setattr(store, "_bulk_timeout", 2.0)
        yield


async def test_after_a_lost_reply_the_object_exists(store: ObjectStore, proxy: FaultProxy) -> None:
    proxy.do(Fault.LOSE_REPLY, times=1)
    assert isinstance(await store.create("log/1", b"ours"), Unknown)
    assert await store.read("log/1") == b"ours"

    proxy.do(Fault.LOSE_REPLY, times=1)
    assert await create_confirmed(store, "log/2", b"ours") == Stored()
    assert await create_confirmed(store, "log/2", b"ours") == Stored()
    assert await create_confirmed(store, "log/2", b"another") == KeyTaken(b"ours")


async def test_no_request_is_sent_twice(store: ObjectStore, proxy: FaultProxy) -> None:
    """If the client library retried a create, its own object would make the second one fail."""
    await store.read("format")  # before the first reply, the client also checks for redirects
    for fault in (Fault.LOSE_REPLY, Fault.CUT, Fault.ANSWER):
        proxy.do(fault, status=500)
        before = proxy.requests
        assert isinstance(await store.create(f"log/{fault.value}", b"x"), Unknown)
        assert proxy.requests <= before + 1
        proxy.heal()


@pytest.mark.parametrize(("status", "code"), [(503, "SlowDown"), (500, "InternalError"), (403, "AccessDenied")])
async def test_server_errors_are_unknown_for_every_operation(
    store: ObjectStore, proxy: FaultProxy, status: int, code: str
) -> None:
    proxy.do(Fault.ANSWER, status=status, code=code)
    for answer in await _all_operations(store):
        assert isinstance(answer, Unknown)
        assert f"answered {status} {code}" in answer.reason


@pytest.mark.parametrize("code", ["ConditionalRequestConflict", "ContainerBeingDeleted", ""])
async def test_status_409_does_not_prove_that_the_object_exists(
    store: ObjectStore, proxy: FaultProxy, code: str
) -> None:
    proxy.do(Fault.ANSWER, times=1, status=409, code=code)
    assert isinstance(await store.create("log/1", b"ours"), Unknown)
    proxy.do(Fault.ANSWER, times=1, status=409, code=code)
    assert isinstance(await create_confirmed(store, "log/1", b"ours"), Unknown)
    assert await create_confirmed(store, "log/1", b"ours") == Stored()


async def test_a_missing_bucket_is_not_an_empty_store(server: Server) -> None:
    store = open_store(replace(server.config, url=server.config.url.replace("crm-dr", "not-there")))
    for answer in await _all_operations(store):
        assert isinstance(answer, Unknown)
        assert "404" in answer.reason or "403" in answer.reason  # SeaweedFS refuses access to a missing bucket


async def test_status_404_without_a_code_does_not_prove_absence(store: ObjectStore, proxy: FaultProxy) -> None:
    """It can come from a gateway or a wrong address."""
    proxy.do(Fault.ANSWER, status=404)
    for answer in await _all_operations(store):
        assert isinstance(answer, Unknown)


async def test_without_any_reply_the_result_is_unknown_after_the_timeout(store: ObjectStore, proxy: FaultProxy) -> None:
    proxy.do(Fault.BLACK_HOLE)
    for request in (
        lambda: store.create("log/1", b"x"),
        lambda: store.write("beacons/1", b"x"),
        lambda: store.read("log/1"),
        lambda: store.read("packs/of-any-size"),
    ):
        began = time.monotonic()
        with short_timeouts(store):
            answer = await request()
        assert isinstance(answer, Unknown)
        assert "did not answer in time" in answer.reason
        assert time.monotonic() - began > 0.4
    began = time.monotonic()
    with short_timeouts(store):
        assert isinstance(await store.create("packs/1", bytes(2 << 20)), Unknown)
    assert time.monotonic() - began > 1.5
    proxy.heal()
    assert await store.read("log/1") is ABSENT


@pytest.mark.parametrize("key", ["log/1", "switches/1"])
async def test_an_incomplete_body_is_unknown(store: ObjectStore, proxy: FaultProxy, key: str) -> None:
    assert await store.read(key) is ABSENT
    assert await store.create(key, b"x" * 9000) is CreateResult.CREATED
    proxy.do(Fault.HALF_BODY, times=1)
    assert isinstance(await store.read(key), Unknown)
    assert await store.read(key) == b"x" * 9000


async def test_polling_over_direct_connections_gives_only_definite_answers(
    store: ObjectStore, server: Server, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await store.read("format") is ABSENT  # the first answer, which always comes through obstore
    if server.config.url.startswith("s3:"):
        monkeypatch.delattr(obstore, "get_async")
    assert await store.read("switches/1") is ABSENT
    for status, code in ((404, ""), (404, "NoSuchBucket"), (403, "AccessDenied"), (503, "SlowDown")):
        proxy.do(Fault.ANSWER, status=status, code=code)
        assert isinstance(await store.read("switches/1"), Unknown)
        assert isinstance(await store.write("beacons/1", b"x"), Unknown)
    for fault in (Fault.BLACK_HOLE, Fault.CUT, Fault.LOSE_REPLY):
        proxy.do(fault)
        with short_timeouts(store):
            assert isinstance(await store.read("switches/1"), Unknown)
            assert isinstance(await store.write("beacons/1", b"x"), Unknown)
    proxy.heal()
    for body in (b"first", bytes(range(256)) * 8192):
        # A pool can still hold a connection that the proxy has cut. The answer is then Unknown, which is correct.
        async for _ in Polls("definite answers"):
            written, answer = await store.write("beacons/a b", body), await store.read("beacons/a b")
            if written is None and not isinstance(answer, Unknown):
                break
        assert answer == body


async def test_a_late_first_byte_is_accepted_until_the_timeout(store: ObjectStore, proxy: FaultProxy) -> None:
    proxy.do(Fault.SLOW_FIRST, times=1, seconds=0.2)
    assert await store.create("log/1", b"x") is CreateResult.CREATED
    proxy.do(Fault.SLOW_FIRST, seconds=HANG_S)
    with short_timeouts(store):
        assert isinstance(await store.create("log/2", b"ours"), Unknown)
    proxy.heal()
    assert await create_confirmed(store, "log/2", b"ours") == Stored()


async def test_a_stalled_body_is_unknown_after_the_timeout(store: ObjectStore, proxy: FaultProxy) -> None:
    assert await store.create("log/1", b"x" * 200_000) is CreateResult.CREATED
    proxy.do(Fault.STALL)
    began = time.monotonic()
    with short_timeouts(store):
        assert isinstance(await store.read("log/1"), Unknown)
    assert time.monotonic() - began > 0.4
    proxy.heal()
    assert await store.read("log/1") == b"x" * 200_000


async def test_an_error_with_a_damaged_code_is_unknown(store: ObjectStore, proxy: FaultProxy) -> None:
    """The correct code would prove that the object is absent."""
    proxy.do(Fault.ANSWER, times=1, status=404, code="NoSuchKex")
    assert isinstance(await store.read("log/1"), Unknown)


async def test_a_stale_listing_does_not_affect_reads(store: ObjectStore, proxy: FaultProxy) -> None:
    """Listings are hints. Only reads are reliable."""
    assert await store.list("log") == Page((), last=True)
    assert await store.create("log/1", b"x") is CreateResult.CREATED
    proxy.do(Fault.STALE_LIST, times=1)
    assert await store.list("log") == Page((), last=True)
    page = await store.list("log")
    assert isinstance(page, Page)
    assert [each.key for each in page.objects] == ["log/1"]
    assert await store.read("log/1") == b"x"


async def test_requests_succeed_after_the_connection_is_restored(store: ObjectStore, proxy: FaultProxy) -> None:
    assert await store.create("log/1", b"x") is CreateResult.CREATED
    proxy.do(Fault.CUT)
    for answer in await _all_operations(store):
        assert isinstance(answer, Unknown)
    proxy.heal()
    assert await store.read("log/1") == b"x"
    assert isinstance(await store.list("log"), Page)


async def test_a_slow_connection_is_accepted_until_the_timeout(store: ObjectStore, proxy: FaultProxy) -> None:
    proxy.do(Fault.DELAY, seconds=0.2)
    assert await store.create("log/1", b"x") is CreateResult.CREATED
    proxy.do(Fault.DELAY, seconds=HANG_S)
    with short_timeouts(store):
        assert isinstance(await store.read("log/1"), Unknown)


async def _all_operations(store: ObjectStore) -> list[object]:
    return [
        await store.create("log/9", b"x"),
        await store.write("beacons/9", b"x"),
        await store.read("log/9"),
        await store.read("log/9", start=1, length=2),
        await store.list("log"),
        await store.delete(["log/9", "log/8"]),
    ]


async def test_surplus_connections_are_closed(server: Server, proxy: FaultProxy) -> None:
    """A burst of creates opens many connections. The server could reach its limit, and close some that are in use."""
    config = server.through(proxy.port)
    store = open_store(replace(config, url=f"{config.url}/{uuid.uuid4().hex}", log_timeout=60))
    for burst in range(3):
        made = await asyncio.gather(*(store.create(f"log/{burst}-{n}", b"x") for n in range(30)))
        assert made == [CreateResult.CREATED] * 30
    async with asyncio.timeout(HANG_S):
        while len(proxy.links) > 30:  # obstore keeps its pool of up to 30 connections
            await next_poll()
