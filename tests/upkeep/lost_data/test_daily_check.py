"""The daily check notices damage with few bytes, and leads to a repair or to a finding."""

import random
from dataclasses import replace
from hashlib import sha256

import pytest

from tests.support.storage.file_history import NAME, FileHistory, SilentStore
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY
from tests.support.storage.scrubbing import damage
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, T0, create_stored_data, flip_bit, keys_of
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.protect.reports.lost_data import DATABASE, read_integrity
from threefold.storage.files.compaction import compact
from threefold.storage.files.set_objects import encode_marker
from threefold.storage.quorum.objects import Codec, claimed_log
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Unknown
from threefold.upkeep.lost_data.daily_check import check_for_damage, scrub_all
from threefold.upkeep.lost_data.integrity_findings import integrity_findings
from threefold.upkeep.scrub import scrub, spot_check
from threefold.upkeep.scrub.scrub_record import KEY as SCRUB_RECORD

pytestmark = pytest.mark.usefixtures("virtual_time")


def garbage(length):
    return random.Random(length).randbytes(length)


def stripes(body):
    """Change every 200th byte, except near the ends."""
    changed = bytearray(body)
    changed[200:-200:200] = bytes(byte ^ 1 for byte in body[200:-200:200])
    return bytes(changed)


SAME_EVERYWHERE = {
    "whole": lambda body: garbage(len(body)),
    "beginning": lambda body: garbage(40) + body[40:],
    "emptied": lambda _: b"",
}


class CountingStore(MemoryStore):
    requests = read_bytes = whole_packs = 0

    async def read(self, key, **part):
        answer = await super().read(key, **part)
        self.requests += 1
        self.whole_packs += key.startswith("packs/") and not part
        self.read_bytes += len(answer) if isinstance(answer, bytes) else 0
        return answer


class StoreWithDigests(MemoryStore):
    async def digest(self, key):
        return sha256(self.objects[key]).digest()


def become(here, kind, names=NAMES):
    for name in names:
        objects = here.stores[name].objects
        here.stores[name] = kind(name)
        here.stores[name].objects = objects


def change_everywhere(here, keys, change):
    assert keys
    for store in here.stores.values():
        for key in keys:
            store.objects[key] = change(store.objects[key])


async def check(here, warn=lambda _: None):
    """Return the keys of the suspects, and the findings of the status."""
    record = here.stores["S1"].objects.get(SCRUB_RECORD)
    found = await check_for_damage(here.vault(), HealthBook(NAMES), NoProgress(), warn, ())
    assert here.stores["S1"].objects.get(SCRUB_RECORD) == record, "no full scrub delays the prune"
    if found.needs_scrub:
        await scrub_all(here.vault(), HealthBook(NAMES), NoProgress(), warn, ())
    findings = integrity_findings(await read_integrity(here.stores, KEYRING), [NAME], NAMES)
    return sorted(seen.key for seen in found.suspects), [each.id for each in findings]


async def with_large_packs(count):
    here = await create_stored_data()
    for day in range(count):
        await here.snapshot(at=T0 + (2 + day) * DAY, start=Lsn(14_000), stop=Lsn(14_200), fresh=300)
    return here


async def test_intact_stores_cost_under_two_percent_and_are_not_written():
    here = await with_large_packs(20)
    become(here, CountingStore)
    before = dict(here.stores["S1"].objects)
    assert await check(here, pytest.fail) == ([], [])
    assert here.stores["S1"].objects == before
    stored = sum(len(body) for store in here.stores.values() for body in store.objects.values())
    assert sum(store.read_bytes for store in here.stores.values()) < 0.02 * stored


@pytest.mark.parametrize("how", SAME_EVERYWHERE)
@pytest.mark.parametrize(
    ("prefix", "finding"),
    [
        ("packs/", "data-lost/database"),
        ("snapshots/", "data-lost/database"),
        ("wal/", "data-lost/database"),
        ("files/packs/", f"data-lost/files/{NAME}"),
        ("files/manifests/", f"data-lost/files/{NAME}"),
        ("files/journal/", f"data-lost/files/{NAME}"),
        ("keys/", "scrub-failed"),
    ],
)
async def test_the_same_garbage_on_all_stores_is_a_finding(prefix, finding, how):
    history = await FileHistory().days(1)
    await compact(history.set_on())
    for in_pack in (True, False):
        await history.change(in_pack=in_pack)
    here = history.data
    assert await check(here, pytest.fail) == ([], [])
    keys = keys_of(here.stores, prefix)
    change_everywhere(here, keys, SAME_EVERYWHERE[how])
    suspects, findings = await check(here)
    assert (suspects, set(findings)) == (keys, {finding, "scrub-failed"})


async def test_a_sample_shows_stripes_and_then_all_objects_are_verified():
    here = await with_large_packs(20)
    keys = keys_of(here.stores, "packs")[2:]
    change_everywhere(here, keys, stripes)
    suspects, findings = await check(here)
    assert 0 < len(suspects) < len(keys)
    assert findings == ["data-lost/database", "scrub-failed"]
    assert (await read_integrity(here.stores, KEYRING)).of(DATABASE).keys == tuple(keys)

    become(here, CountingStore)
    assert await check(here, pytest.fail) == ([], findings)
    assert here.stores["S1"].whole_packs == 0  # what is known to be lost is not read again


