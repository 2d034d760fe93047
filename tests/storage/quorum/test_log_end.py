"""One store cannot delay the check of the log's end for long."""

import asyncio

import pytest

from tests.support.storage.stored_data import CLOCK, KEYRING, create_stored_data
from threefold.storage.quorum.object_keys import slot_key
from threefold.storage.quorum.recovery_reader import read_extent


@pytest.mark.usefixtures("virtual_time")
async def test_a_listed_entry_that_never_arrives_stops_no_reader(monkeypatch):
    here = await create_stored_data()
    whole = await read_extent(here.stores, KEYRING, CLOCK)
    store, key = here.stores["S1"], slot_key(whole.epoch, 9999)
    store.objects[key] = bytes(1000)
    read, asked = store.read, asyncio.Event()

    async def stalling(wanted, **part):
        if wanted == key:
            asked.set()
            await CLOCK.sleep(3600)
        return await read(wanted, **part)

    monkeypatch.setattr(store, "read", stalling)
    assert (await read_extent(here.stores, KEYRING, CLOCK, checks_end=True)).end == whole.end
    assert asked.is_set()
