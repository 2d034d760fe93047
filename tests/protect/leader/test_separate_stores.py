"""A new log needs proof that its stores are separate."""

from unittest.mock import AsyncMock

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.protect.leader.log_init import require_separate
from threefold.storage.stores.store import Unknown


async def test_a_time_out_does_not_show_that_two_stores_are_separate():
    stores = {name: MemoryStore(name) for name in ("S1", "S2")}
    stores["S2"].create = stores["S2"].read = AsyncMock(return_value=Unknown("time-out"))
    with pytest.raises(Unavailable, match="S2"):
        await require_separate(stores, SystemClock())
