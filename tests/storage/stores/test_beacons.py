"""Reading a beacon: damaged copies are ignored, and a store without an answer does not count as a store without one."""

from __future__ import annotations

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay
from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.storage.stores.beacons import list_beacons, read_beacon, write_beacon
from threefold.storage.stores.store import Gone, Unknown

KEY = "beacons/agent-office"


class SlowStore(MemoryStore):
    """A memory store whose reads take two seconds."""

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await delay(2)
        return await super().read(key, start=start, length=length)


def decode(body: bytes) -> int:
    if body == b"foreign":
        raise UnknownMasterKey("0a0b")
    if not body.isdigit():
        raise Damaged("invalid")
    return int(body)


async def test_the_newest_valid_copy_is_found() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for name, body in {"S1": b"7", "S2": b"9", "S3": b"damaged"}.items():
        await stores[name].write(KEY, body)
    copies = await read_beacon(stores, KEY, decode)
    assert (copies.by_store, copies.absent, copies.unknown_keys) == ({"S1": 7, "S2": 9}, 0, [])
    assert copies.newest(lambda beat: beat) == 9


async def test_only_a_definite_answer_counts_as_absent() -> None:
    stores = {"S1": MemoryStore("S1"), "S2": SlowStore("S2"), "S3": MemoryStore("S3")}
    await stores["S3"].write(KEY, b"foreign")
    copies = await read_beacon(stores, KEY, decode, 0.1)
    assert (copies.by_store, copies.absent, copies.unknown_keys) == ({}, 1, ["0a0b"])
    assert copies.newest(lambda beat: beat) is None


async def test_a_written_beacon_is_listed() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    assert await write_beacon(stores, KEY, b"1") == dict.fromkeys(stores)
    await write_beacon({"S1": stores["S1"]}, "beacons/leader", b"1")
    assert await list_beacons(stores, "beacons/agent-") == [KEY]
    assert await write_beacon({}, KEY, b"1") == {}
