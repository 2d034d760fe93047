"""The fence of a switch, when a store is emptied while the other holder of the last entry is silent."""

import pytest

from tests.support.storage.stored_data import CLOCK, KEYRING, EpochWriter, create_stored_data, keys_of
from threefold.engine.failover.switching import fence
from threefold.kernel.errors import Unavailable
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.stores.store import Unknown


async def test_the_next_attempt_still_finds_the_confirmed_entry(monkeypatch) -> None:
    system = await create_stored_data(epochs=1, snapshots=0)
    leader = await EpochWriter(system.stores).begin()
    await system.write(leader, 300)
    await leader.end()
    confirmed = (await read_extent(system.stores, KEYRING, CLOCK)).end
    system.stores["S3"].objects.pop(keys_of(system.stores, "log/")[-1], None)
    take_over = fence.fence

    async def times_out(*_, **__):
        return Unknown("timed out")

    def with_two_faults(scope):
        system.stores["S1"].objects.clear()
        for request in ("read", "create"):
            monkeypatch.setattr(system.stores["S2"], request, times_out)
        return take_over(scope)

    async def no_surplus(*_):
        monkeypatch.undo()
        return b""

    monkeypatch.setattr(fence, "fence", with_two_faults)
    with pytest.raises(Unavailable, match="S1 lost its data"):
        await fence.set_fence(system.stores, KEYRING, CLOCK, no_surplus, EntryCache())
    assert (await fence.set_fence(system.stores, KEYRING, CLOCK, no_surplus, EntryCache())).end == confirmed
