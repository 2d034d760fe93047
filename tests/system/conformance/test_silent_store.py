"""Large transfers with real servers: one server is suspended during the transfer, the other is slow."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Iterator
from typing import TypeVar

import psutil
import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.storage import store_servers as servers
from tests.support.storage.store_servers import Server
from threefold.storage.stores.opening import open_store
from threefold.storage.stores.store import CreateResult, Unknown

T = TypeVar("T")
_LARGE = bytes(8 << 20)
_SLOW_S = 14.0  # longer than the timeout for a silent store


async def _timed(request: Awaitable[T]) -> tuple[T, float]:
    began = time.monotonic()
    return await request, time.monotonic() - began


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
        direct, stalled = open_store(stopped.config), open_store(stopped.through(stalling.port))
        assert await direct.create("packs/1", _LARGE) is CreateResult.CREATED

        delaying.do(Fault.DELAY, times=1, seconds=_SLOW_S)
        slow_upload = asyncio.create_task(open_store(slow.through(delaying.port)).create("packs/1", _LARGE))
        stalling.do(Fault.STALL, times=1)
        download = asyncio.create_task(_timed(stalled.read("packs/1")))
        while not stalling.stalled:
            await asyncio.sleep(0.01)
        process = psutil.Process(stopped.process.pid)
        process.suspend()
        try:
            answers = await asyncio.gather(download, _timed(direct.create("packs/2", _LARGE)))
        finally:
            process.resume()

        for answer, seconds in answers:
            assert isinstance(answer, Unknown)
            assert "did not answer in time" in answer.reason
            assert 8 < seconds < 15
        assert await slow_upload is CreateResult.CREATED
        assert delaying.requests > 3, "no small request checked the slow store"
