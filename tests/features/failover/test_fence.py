"""The fence of a switch counts a store's answers only if the store kept its data meanwhile."""

from __future__ import annotations

import pytest

from tests.support.storage.stored_data import CLOCK, KEYRING, LOG, SEGMENT, create_stored_data
from threefold.features.failover.switching.switch import set_fence
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.store_status import Format


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("admitted_again", [False, True])
async def test_a_store_that_loses_its_data_during_the_fence_fails_it(admitted_again: bool) -> None:
    env = await create_stored_data(epochs=1, snapshots=0)
    lost = env.stores["S1"].objects

    async def lose_data(*_: object) -> bytes:
        lost.clear()
        if admitted_again:
            lost[object_keys.FORMAT] = Format(LOG, KEYRING.key_id, "another disk", SEGMENT, SEGMENT).encode()
        return b""

    with pytest.raises(Unavailable, match="S1 lost its data"):
        await set_fence(env.stores, KEYRING, CLOCK, lose_data, EntryCache())
