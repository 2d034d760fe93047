"""A take-over while one store hangs. Entries that only one other store has must not cost a timeout each."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import WINDOW
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.takeover import take_over
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import CreateResult, Gone, Page, Unknown

pytestmark = pytest.mark.usefixtures("virtual_time")

_STORES = ("S1", "S2", "S3")
_TIMEOUT_S = 2.0


class _Hanging(MemoryStore):
    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        await asyncio.sleep(_TIMEOUT_S)
        return Unknown("did not answer in time")

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await asyncio.sleep(_TIMEOUT_S)
        return Unknown("did not answer in time")

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        await asyncio.sleep(_TIMEOUT_S)
        return Unknown("did not answer in time")


async def test_entries_are_copied_to_a_second_store_without_waiting_for_the_third() -> None:
    codec, writer = Codec(Keyring(bytes(32)), 7), "0a" * 16
    memory = {"S1": MemoryStore("S1"), "S2": MemoryStore("S2"), "S3": _Hanging("S3")}
    first = codec.encode(Header(ObjectKind.START, 1, 0, writer, 1, Lsn(0), Lsn(0)), encode_start((), b""))
    link, at = first.digest, 0
    for store in ("S1", "S2"):
        await memory[store].create(object_keys.slot_key(1, 0), first.body)
    for slot in range(1, WINDOW + 1):  # the leader ended when only S1 had these entries
        header = Header(ObjectKind.ENTRY, 1, slot, writer, 1, Lsn(at), Lsn(at + 100), link)
        entry = codec.encode(header, b"x" * 100)
        link, at = entry.digest, at + 100
        await memory["S1"].create(object_keys.slot_key(1, slot), entry.body)
    clock, health = SystemClock(), HealthBook(_STORES)
    driver = Driver({name: ObservedStore(store, clock, health) for name, store in memory.items()}, clock)
    began = SystemClock().monotonic()
    found = await driver.run(take_over(Scope(_STORES, codec, "0b" * 16), 2))
    assert found.end == at
    assert SystemClock().monotonic() - began < 2 * _TIMEOUT_S, (
        "the take-over waited for the hanging store in every slot"
    )
    for slot in range(1, WINDOW + 1):
        assert isinstance(await memory["S2"].read(object_keys.slot_key(1, slot)), bytes)
