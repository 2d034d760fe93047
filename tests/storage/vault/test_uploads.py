"""Uploads continue with two stores, and a slow store does not fill the memory."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.storage.stores.store import CreateResult, Unknown
from threefold.storage.vault.uploads import Uploads

pytestmark = pytest.mark.usefixtures("virtual_time")

CLOCK = SystemClock()


class BlockableStore(MemoryStore):
    """Creates wait for ``gate``. The first ``lost`` replies are lost. With ``down``, the store does not answer."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.gate = asyncio.Event()
        self.gate.set()
        self.lost = 0
        self.down = False
        self.waiting = 0

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        self.waiting += 1
        try:
            await self.gate.wait()
        finally:
            self.waiting -= 1
        if self.down:
            return Unknown("down")
        made = await super().create(key, body)
        if self.lost:
            self.lost -= 1
            return Unknown("the reply was lost")
        return made


def three_stores() -> dict[str, BlockableStore]:
    return {name: BlockableStore(name) for name in ("S1", "S2", "S3")}


async def test_a_hanging_store_uses_limited_memory_and_is_reported() -> None:
    stores = three_stores()
    stores["S3"].gate.clear()
    async with Uploads(stores, CLOCK, in_memory=2) as uploads:
        for number in range(20):
            await asyncio.wait_for(uploads.put(f"packs/{number:02}", b"x" * number), 1)
            assert stores["S3"].waiting <= 2
        await asyncio.wait_for(uploads.finish(grace_seconds=0.05), 1)
        assert list(uploads.missing) == ["S3"]
    assert sorted(uploads.missing["S3"]) == [f"packs/{number:02}" for number in range(20)]
    await asyncio.sleep(0)
    assert stores["S3"].waiting == 0
    for name in ("S1", "S2"):
        assert len(stores[name].objects) == 20


async def test_a_store_that_returns_receives_uploads_again() -> None:
    stores = three_stores()
    stores["S3"].gate.clear()
    async with Uploads(stores, CLOCK, in_memory=2) as uploads:
        for number in range(4):
            await uploads.put(f"packs/{number}", b"x")
        stores["S3"].gate.set()
        await asyncio.sleep(0.01)
        await uploads.put("packs/last", b"x")
        await uploads.finish()
    assert "packs/last" in stores["S3"].objects
    assert "packs/0" in uploads.missing["S3"]
    assert "packs/last" not in uploads.missing["S3"]


async def test_an_upload_counts_only_on_two_stores() -> None:
    stores = three_stores()
    for name in ("S2", "S3"):
        stores[name].gate.clear()
    async with Uploads(stores, CLOCK, in_memory=1) as uploads:
        await uploads.put("packs/1", b"x")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(uploads.put("packs/2", b"y"), 0.1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(uploads.settle(), 0.1)
        stores["S2"].gate.set()
        await asyncio.wait_for(uploads.settle(), 1)


async def test_after_a_lost_reply_the_object_is_read_back() -> None:
    stores = three_stores()
    stores["S1"].lost = stores["S2"].lost = 1
    async with Uploads(stores, CLOCK) as uploads:
        await uploads.put("packs/1", b"x")
        await uploads.finish()
    assert uploads.missing == {}


async def test_other_bytes_under_the_same_key_do_not_count() -> None:
    stores = three_stores()
    stores["S1"].objects["packs/1"] = b"other"
    async with Uploads(stores, CLOCK) as uploads:
        await uploads.put("packs/1", b"ours")
        await uploads.finish()
    assert uploads.missing == {"S1": ["packs/1"]}
    assert stores["S1"].objects["packs/1"] == b"other"


async def test_two_unavailable_stores_fail_the_upload() -> None:
    stores = three_stores()
    stores["S1"].down = stores["S2"].down = True
    async with Uploads(stores, CLOCK, timeout_s=0.1) as uploads:
        await uploads.put("packs/1", b"x")
        with pytest.raises(Unavailable, match="cannot store packs/1 on 2 stores"):
            await asyncio.wait_for(uploads.finish(), 5)


@pytest.mark.parametrize("fails", [False, True])
async def test_an_idle_writer_keeps_no_object_whose_third_copy_has_ended(fails: bool) -> None:
    freed = asyncio.Event()

    class Body(bytes):
        def __del__(self) -> None:
            freed.set()

    stores = three_stores()
    stores["S3"].gate.clear()
    async with Uploads(stores, CLOCK, timeout_s=1) as uploads:
        await uploads.put("packs/1", Body(b"x"))
        await uploads.settle()
        stores["S3"].down = fails
        stores["S3"].gate.set()
        await asyncio.sleep(10)
        for store in stores.values():
            store.objects.clear()
        assert freed.is_set()
        assert uploads.missing == ({"S3": ["packs/1"]} if fails else {})
