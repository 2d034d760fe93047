"""Rewrapping keys on stores that fail, lock objects or return forged copies: the keys can always be opened."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest

from tests.support.sites.recovery import FaultyStore
from tests.support.storage.locked_system import LockedSystem
from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import CLOCK, KEYRING, LOG, NAMES, WRAPPED, create_stored_data, initialize_stores
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import digest
from threefold.kernel.crypto.wrapped_keys import Passphrase
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.progress import NoProgress
from threefold.protect.leader.fill import fill
from threefold.protect.leader.log_init import _key_can_be_recovered
from threefold.storage.keys.wrapped import copies, put
from threefold.storage.quorum.object_keys import wrapped_key
from threefold.storage.quorum.objects import Codec
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import ObjectStore
from threefold.upkeep.keys import rewrap
from threefold.upkeep.keys.rewrap import Rewrap
from threefold.upkeep.scrub.scrub import Scrub

pytestmark = pytest.mark.usefixtures("quick_passphrases")

OLD, NEW = Passphrase("a passphrase"), Passphrase("another passphrase")


async def _rewrap(
    stores: dict[str, ObjectStore], opener: wrapped_keys.Opener, messages: list[str] | None = None
) -> None:
    existing = await copies(stores, KEYRING)
    notes = messages if messages is not None else []
    await Rewrap(stores, KEYRING, notes.append).run([opener], rewrap.of_kind(existing, opener))


async def _stores_that_open(stores: dict[str, ObjectStore], opener: wrapped_keys.Opener) -> list[bool]:
    """For each store, whether it has a copy that opens."""
    answers = []
    for store in stores.values():
        found_ = [copy.body for copy in await copies({store.name: store}, KEYRING)]
        answers.append(any(_can_open(body, opener) for body in found_))
    return answers


def _can_open(body: bytes, opener: wrapped_keys.Opener) -> bool:
    try:
        return wrapped_keys.unwrap(body, opener).ids == KEYRING.ids
    except wrapped_keys.WrongOpener:
        return False


@pytest.mark.slow
async def test_a_locked_old_copy_is_deleted_after_its_lock_ends() -> None:
    world = LockedSystem(timedelta(days=8))
    await world.day(0)
    stores, old = world.stores, wrapped_key(KEYRING.key_id)
    await put(stores, {old: WRAPPED})
    until = await stores["S1"].locked_until(old)
    assert until is not None
    messages: list[str] = []
    await _rewrap(stores, NEW, messages)
    assert sum("is under a retention lock" in note for note in messages) == 3
    assert await _stores_that_open(stores, NEW) == [True] * 3
    (new,) = {copy.key for copy in await copies(stores, KEYRING) if not copy.replaced}
    for number in range(1, 10):
        await world.day(number)
        await world.renew()
    assert await stores["S1"].locked_until(old) == until
    locked_until = await stores["S1"].locked_until(new)
    assert locked_until is not None
    assert locked_until > world.clock.at + world.period / 3  # type: ignore[operator]
    await _rewrap(stores, NEW)
    assert await _stores_that_open(stores, OLD) == [False] * 3
    assert await _stores_that_open(stores, NEW) == [True] * 3


@pytest.mark.parametrize("step", range(2))
async def test_after_a_store_failure_the_old_or_the_new_passphrase_works(step: int) -> None:
    stores = {name: FaultyStore(name) for name in ("S1", "S2", "S3")}
    await initialize_stores(stores)
    plain: dict[str, ObjectStore] = dict(stores)
    if step == 0:
        stores["S2"].down = True
    else:
        stores["S2"].reads_left = step  # it answers the first reads, and fails while copies are written or deleted
    with pytest.raises(Unavailable, match="S2"):
        await _rewrap(plain, NEW)
    stores["S2"].down, stores["S2"].reads_left = False, None
    assert all(
        old or new
        for old, new in zip(await _stores_that_open(plain, OLD), await _stores_that_open(plain, NEW), strict=True)
    )
    await _rewrap(plain, NEW)
    assert await _stores_that_open(plain, OLD) == [False] * 3
    assert await _stores_that_open(plain, NEW) == [True] * 3
    assert {len(each) for each in ([k for k in s.objects if k.startswith("keys/")] for s in stores.values())} == {1}


async def test_forged_copies_are_ignored_and_newer_keys_are_not_overwritten() -> None:
    stores = {name: FaultyStore(name) for name in ("S1", "S2", "S3")}
    await initialize_stores(stores)
    plain: dict[str, ObjectStore] = dict(stores)
    (good,) = {copy.key for copy in await copies(plain, KEYRING)}
    forged = json.loads(wrapped_keys.wrap(KEYRING, NEW, salt=bytes(16))) | {"replaces": [good]}
    forged["digest"] = digest(wrapped_keys._authenticated(forged)).hex()
    await stores["S3"].create(f"keys/{KEYRING.key_id}-00000000", json.dumps(forged).encode())
    assert not any(copy.replaced for copy in await copies(plain, KEYRING))
    newer = rewrap.prepared(KEYRING)
    await stores["S3"].create(f"keys/{newer.newest}-00000000", wrapped_keys.wrap(newer, NEW, salt=bytes(16)))
    rewrap.require_all_keys(await copies(plain, KEYRING), KEYRING)  # a copy on one store only may be forged
    await stores["S2"].create(f"keys/{newer.newest}-00000000", wrapped_keys.wrap(newer, NEW, salt=bytes(16)))
    with pytest.raises(Refused, match="rotated on another host"):
        rewrap.require_all_keys(await copies(plain, KEYRING), KEYRING)


def _forged(body: bytes, **other: object) -> bytes:
    record = json.loads(body) | other
    record["digest"] = digest(wrapped_keys._authenticated(record)).hex()
    return json.dumps(record).encode()


async def test_a_new_key_is_used_only_if_two_stores_have_an_authentic_copy() -> None:
    keyring = rewrap.prepared(KEYRING)
    authentic, key = wrapped_keys.wrap(keyring, NEW, salt=bytes(16)), wrapped_key(keyring.newest, "1")
    stores: dict[str, ObjectStore] = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    await stores["S1"].create(key, authentic)
    await stores["S2"].create(key, _forged(authentic, sealed="AAAA"))
    with pytest.raises(Refused, match=r"(would|could) be lost"):
        rewrap.require_newest_stored(await copies(stores, keyring), keyring, list(stores))
    with pytest.raises(Refused, match=r"(would|could) be lost"):
        await _key_can_be_recovered(stores, keyring.activated())
    older = json.loads(wrapped_keys.wrap(KEYRING, NEW, salt=bytes(16))) | {"keys": [keyring.newest, KEYRING.newest]}
    older["vouched"] = wrapped_keys._record_hmac(older, KEYRING)
    await stores["S2"].create(wrapped_key(KEYRING.newest, "2"), _forged(json.dumps(older).encode()))
    with pytest.raises(Refused, match=r"(would|could) be lost"):
        rewrap.require_newest_stored(await copies(stores, keyring), keyring, list(stores))
    await stores["S3"].create(key, authentic)
    rewrap.require_newest_stored(await copies(stores, keyring), keyring, list(stores))
    await _key_can_be_recovered(stores, keyring.activated())


async def test_a_host_without_the_prepared_key_may_begin_an_epoch_if_two_stores_have_it() -> None:
    ours = KEYRING.followed_by(bytes(range(5, 37))).activated()
    later = ours.followed_by(bytes(range(9, 41)))
    authentic, key = wrapped_keys.wrap(later, NEW, salt=bytes(16)), wrapped_key(later.newest, "1")
    stores: dict[str, ObjectStore] = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    await stores["S1"].create(key, authentic)
    await stores["S2"].create(key, _forged(authentic, sealed="AAAA"))
    with pytest.raises(Refused, match=r"(would|could) be lost"):
        await _key_can_be_recovered(stores, ours)
    await stores["S3"].create(key, authentic)
    await _key_can_be_recovered(stores, ours)


async def test_a_stolen_old_key_cannot_replace_newer_copies() -> None:
    keyring = KEYRING.followed_by(bytes(range(5, 37))).activated()
    key = wrapped_key(keyring.newest, "1")
    stores: dict[str, ObjectStore] = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    await put(stores, {key: wrapped_keys.wrap(keyring, NEW, salt=bytes(16))})
    stolen = wrapped_keys.wrap(KEYRING, OLD, salt=bytes(16), replaces=[key, wrapped_key(KEYRING.newest)])
    await put(stores, {wrapped_key(KEYRING.newest): WRAPPED, wrapped_key(KEYRING.newest, "2"): stolen})
    replaced_keys = {copy.key for copy in await copies(stores, keyring) if copy.replaced}
    assert replaced_keys == {wrapped_key(KEYRING.newest)}


async def test_replaced_copies_are_not_restored_by_filling_or_scrubbing() -> None:
    system = await create_stored_data()
    old, new = wrapped_key(KEYRING.newest), wrapped_key(KEYRING.newest, "1")
    body = wrapped_keys.wrap(KEYRING, NEW, salt=bytes(16), replaces=[old])
    for store in system.stores.values():
        store.objects[new] = body
    for name in ("S2", "S3"):
        del system.stores[name].objects[old]
    del system.stores["S3"].objects[new]
    sources = [system.stores["S1"], system.stores["S2"]]
    await fill(system.stores["S3"], sources, KEYRING, Codec(KEYRING, LOG), lambda *_: True, prefixes=["keys"])
    assert [key for key in system.stores["S3"].objects if key.startswith("keys/")] == [new]
    report = await Scrub(system.stores, KEYRING, CLOCK, HealthBook(NAMES), NoProgress()).run_pass()
    assert not [finding for finding in report.findings if finding.key == old]
    assert [name for name, store in system.stores.items() if old in store.objects] == ["S1"]