@pytest.mark.parametrize("how", ["first byte", "last byte", "cut", "longer"])
@pytest.mark.parametrize("prefix", ["packs", "wal", "snapshots", "keys"])
async def test_a_damaged_copy_is_repaired(prefix, how):
    here = await create_stored_data()
    key = keys_of(here.stores, prefix)[0]
    damage(here.stores["S2"], key, how)
    assert await check(here, pytest.fail) == ([key], [])
    assert here.objects("S2") == here.objects("S1")
    assert SCRUB_RECORD not in here.stores["S1"].objects


async def test_the_random_range_shows_a_changed_middle_of_one_copy():
    here = await create_stored_data()
    key = keys_of(here.stores, "wal")[0]
    body = here.stores["S2"].objects[key]
    here.stores["S2"].objects[key] = body[:116] + garbage(len(body) - 148) + body[-32:]
    assert key in {each for _ in range(5) for each in (await check(here))[0]}


async def test_digests_show_one_changed_byte():
    here = await with_large_packs(1)
    become(here, StoreWithDigests, ["S2", "S3"])
    key = keys_of(here.stores, "packs")[-1]
    here.stores["S3"].objects[key] = flip_bit(here.stores["S3"].objects[key], 70_000)
    assert await check(here, pytest.fail) == ([key], [])
    assert here.objects("S3") == here.objects("S1")


async def test_a_store_that_does_not_answer_or_lacks_copies_shows_no_damage():
    class ListsOnly(CountingStore):
        async def read(self, key, **part):
            await super().read(key, **part)
            return Unknown("timed out")

    here = await with_large_packs(10)
    become(here, ListsOnly, ["S1"])
    for key in keys_of(here.stores, "packs"):
        damage(here.stores["S2"], key, "removed")
    assert await check(here, pytest.fail) == ([], [])
    assert here.stores["S1"].requests < 15


async def test_without_two_stores_the_check_only_warns():
    here = await create_stored_data()
    become(here, SilentStore, ["S1", "S2"])
    warnings = []
    assert await check_for_damage(here.vault(), HealthBook(NAMES), NoProgress(), warnings.append, ()) is None
    assert "cannot check" in warnings[0]


async def test_copies_that_cannot_be_repaired_are_not_all_downloaded(monkeypatch):
    monkeypatch.setattr(scrub, "_MAX_UNREPAIRED", 2)
    here = await with_large_packs(20)
    become(here, CountingStore)
    for key in keys_of(here.stores, "packs"):
        for name in ("S2", "S3"):
            damage(here.stores[name], key, "first byte")
    assert (await check(here))[1] == ["scrub-failed/S2", "scrub-failed/S3"]
    assert here.stores["S1"].whole_packs == 2


async def test_many_objects_take_turns(monkeypatch):
    monkeypatch.setattr(spot_check, "_OBJECTS_A_DAY", 20)
    here = await with_large_packs(20)
    keys = keys_of(here.stores, "packs")
    change_everywhere(here, keys, SAME_EVERYWHERE["whole"])
    days = []
    for _ in range(3):
        found = await spot_check.SpotCheck(here.stores, KEYRING, CLOCK, NoProgress()).run()
        days.append([seen.key for seen in found.suspects])
        await CLOCK.sleep(DAY.total_seconds())
    assert sorted(key for day in days for key in day) == keys


async def test_one_lost_object_is_a_finding_without_a_full_scrub():
    here = await with_large_packs(5)
    key = keys_of(here.stores, "packs")[-1]
    change_everywhere(here, [key], SAME_EVERYWHERE["whole"])
    suspects, findings = await check(here)
    assert (suspects, findings) == ([key], ["data-lost/database", "scrub-failed"])
    assert await check(here, pytest.fail) == ([], findings)
    assert SCRUB_RECORD not in here.stores["S1"].objects


async def test_a_segment_of_another_leader_is_no_suspect():
    here = await create_stored_data()
    key = keys_of(here.stores, "wal")[0]
    body = here.stores["S3"].objects[key]
    codec = Codec(KEYRING, claimed_log(body))
    segment = codec.open(body)
    halves = [segment.payload[:100], segment.payload[100:]]
    here.stores["S3"].objects[key] = codec.encode_parts(replace(segment.header, writer="ab" * 16), halves)
    assert await check(here, pytest.fail) == ([], [])
    damage(here.stores["S2"], key, "last byte")
    assert await check(here, pytest.fail) == ([key], [])


@pytest.mark.parametrize("sealed_on", [["S3"], ["S2", "S3"], NAMES])
async def test_seals_of_the_files_journal_are_no_suspects(sealed_on):
    history = await FileHistory().days(1)
    await history.change(in_pack=False)
    stores = history.data.stores
    key = keys_of(stores, "files/journal/")[-1]
    for name in sealed_on:
        stores[name].objects[key] = encode_marker(key, KEYRING, random.Random(name).randbytes(12))
    assert not (await spot_check.SpotCheck(stores, KEYRING, CLOCK, NoProgress()).run()).suspects
    damage(stores["S3"], key, "last byte")
    found = await spot_check.SpotCheck(stores, KEYRING, CLOCK, NoProgress()).run()
    assert [seen.key for seen in found.suspects] == [key]
