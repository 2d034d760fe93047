"""Taking a journal over, and compacting it, while stores are away or have lost their data."""

import asyncio
import os
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.storage.files import keeping, memory_set, store_folder, stored_contents, write_files
from tests.support.storage.memory import MemoryStore
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Fenced, Unavailable, UnknownMasterKey
from threefold.storage.files import set_keys, set_stores
from threefold.storage.files.catalogue import open_catalogue
from threefold.storage.files.choice import Horizon, Moment
from threefold.storage.files.compaction import compact, settled_manifest, unneeded
from threefold.storage.files.journal_writer import JournalWriter, fence
from threefold.storage.files.set_objects import JournalEntry, check_object, encode_marker, is_seal, joined
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.store import Unknown

LAST = set_keys.slot_key("attachments", 1, 2)
NEXT = set_keys.slot_key("attachments", 2, 0)
FILES = {"first": b"1", "second": b"2"}


class Store(MemoryStore):
    away = False

    async def create(self, key, body):
        return Unknown("away") if self.away else await super().create(key, body)

    async def read(self, key, **options):
        return Unknown("away") if self.away else await super().read(key, **options)


@pytest.fixture
async def stores(tmp_path, monkeypatch):
    monkeypatch.setattr(set_stores, "_ABSENCE_GRACE_S", 0.001)
    monkeypatch.setattr(set_stores, "_PAUSES_S", (0.001, 0.001))
    found = memory_set(store=Store)
    write_files(tmp_path, {"first": b"1"})
    async with keeping(found, tmp_path) as running:
        write_files(tmp_path, FILES)
        await running.commit()
    return found


async def test_an_entry_on_one_store_is_repeated_and_survives_the_loss_of_that_store(stores):
    s1, s2, s3 = stores.stores.values()
    del s2.objects[LAST], s3.objects[LAST]
    await fence(stores.another())
    s1.away = True
    assert await stored_contents(stores) == FILES


async def test_an_emptied_store_does_not_make_a_damaged_entry_absent(stores):
    s1, s2, s3 = stores.stores.values()
    s1.objects.clear()
    del s2.objects[LAST]
    s3.objects[LAST] = bytes(len(s3.objects[LAST]))
    with pytest.raises(Damaged):
        await stores.copies(LAST, is_seal)


async def test_one_failed_read_does_not_make_a_damaged_unconfirmed_entry_a_loss(stores, monkeypatch):
    s1, s2, s3 = stores.stores.values()
    del s2.objects[LAST], s3.objects[LAST]
    s1.objects[LAST] = bytes(len(s1.objects[LAST]))
    read, failures = s2.read, [Unknown("503")]

    async def fails_once(key, **options):
        return failures.pop() if key == "format" and failures else await read(key, **options)

    monkeypatch.setattr(s2, "read", fails_once)
    assert await stores.copies(LAST, is_seal) == []
    assert not failures


def test_a_repeated_entry_keeps_the_record_of_a_healed_loss():
    assert joined([JournalEntry(healed=((LAST, 7),)), JournalEntry()]).healed == ((LAST, 7),)


async def test_a_repeated_entry_names_no_pack_that_a_manifest_may_have_replaced(stores, tmp_path):
    write_files(tmp_path, {"large": (large := os.urandom(2_200_000))})
    await store_folder(stores, tmp_path)
    s1, s2, s3 = stores.stores.values()
    old_packs = [key for key in s1.objects if "/packs/" in key]
    del s2.objects[last := max(key for key in s1.objects if "/journal/" in key)], s3.objects[last]
    await fence(stores.another())
    for store in stores.stores.values():
        await store.delete(old_packs)
    assert (await stored_contents(stores))["large"] == large


async def test_an_emptied_store_does_not_make_a_confirmed_entry_absent(stores, monkeypatch):
    monkeypatch.setattr(set_stores, "TIMEOUT_S", 0.05)
    s1, s2, s3 = stores.stores.values()
    s1.objects.clear()
    del s3.objects[LAST]
    assert await stored_contents(stores) == FILES
    s2.away = True
    with pytest.raises(Unavailable):
        await stored_contents(stores)


async def test_a_manifest_covers_no_entry_that_is_on_one_store(stores):
    for name in ("S2", "S3"):
        del stores.stores[name].objects[LAST]
    await compact(stores)
    assert LAST not in unneeded("attachments", *await settled_manifest(stores), stores.stores["S1"].objects)


async def test_seals_and_claims_are_never_unneeded_and_nothing_is_while_a_later_number_is_claimed(stores):
    await fence(stores.another())
    await compact(stores)
    objects = stores.stores["S1"].objects
    staying = objects.keys() - unneeded("attachments", *await settled_manifest(stores), objects)
    assert [is_seal(key, objects[key], stores.keyring) for key in staying if "/journal/" in key] == [True]
    assert sum("/runs/" in key or "/claims/" in key for key in staying) == 3
    await stores.claim(set_keys.CLAIMS)
    assert await settled_manifest(stores) is None


