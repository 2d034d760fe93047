"""Changes that arrive while a slot is in flight share the next slot, and wait at most for the given time."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from threefold.kernel.clock import SystemClock
from threefold.quorum.appender import Appender
from threefold.quorum.driver import Driver, LogWriter
from threefold.quorum.objects import Codec
from threefold.stores.memory import MemoryStore


def _writer(unsettled: int) -> tuple[LogWriter, Any]:
    appender = SimpleNamespace(unsettled=unsettled, settled=0, buffered=0)
    codec = cast("Codec", SimpleNamespace(fork=lambda: None))
    driver = Driver({"S1": MemoryStore("S1")}, SystemClock())
    return LogWriter(driver, cast("Appender", appender), codec, SystemClock(), lambda _: None), appender


async def test_without_a_slot_in_flight_there_is_no_wait() -> None:
    writer, _ = _writer(unsettled=0)
    wait = writer.wait_settled(60)
    with pytest.raises(StopIteration):
        wait.send(None)


async def test_the_wait_ends_after_the_given_time() -> None:
    writer, _ = _writer(unsettled=1)
    loop = asyncio.get_running_loop()
    began = loop.time()
    await asyncio.wait_for(writer.wait_settled(0.05), 5)
    assert 0.04 <= loop.time() - began < 2


async def test_a_fenced_writer_does_not_wait() -> None:
    writer, _ = _writer(unsettled=1)
    writer.fenced.set()
    await asyncio.wait_for(writer.wait_settled(60), 1)
