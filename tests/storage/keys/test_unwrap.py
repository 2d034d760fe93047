"""Unwrapping the keys while one store returns a forged or damaged copy, or none."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable
from datetime import timedelta

import pytest

from tests.support.sites.recovery import FaultyStore
from tests.support.storage.stored_data import CLOCK, NAMES
from tests.support.storage.wrapped_copies import (
    GOOD,
    KEY,
    RIGHT,
    ROTATED_KEYRING,
    WRONG,
    A,
    first_version,
    forged,
    stores_with,
)
from tests.support.waiting import HANG_S, delay, next_poll
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import WrongOpener
from threefold.kernel.errors import Damaged
from threefold.protect.leader.background_tasks import background_tasks
from threefold.settings.master_keys import unwrap_from_stores
from threefold.storage.keys.wrapped import copies
from threefold.storage.quorum.object_keys import wrapped_key
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.renew import Renewal, keep_locked

pytestmark = pytest.mark.usefixtures("quick_passphrases")


INVALID_FIELDS = {
    "replaces": 5,
    "keys": 5,
    "version": [1],
    "key_id": "ab",
    "opened_by": 7,
    "n": 2**20,
    "r": 8.0,
    "p": True,
    "split": "one",
    "vouched": "\ud800é",
}


@pytest.mark.parametrize("name", NAMES)
async def test_a_forged_copy_on_one_store_does_not_prevent_the_unwrapping(name: str) -> None:
    for forgery in (forged(sealed=b64encode(bytes(140)).decode()), forged(opened_by="shares", split=1), GOOD[:100]):
        assert (await unwrap_from_stores(stores_with(**{name: forgery}), CLOCK, RIGHT)).ids == ROTATED_KEYRING.ids


async def test_a_damaged_copy_of_the_first_version_does_not_prevent_the_unwrapping() -> None:
    key, good = wrapped_key(A.key_id), first_version()
    stores = stores_with(key, S1=first_version(bit=1), S2=good, S3=good)
    assert (await unwrap_from_stores(stores, CLOCK, RIGHT)).ids == A.ids


class NeverWaits(SystemClock):
    async def sleep(self, seconds: float) -> None:
        raise AssertionError(f"waited {seconds} s for a silent store")


async def test_a_wrong_passphrase_is_reported_immediately_with_one_faulty_store() -> None:
    stores = stores_with(S1=forged(sealed=b64encode(bytes(140)).decode()))
    with pytest.raises(WrongOpener, match="passphrase does not open"):
        await unwrap_from_stores(stores, CLOCK, WRONG)
    stores = stores_with()
    stores["S2"].down = True
    with pytest.raises(WrongOpener, match="passphrase does not open"):
        await unwrap_from_stores(stores, NeverWaits(), WRONG)
    assert (await unwrap_from_stores(stores, NeverWaits(), RIGHT)).ids == ROTATED_KEYRING.ids


@pytest.mark.usefixtures("virtual_time")
async def test_with_only_one_store_the_unwrapping_waits_for_others() -> None:
    stores = stores_with(S1=forged(sealed=b64encode(bytes(140)).decode()))
    stores["S2"].down = stores["S3"].down = True

    async def recover() -> None:
        await delay(0.3)
        stores["S2"].down = False

    found, _ = await asyncio.gather(unwrap_from_stores(stores, CLOCK, RIGHT), recover())
    assert found.ids == ROTATED_KEYRING.ids


async def test_many_copies_on_one_store_do_not_delay_the_unwrapping(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[bytes] = []
    real: Callable[..., Keyring] = wrapped_keys.unwrap

    def counted(body: bytes, opener: wrapped_keys.Opener) -> Keyring:
        tried.append(body)
        if body != GOOD:
            raise WrongOpener("no")
        return real(body, opener)

    monkeypatch.setattr(wrapped_keys, "unwrap", counted)
    stores = stores_with()
    for number in range(100):
        stores["S1"].objects[f"keys/{ROTATED_KEYRING.newest}-0{number:03}"] = b"%d" % number
    assert (await unwrap_from_stores(stores, CLOCK, RIGHT)).ids == ROTATED_KEYRING.ids
    assert tried[0] == GOOD
    assert len(tried) <= 40


@pytest.mark.parametrize("name", INVALID_FIELDS)
async def test_a_copy_with_invalid_fields_and_a_matching_digest_is_damaged(name: str) -> None:
    body = forged(**{name: INVALID_FIELDS[name]})
    assert not wrapped_keys.is_authentic(body, ROTATED_KEYRING)
    if name != "vouched":
        with pytest.raises(Damaged):
            wrapped_keys.describe(body)
        with pytest.raises(Damaged):
            wrapped_keys.unwrap(body, RIGHT)
    stores = stores_with(S1=body)
    assert len(await copies(dict(stores), ROTATED_KEYRING)) == 3
    assert (await unwrap_from_stores(stores, CLOCK, RIGHT)).ids == ROTATED_KEYRING.ids


@pytest.mark.parametrize("body", [b"[" * 100_000, b"\xff\xfe", b"5", b"[]", b'{"version": 3}', b" " * 2_000_000])
def test_invalid_records_are_damaged(body: bytes) -> None:
    with pytest.raises(Damaged):
        wrapped_keys.describe(body)
    assert not wrapped_keys.is_authentic(body, ROTATED_KEYRING)


async def test_failed_background_tasks_are_logged_and_restarted() -> None:
    logged: list[dict[str, object]] = []
    starts: list[int] = []

    class NoWaiting:
        async def sleep(self, seconds: float) -> None:
            await asyncio.sleep(0)

    async def work() -> None:
        starts.append(1)
        if len(starts) < 3:
            raise TypeError("not iterable")

    def report(event: str, **more: object) -> None:
        logged.append(more)

    async with background_tasks({"the locks": work}, NoWaiting(), report):  # type: ignore[arg-type]
        async with asyncio.timeout(HANG_S):
            while len(starts) < 3:
                await asyncio.sleep(0)
    assert [(each["what"], each["level"]) for each in logged] == [("the locks", "error")] * 2


async def test_locks_are_renewed_despite_an_invalid_copy() -> None:
    stores = {name: FaultyStore(name) for name in NAMES}
    for store in stores.values():
        store.objects[KEY] = GOOD
    stores["S1"].objects[f"{KEY}9"] = forged(replaces=5)
    policy = RetentionPolicy(timedelta(days=7), 7, 4, 12, timedelta(days=1))
    renewal = Renewal(dict(stores), NAMES, ROTATED_KEYRING, CLOCK, policy, timedelta(days=30))
    task = asyncio.create_task(keep_locked(renewal, CLOCK, lambda *_, **__: None, timedelta(days=30)))
    try:
        async with asyncio.timeout(HANG_S):
            while not all(KEY in store.locks for store in stores.values()):
                assert not task.done()
                await next_poll(0.01)
    finally:
        task.cancel()
