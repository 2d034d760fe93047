"""Stored documents: one body for a name, with stores that fail, lose data or are replaced."""

from __future__ import annotations

import asyncio
import random

import pytest

from tests.support.storage.documents import KEY, stored_form, three_stores
from tests.support.storage.memory import MemoryStore
from tests.support.storage.scrubbing import DAMAGES, damage
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged, Unavailable
from threefold.storage.quorum.announcements import encode_announcement
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.membership import Membership, StoreReplacedError
from threefold.storage.quorum.object_keys import announcement_key
from threefold.storage.stores.store import CreateResult, Gone, Unknown


async def test_a_name_keeps_its_first_body_and_the_stores_see_only_ciphertext() -> None:
    stores, documents = three_stores()
    assert await documents.put("a", b"first report") == b"first report"
    assert await documents.put("a", b"second report") == b"first report"
    assert (await documents.names(), await documents.read("a")) == (["a"], b"first report")
    assert await documents.read("b") is None
    assert await StoredDocuments(stores, KEYRING, CLOCK, "drill").names() == []
    assert all(b"report" not in store.objects[KEY] for store in stores.values())


@pytest.mark.parametrize("name", ["", "../keys", "a/../b", "a//b", "/a", "a b", "ä", "a\n", "a" * 201])
async def test_invalid_names_are_refused(name: str) -> None:
    with pytest.raises(BadInput):
        await three_stores()[1].put(name, b"")


async def test_one_store_is_enough_to_read_but_not_to_write_or_to_call_a_document_absent() -> None:
    stores, documents = three_stores()
    await documents.put("a", b"1")
    stores["S1"].down = stores["S2"].down = True
    assert (await documents.names(at_least=1), await documents.read("a")) == (["a"], b"1")
    for unknown in (documents.put("b", b"2"), documents.names(), documents.read("b")):
        with pytest.raises(Unavailable):
            await unknown


@pytest.mark.usefixtures("virtual_time")
async def test_a_hanging_store_delays_little() -> None:
    stores, documents = three_stores()
    stores["S1"].hanging = True
    async with asyncio.timeout(10):
        await documents.put("a", b"1")
        assert (await documents.names(), await documents.read("a")) == (["a"], b"1")
    stores["S1"].hanging = False


async def test_a_document_survives_the_loss_of_one_of_its_two_stores() -> None:
    stores, documents = three_stores()
    stores["S1"].down = True
    await documents.put("a", b"1")
    stores["S1"].down = False
    stores["S2"].objects.clear()
    assert (await documents.names(), await documents.read("a")) == (["a"], b"1")
    assert await documents.put("a", b"2") == b"1"


@pytest.mark.parametrize("how", sorted(DAMAGES.keys() - {"removed"}))
async def test_a_damaged_copy_is_never_returned(how: str) -> None:
    stores, documents = three_stores()
    await documents.put("a", b"1")
    for name in ("S1", "S2"):
        damage(stores[name], KEY, how)
        assert await documents.read("a") == b"1"
    damage(stores["S3"], KEY, how)
    for attempt in (documents.read("a"), documents.put("a", b"2")):
        with pytest.raises(Damaged, match="damaged on S1 and S2"):
            await attempt


async def test_a_copy_under_another_name_is_rejected() -> None:
    stores, documents = three_stores()
    stores["S1"].objects["documents/drills/b"] = await stored_form(b"1")
    assert (await documents.read("b"), await documents.names()) == (None, [])
    stores["S2"].objects |= stores["S1"].objects
    with pytest.raises(Damaged):
        await documents.read("b")


async def test_copies_that_differ_are_decided_by_the_third_store() -> None:
    stores, documents = three_stores()
    for name, body in zip(NAMES, (b"lost", b"won", b"won"), strict=True):
        stores[name].objects[KEY] = await stored_form(body)
    assert (await documents.read("a"), await documents.put("a", b"lost")) == (b"won", b"won")
    stores["S3"].down = True
    for unknown in (documents.read("a"), documents.put("a", b"lost")):
        with pytest.raises(Unavailable):
            await unknown


class UnreliableStore(MemoryStore):
    """Delays documents' requests, and loses some of them and some of their answers."""

    def __init__(self, name: str, rng: random.Random, loss: float) -> None:
        super().__init__(name)
        self.rng, self.loss = rng, loss

    async def _lost(self, key: str) -> bool:
        for _ in range(self.rng.randrange(6)):
            await asyncio.sleep(0)
        return key == KEY and self.rng.random() < self.loss

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        answer = Unknown("lost") if await self._lost(key) else await super().create(key, body)
        return Unknown("lost") if await self._lost(key) else answer

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("lost") if await self._lost(key) else await super().read(key, start=start, length=length)


@pytest.mark.parametrize("loss", [0.0, 0.2])
async def test_concurrent_writers_never_confirm_two_bodies(loss: float) -> None:
    for seed in range(150):
        rng = random.Random(seed)
        stores = {name: UnreliableStore(name, rng, loss) for name in NAMES}
        writers = [StoredDocuments(stores, KEYRING, CLOCK, "drills").put("a", b"%d" % each) for each in range(3)]
        results = await asyncio.gather(*writers, return_exceptions=True)
        confirmed = {each for each in results if not isinstance(each, Unavailable)}
        assert len(confirmed) <= 1, seed
        assert loss or results == [results[0]] * 3, seed
        for store in stores.values():
            store.loss = 0
        if confirmed:
            assert {await StoredDocuments(stores, KEYRING, CLOCK, "drills").read("a")} == confirmed, seed


async def test_a_listing_has_all_pages() -> None:
    stores, documents = three_stores()
    names = [f"{number:05}" for number in range(2500)]
    for place, store in enumerate(stores.values()):
        store.objects |= {f"documents/drills/{name}": b"" for name in names if int(name) % 3 != place}
    assert await documents.names() == names


async def test_credentials_that_may_not_delete_leave_the_document_readable() -> None:
    stores, documents = three_stores()
    await documents.put("a", b"1")
    stores["S2"].may_delete = False
    assert not await documents.remove("a")
    assert (await documents.names(), await documents.read("a")) == (["a"], b"1")
    stores["S2"].may_delete = True
    assert await documents.remove("a")
    assert await documents.names() == []


async def test_a_store_that_was_replaced_does_not_count() -> None:
    stores, documents = three_stores()
    joint = Membership(1, ("S1", "S2"), "S3", "S4")
    for name in joint.stores:
        stores[name].objects[announcement_key(1)] = encode_announcement(joint, KEYRING)
    assert await documents.put("a", b"1") == b"1"
    stores["S1"].down = True
    for outdated in (documents.put("b", b"1"), documents.names()):
        with pytest.raises(StoreReplacedError):
            await outdated


async def test_documents_stay_readable_after_a_key_rotation_and_an_old_key_file_is_named() -> None:
    stores, before = three_stores()
    rotated = Keyring(*KEYRING.masters(), bytes([7] * 32))
    after = StoredDocuments(stores, rotated, CLOCK, "drills")
    await before.put("old", b"1")
    await after.put("new", b"2")
    assert (await after.read("old"), await after.read("new")) == (b"1", b"2")
    with pytest.raises(Damaged, match=f"master key {rotated.key_id}, which is not in this key file"):
        await before.read("new")
