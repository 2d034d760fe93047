"""`threefold snapshot` directly after the first start of `threefold protect`."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.failover.samples import leader_status
from tests.support.storage.memory import MemoryStore
from threefold.cli.snapshot.run import _leader
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.protect.reports.leader_beacon import PERIOD_S, write_leader

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
def parts():
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    return SimpleNamespace(stores=stores, keyring=Keyring(bytes(32)), clock=SystemClock())


async def test_the_first_beacon_is_awaited(parts):
    status = leader_status()
    waiting = asyncio.create_task(_leader(parts))
    await parts.clock.sleep(PERIOD_S)
    await write_leader(parts.stores, status, parts.keyring, parts.clock)
    assert await waiting == status


async def test_the_wait_ends_without_a_draas_server(parts):
    with pytest.raises(Unavailable, match="no protection service has reported"):
        await _leader(parts)
