"""Large transfers with real servers: one server is suspended during the transfer, the other is slow."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace

import psutil
import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.storage import store_servers as servers
from tests.support.storage.store_servers import Server
from tests.support.waiting import until
from threefold.storage.stores import time_limits
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import CreateResult, Unknown

_LARGE = bytes(8 << 20)
_SLOW_S = 3.0  # longer than the timeout for a silent store


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/storage/stores/test_time_limits.py tests the real times."""
    for name in ("WATCH_AFTER_S", "REQUEST_INTERVAL_S", "SILENCE_MAX_S"):
        monkeypatch.setattr(time_limits, name, getattr(time_limits, name) / 10)


@pytest.fixture
def slow() -> Iterator[Server]:
    with servers.own() as server:
        yield server


@pytest.fixture
def stopped() -> Iterator[Server]:
    with servers.own() as server:
        yield server


async def test_a_suspended_store_ends_large_transfers_and_a_slow_one_does_not(slow: Server, stopped: Server) -> None:
    with FaultProxy(stopped.port) as stalling, FaultProxy(slow.port) as delaying:
        assert stopped.process is not None
        direct, stalled = (
            open_store(replace(config, log_timeout=0.5, bulk_timeout=3600))
            for config in (stopped.config, stopped.through(stalling.port))
        )
        assert await open_store(stopped.config).create("packs/1", _LARGE) is CreateResult.CREATED

        delaying.do(Fault.DELAY, times=1, seconds=_SLOW_S)
        slow_upload = asyncio.create_task(open_store(slow.through(delaying.port)).create("packs/1", _LARGE))
        stalling.do(Fault.STALL, times=1)
        download = asyncio.create_task(stalled.read("packs/1"))
        await until(lambda: stalling.stalled, "stalled download")
        process = psutil.Process(stopped.process.pid)
        process.suspend()
        try:
            answers = await asyncio.gather(download, direct.create("packs/2", _LARGE))
        finally:
            process.resume()

        for answer in answers:
            assert isinstance(answer, Unknown)
            assert "did not answer in time" in answer.reason
        assert await slow_upload is CreateResult.CREATED
        assert delaying.requests > 1, "no small request checked the slow store"
