"""Each client's connections are found and paced, with real servers behind a router with a deep queue."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from tests.support.line import missing_requirement, office_line
from tests.support.storage.files import KEYRING
from tests.support.storage.store_servers import own
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.storage.files.set_stores import SetStores
from threefold.storage.line.sharing import the_line
from threefold.storage.stores.copy_order import create_in_background
from threefold.storage.stores.open_store import open_store

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())


@pytest.fixture
def server():
    with own() as running:
        yield running


@pytest.fixture
async def office(server):
    async with AsyncExitStack() as stack:
        line = stack.enter_context(office_line())
        line.up.shape(10, queue_s=2)
        config = replace(server.config, endpoint=line.through(server.config.endpoint))
        names = ("S1", "S2", "S3")
        stores = {name: open_store(replace(config, name=name, url=f"{config.url}/{name}")) for name in names}
        for store in stores.values():
            stack.push_async_callback(store.close)
        yield line, stores


@pytest.mark.parametrize("client", ["direct", "obstore"])
async def test_a_background_create_yields_to_the_queue(office, client):
    _, stores = office
    if client == "obstore":
        stores["S1"]._direct = None
    creating = asyncio.create_task(create_in_background(stores["S1"], "packs/1", bytes(16_000_000)))
    await until(lambda: creating.done() or the_line().yielded_s, "a limit")
    assert not creating.done()
    creating.cancel()


async def test_two_copies_cross_the_line_before_the_third(office):
    line, stores = office
    body = bytes(1_000_000)
    files = SetStores(stores, KEYRING, SystemClock(), "files")
    assert await files.put("entry", body)
    assert line.up.sent_bytes() < 2.6 * len(body)
    await until(lambda: not the_line().route(stores["S3"]).running, "the third copy")
    assert await stores["S3"].read("entry") == body
    assert line.up.sent_bytes() < 3.45 * len(body)
