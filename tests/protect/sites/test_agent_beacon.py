"""When `threefold failover` concludes that a site has no agent."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from tests.support.failover.samples import agent_status
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import KEYRING, NAMES
from tests.support.waiting import delay, forever
from threefold.kernel.clock import SystemClock
from threefold.protect.sites.agent_beacon import PERIOD_S, wait_for_agent, write_agent

pytestmark = pytest.mark.usefixtures("virtual_time")
CLOCK = SystemClock()


class StallingStore(MemoryStore):
    """Never answers the reads with these numbers."""

    def __init__(self, name: str, stalls: range) -> None:
        super().__init__(name)
        self.stalls, self.reads = stalls, 0

    async def read(self, key: str, **part: int):
        self.reads += 1
        if self.reads in self.stalls:
            await forever()
        return await super().read(key, **part)


@pytest.mark.parametrize(("stalls", "found"), [(range(1, 3), True), (range(2, 4), True), (range(1000), False)])
async def test_a_read_without_an_answer_is_repeated_until_the_timeout(stalls: range, found: bool) -> None:
    stores = {name: StallingStore(name, stalls) for name in NAMES}

    async def agent() -> None:
        for beat in count(1):
            await delay(PERIOD_S)
            await write_agent(stores, agent_status(beat=beat), KEYRING, CLOCK)

    await write_agent(stores, agent_status(), KEYRING, CLOCK)
    running = asyncio.create_task(agent())
    status = await wait_for_agent(stores, "cloud", KEYRING, CLOCK)
    running.cancel()
    assert (status is not None) == found


async def test_a_site_without_a_beacon_needs_one_read() -> None:
    stores = {name: StallingStore(name, range(0)) for name in NAMES}
    assert await wait_for_agent(stores, "cloud", KEYRING, CLOCK) is None
    assert max(each.reads for each in stores.values()) == 1