async def test_expired_versions_are_dropped_and_a_moment_before_them_says_so(stores, tmp_path):
    write_files(tmp_path, {"first": b"new"})
    await store_folder(stores, tmp_path)
    later = datetime.now(UTC) + timedelta(hours=1)
    assert (await compact(stores, Horizon(1, 10_000, later))).dropped
    assert not (await compact(stores, Horizon(1, 10_000, later))).written
    async with open_catalogue(stores) as catalogue:
        assert len(catalogue.versions(b"first")) == 1
        assert "have expired" in catalogue.incomplete(Moment(0, 1, end=1100, committed=1100))
        assert not catalogue.incomplete(Moment(0, 1))
    assert await stored_contents(stores) == {**FILES, "first": b"new"}


async def test_an_outdated_key_file_is_an_error_and_no_lost_entry(stores, tmp_path):
    newer = stores.keyring.followed_by(bytes(32)).activated()
    await store_folder(SetStores(stores.stores, newer, stores.clock, stores.name), tmp_path)
    with pytest.raises(UnknownMasterKey):
        await stored_contents(stores)


async def test_every_changed_byte_and_another_key_are_detected(stores):
    await compact(stores)
    for key, body in stores.stores["S1"].objects.items():
        if key.startswith("files/"):
            check_object(key, body, stores.keyring)
            flipped = (body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :] for at in range(0, len(body), 7))
            for damaged in (body[:-1], body + b"\0", *flipped):
                with pytest.raises(Damaged):
                    check_object(key, damaged, stores.keyring)
            with pytest.raises(Damaged):
                check_object(key, body, Keyring(bytes(32)))


@pytest.mark.parametrize("content", ["noise", "copy"])
async def test_stray_files_at_the_next_keys_stop_neither_an_agent_nor_the_next_one(stores, tmp_path, content):
    s1, s2, _ = stores.stores.values()
    body = s1.objects[LAST] if content == "copy" else b"stray" * 99
    strays = [set_keys.slot_key("attachments", run, slot) for run in (1, 2, 3) for slot in (1, 3, 99)]
    strays += [set_keys.numbered(kind, "attachments", 3) for kind in ("runs", "claims", "manifests")]
    s1.objects = dict.fromkeys(strays, body) | s1.objects
    files = dict(FILES)
    for agent in range(2):
        async with keeping(stores.another(), tmp_path) as running:
            for number in range(4):
                files[f"{agent}-{number}"] = b"new"
                write_files(tmp_path, {f"{agent}-{number}": b"new"})
                await running.commit()
    assert await stored_contents(stores.another()) == files
    assert [key for key, each in s2.objects.items() if each == body] in ([], [LAST])


def _append_beside_a_stray() -> tuple[JournalWriter, SetStores]:
    """Begins to write NEXT while S1 has a stray file there, and S3 is away."""
    stores = memory_set(store=Store)
    stores.stores["S1"].objects[NEXT] = b"stray"
    stores.stores["S3"].away = True
    writer = JournalWriter(stores, 2)
    writer.append(JournalEntry())
    return writer, stores


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("is_sealed", [False, True])
async def test_beside_a_stray_file_the_slow_store_decides_a_slot(is_sealed):
    writer, stores = _append_beside_a_stray()
    await asyncio.sleep(30)
    assert (writer.settled, writer.failure) == (0, None)

    if is_sealed:
        stores.stores["S3"].objects[NEXT] = encode_marker(NEXT, stores.keyring, stores.nonce())
    stores.stores["S3"].away = False
    await asyncio.sleep(5)
    assert (writer.settled, isinstance(writer.failure, Fenced)) == (0 if is_sealed else 1, is_sealed)


@pytest.mark.usefixtures("virtual_time")
async def test_a_stray_file_and_a_lost_store_are_no_take_over_and_the_next_run_goes_on():
    writer, stores = _append_beside_a_stray()
    with pytest.raises(Unavailable, match=f"{NEXT} is damaged on S1"):
        await writer.wait_for_slots(1)
    assert writer.settled == 0

    stores.stores["S1"].objects[set_keys.numbered("runs", "attachments", 2)] = b"stray"
    first = set_keys.numbered("runs", "attachments", 1)
    for name in ("S1", "S2"):
        stores.stores[name].objects[first] = encode_marker(first, stores.keyring, stores.nonce())
    with pytest.raises(Unavailable, match="runs/attachments/00000002 is damaged on S1"):
        await fence(stores.another())
    await fence(stores)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("third", ["away", "replaced"])
async def test_a_reader_that_a_stray_file_stops_names_its_store_and_key(third):
    stores = memory_set(store=Store)
    stores.stores["S1"].objects[NEXT] = b"stray"
    stores.stores["S3"].away = third == "away"
    stores.stores["S3"].objects.clear()
    with pytest.raises(Unavailable if third == "away" else Damaged, match=f"{NEXT} is damaged on S1"):
        await stores.copies(NEXT, is_seal)
