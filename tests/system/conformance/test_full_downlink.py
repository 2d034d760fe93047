"""Reads from three stores over one real slow line: each byte crosses it about once, and a queue is no dead store."""

from __future__ import annotations

import asyncio
import os
import uuid
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from tests.support.line import Line, office_line
from tests.support.storage.store_servers import Server
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.object_keys import slot_key
from threefold.storage.quorum.requests import Answers, FanOut, Procedure, Read
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import ABSENT, CreateResult, ObjectStore

Stores = dict[str, ObjectStore]

_PREFIX = uuid.uuid4().hex


def _through(line: Line, own: Server) -> ObjectStore:
    endpoint = line.through(own.config.endpoint or "")
    return open_store(replace(own.config, url=f"{own.config.url}/{_PREFIX}", endpoint=endpoint))


@pytest.fixture
async def stores(own: Server, line: Line) -> AsyncIterator[Stores]:
    """Three clients of one bucket, which therefore have the same objects."""
    opened = {name: _through(line, own) for name in ("S1", "S2", "S3")}
    yield opened
    for store in opened.values():
        await store.close()


async def _stored(stores: Stores, keys: list[str], size: int) -> bytes:
    body = os.urandom(size)
    for key in keys:
        assert await stores["S1"].create(key, body) is CreateResult.CREATED
    return body


async def _accept(body: bytes) -> bytes:
    return body


def _two_copies(stores: Stores, keys: list[str]) -> Procedure[list[int]]:
    """Waits for two copies of each object, as a walk of the log does, and returns how many it has got."""
    requests = tuple(Read(store, key) for key in keys for store in stores)

    def copies(answers: Answers) -> list[int]:
        found = [requests[place].key for place, answer in answers.items() if isinstance(answer, bytes)]
        return [found.count(key) for key in keys]

    return copies((yield FanOut(requests, lambda answers: min(copies(answers)) >= 2)))


async def test_a_hedged_read_is_withdrawn_from_a_full_line(stores: Stores, line: Line) -> None:
    body, notes = await _stored(stores, ["packs/hedged"], 4_000_000), list[str]()
    line.down.shape(8, queue_s=0.1)
    assert await Reader(stores, SystemClock(), notes.append).read("packs/hedged", _accept) == body
    assert line.down.sent_bytes() < 1.8 * len(body)
    assert not notes


@pytest.mark.slow
async def test_a_slow_store_is_not_taken_for_a_full_line(stores: Stores, line: Line, own: Server) -> None:
    body = await _stored(stores, ["packs/slow"], 4_000_000)
    with office_line() as its_own:
        await stores["S1"].close()
        stores["S1"] = _through(its_own, own)
        its_own.down.shape(0.5)
        line.down.shape(8, queue_s=0.1)
        assert await Reader(stores, SystemClock(), lambda _: None).read("packs/slow", _accept) == body
        assert its_own.down.sent_bytes() < len(body) / 2


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 2])
async def test_a_procedure_gets_the_copies_that_it_needs_however_long_they_take(
    stores: Stores, line: Line, copies: int
) -> None:
    keys = [slot_key(copies, slot) for slot in range(1, 9)]
    body = await _stored(stores, keys, 1_000_000)
    line.down.shape(8, queue_s=0.1, loss=0.005)
    driver = Driver(stores, SystemClock(), one_copy=copies == 1)
    assert min(await driver.run(_two_copies(stores, keys), timeout_s=5)) == copies
    assert line.down.sent_bytes() < (copies + 0.7) * len(keys) * len(body)


@pytest.mark.slow
async def test_an_entry_that_is_read_again_comes_from_further_stores(stores: Stores, line: Line) -> None:
    """The first copy may be damaged."""
    keys = [slot_key(3, 1)]
    await _stored(stores, keys, 2_000_000)
    line.down.shape(8, queue_s=0.1)

    def twice() -> Procedure[list[int]]:
        return (yield from _two_copies(stores, keys)) + (yield from _two_copies(stores, keys))

    assert await Driver(stores, SystemClock(), one_copy=True).run(twice()) == [1, 2]


@pytest.mark.slow
async def test_stores_behind_a_deep_queue_answer_in_time(stores: Stores, line: Line) -> None:
    line.up.shape(2, queue_s=10)  # it loses no packet
    uploads = asyncio.gather(*(stores["S1"].create(f"packs/queue-{n}", bytes(40_000)) for n in range(30)))
    await until(lambda: CONNECTIONS.delay_s() > 1.5, "full queue")
    answers = await answers_before_deadline(stores, lambda store: store.read("beacons/none"))
    uploads.cancel()
    await asyncio.gather(uploads, return_exceptions=True)
    assert answers == dict.fromkeys(stores, ABSENT)
