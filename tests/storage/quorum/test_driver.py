"""The driver continues while a procedure makes progress, limits its requests, and stops after a timeout."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import HANG_S, delay, delay_thread, forever, next_poll
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.quorum.objects import Codec, CompressedWal, Header, ObjectKind
from threefold.storage.quorum.requests import FanOut, Pause, Procedure, Read
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.writer_limits import AppenderLimits
from threefold.storage.stores.store import ABSENT, Gone, Unknown

_TIMEOUT_S = 0.5


class _SlowStore(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await delay(0.1)
        return Unknown("no reply") if key == "silent" else await super().read(key, start=start, length=length)


def _read(keys: Iterator[str]) -> Procedure[str]:
    for key in keys:
        yield FanOut((Read("S1", key),))
        if key == "silent":
            yield Pause(0.01)
    return "read"


@pytest.mark.usefixtures("virtual_time")
async def test_a_long_log_on_a_slow_store_is_read_completely() -> None:
    driver = Driver({"S1": _SlowStore("S1")}, SystemClock())
    slots = (f"log/00000001/{slot:012x}" for slot in range(10))
    assert await driver.run(_read(slots), timeout_s=_TIMEOUT_S) == "read"


@pytest.mark.usefixtures("virtual_time")
async def test_a_procedure_without_progress_times_out() -> None:
    driver = Driver({"S1": _SlowStore("S1")}, SystemClock())
    with pytest.raises(Unavailable, match="S1: no reply"):
        await driver.run(_read(iter(["silent"] * 1000)), timeout_s=_TIMEOUT_S)


def _read_formats_for_ever() -> Procedure[None]:
    while True:
        yield FanOut(tuple(Read(name, "format") for name in ("S1", "S2", "S3")))
        yield Pause(0.01)


@pytest.mark.usefixtures("virtual_time")
async def test_an_empty_store_is_not_reported_as_silent() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    await stores["S3"].create("format", b"{}")
    with pytest.raises(Unavailable, match=r"S1 and S2 answer, but are empty$"):
        await Driver(stores, SystemClock()).run(_read_formats_for_ever(), timeout_s=_TIMEOUT_S)


class _Refusing(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("403 SignatureDoesNotMatch")


@pytest.mark.usefixtures("virtual_time")
async def test_two_empty_stores_do_not_hide_the_error_of_the_third() -> None:
    stores = {"S1": MemoryStore("S1"), "S2": _Refusing("S2"), "S3": MemoryStore("S3")}
    with pytest.raises(Unavailable, match="S1: answers, but is empty; S2: 403 SignatureDoesNotMatch; S3: answers"):
        await Driver(stores, SystemClock()).run(_read_formats_for_ever(), timeout_s=_TIMEOUT_S)


class _Hanging(MemoryStore):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.requests_started, self.in_flight = 0, 0

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        self.requests_started += 1
        self.in_flight += 1
        try:
            await forever()
        finally:
            self.in_flight -= 1
        return ABSENT


@pytest.mark.usefixtures("virtual_time")
async def test_reads_of_a_hanging_store_are_limited() -> None:
    """Each read needs a connection, of which a process has about 1000. The procedure continues with two stores."""
    hanging = _Hanging("S3")
    driver = Driver({"S1": MemoryStore("S1"), "S2": MemoryStore("S2"), "S3": hanging}, SystemClock())

    def walk() -> Procedure[str]:
        for stride in range(20):
            slots = [f"log/00000001/{stride:06x}{slot:06x}" for slot in range(100)]
            requests = tuple(Read(store, slot) for slot in slots for store in ("S1", "S2", "S3"))
            yield FanOut(requests, lambda answers: len(answers) >= 200)
        return "read"

    assert await driver.run(walk(), timeout_s=5) == "read"
    await asyncio.sleep(0)
    assert hanging.requests_started == 2000
    assert hanging.in_flight <= 128


class _Resuming(MemoryStore):
    """A store that hangs until `awake` is set."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.awake = asyncio.Event()

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await self.awake.wait()
        return await super().read(key, start=start, length=length)


def _each(steps: int) -> Procedure[list[int]]:
    """The number of replies in each step. Two of three are enough, and the third has 0.2 s more."""
    counts = []
    for step in range(steps):
        reads = tuple(Read(store, f"key-{step}") for store in ("S1", "S2", "S3"))
        answers = yield FanOut(reads, lambda answers: len(answers) >= 2, grace=0.2)
        counts.append(len(answers))
    return counts


@pytest.mark.usefixtures("virtual_time")
async def test_a_hanging_store_is_waited_for_only_once_until_it_answers() -> None:
    hangs = _Resuming("S3")
    driver = Driver({"S1": MemoryStore("S1"), "S2": MemoryStore("S2"), "S3": hangs}, SystemClock())
    began = asyncio.get_running_loop().time()
    assert await driver.run(_each(20)) == [2] * 20
    assert asyncio.get_running_loop().time() - began < 1  # waiting in every step would take 4 s
    hangs.awake.set()
    await asyncio.sleep(0.05)  # the late replies arrive
    assert await driver.run(_each(3)) == [3] * 3


class _CheckedCodec(Codec):
    """A codec that is slow for bundles and segments, and detects concurrent use."""

    concurrent = False
    bundles = segments = 0

    def __init__(self) -> None:
        super().__init__(Keyring(bytes(32)), 7)
        self._users = 0

    def fork(self) -> Codec:
        return _CheckedCodec()

    def compress(self, payload: bytes) -> bytes:
        with self._in_use():
            return super().compress(payload)

    def encode_parts(self, header: Header, parts: Sequence[bytes | CompressedWal]) -> bytes:
        _CheckedCodec.bundles += header.kind is ObjectKind.BUNDLE
        _CheckedCodec.segments += header.kind is ObjectKind.SEGMENT
        with self._in_use():
            delay_thread(0.05)
        return super().encode_parts(header, parts)

    @contextmanager
    def _in_use(self) -> Iterator[None]:
        self._users += 1
        _CheckedCodec.concurrent |= self._users > 1
        try:
            yield
        finally:
            self._users -= 1


async def test_bundles_and_segments_are_never_encoded_with_one_codec_concurrently() -> None:
    """Two threads in one compressor can crash the process or damage a segment."""
    scope = Scope(("S1", "S2", "S3"), _CheckedCodec(), "0a" * 16, segment_bytes=64, bundle_slots=2)
    first = scope.codec.encode(Header(ObjectKind.START, 1, 0, scope.writer, 1, Lsn(0), Lsn(0)), encode_start((), b""))
    appender = Appender(scope, first, (), Lsn(0), AppenderLimits(entry_bytes=8))
    stores = {name: MemoryStore(name) for name in scope.stores}
    writer = LogWriter(Driver(stores, SystemClock()), appender, scope.codec, SystemClock(), lambda _: None)
    writer.offer(bytes(64 * 8))
    async with asyncio.timeout(HANG_S):
        while not appender.idle:
            await next_poll(0.01)
    assert _CheckedCodec.bundles > 10
    assert _CheckedCodec.segments > 5
    assert not _CheckedCodec.concurrent
    await writer.close()
