"""Damage to any type of object: on one store, nothing is lost; on two stores, no wrong data is returned.

With in-memory stores, to test thousands of cases. test_recover_stolen_credentials.py uses real storage servers.
"""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Callable, Sequence
from itertools import combinations
from pathlib import Path

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.stored_data import (
    CLOCK,
    KEYRING,
    NAMES,
    SEGMENT,
    EpochWriter,
    StoredData,
    create_stored_data,
    flip_bit,
)
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.progress import NoProgress
from threefold.recover.plan.targets import Latest, Target, parse_target
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest
from threefold.storage.quorum import object_keys
from threefold.storage.stores.store import Gone, Unknown

DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "removed": lambda _: None,
    "flipped": lambda body: flip_bit(body, len(body) * 2 // 3),
    "first byte": lambda body: flip_bit(body, 0),
    "cut": lambda body: body[: len(body) // 2],
    "emptied": lambda _: b"",
}
COMMAND = re.compile(r"threefold recover --to (\S+) --snapshot (\S+) --into (\S+)")


@pytest.fixture(scope="module")
def whole() -> StoredData:
    """Three epochs with seals: two in segments, and one that ends with entries after the last segment."""
    return asyncio.run(_whole())


async def _whole() -> StoredData:
    env = await create_stored_data(epochs=2, snapshots=2)
    last = await EpochWriter(env.stores).begin()
    await env.write(last, SEGMENT + 700)
    await env.write(last, 300)
    await last.end()
    return env


class SlowStore(MemoryStore):
    """Answers after the others, so a reader that accepts the first two answers ignores this store."""

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        for _ in range(6):
            await asyncio.sleep(0)
        return await super().read(key, start=start, length=length)


def copy_of(whole: StoredData, *, slow: str = "") -> StoredData:
    stores = {name: SlowStore(name) if name == slow else MemoryStore(name) for name in NAMES}
    env = StoredData(stores, whole.wal, whole.settled, list(whole.snapshots))
    for name, store in env.stores.items():
        store.objects = dict(whole.stores[name].objects)
    return env


def damage_objects(env: StoredData, key: str, on: Sequence[str], damages: Sequence[str]) -> bool:
    """Damage the object on these stores. Returns whether any store had it."""
    changed = False
    for name, damage in zip(on, damages, strict=True):
        objects = env.stores[name].objects
        if key in objects:
            body = DAMAGES[damage](objects.pop(key))
            if body is not None:
                objects[key] = body
            changed = True
    return changed


class RecordedNotes(NoProgress):
    def __init__(self) -> None:
        self.notes: list[str] = []

    def note(self, text: str) -> None:
        self.notes.append(text)


async def recovered_wal(
    env: StoredData, into: Path, target: Target, snapshot: str | None = None
) -> tuple[bytes, int, RecordedNotes]:
    """Recover; return the restored WAL, its start position and the notes. Raises the errors of `recover`."""
    shutil.rmtree(into, ignore_errors=True)
    notes = RecordedNotes()
    request = RecoveryRequest(target, into, snapshot=snapshot)
    done = await recover(request, stores=env.stores, keyring=KEYRING, clock=CLOCK, progress=notes)
    files = sorted(path for path in (into / "pg_wal").iterdir() if not path.name.endswith(".history"))
    wal = b"".join(path.read_bytes() for path in files)[: done.wal_end - done.wal_start]
    return wal, int(done.wal_start), notes


async def check_recovery(
    env: StoredData, into: Path, target: Target, snapshot: str | None = None
) -> tuple[int, RecordedNotes]:
    """Recover; return the end position. Every restored byte must be correct."""
    wal, start, notes = await recovered_wal(env, into, target, snapshot)
    assert wal == env.wal[start : start + len(wal)]
    return start + len(wal), notes


async def recovery_result(env: StoredData, into: Path) -> int | ThreefoldError:
    """Recover everything; return the end position or the error."""
    try:
        return (await check_recovery(env, into, Latest()))[0]
    except ThreefoldError as error:
        return error


def objects_of(env: StoredData) -> list[str]:
    return sorted({key for store in env.stores.values() for key in store.objects if not key.startswith("beacons/")})


def sample_of(env: StoredData) -> list[str]:
    """The first, middle and last object of each type and epoch."""
    folders: dict[str, list[str]] = {}
    for key in objects_of(env):
        folders.setdefault(key.rpartition("/")[0], []).append(key)
    return sorted({keys[at] for keys in folders.values() for at in (0, len(keys) // 2, -1)})


async def test_undamaged_log_is_recovered_completely(whole: StoredData, tmp_path: Path) -> None:
    end, notes = await check_recovery(whole, tmp_path / "into", Latest())
    assert end == len(whole.wal)
    assert not [note for note in notes.notes if "damaged" in note or "lacks" in note]
    kinds = {key.partition("/")[0] for key in objects_of(whole)}
    assert kinds >= {"format", "keys", "epochs", "log", "wal", "timelines", "snapshots", "packs"}


@pytest.mark.parametrize("damage", DAMAGES)
async def test_damage_on_one_store_loses_nothing(whole: StoredData, tmp_path: Path, damage: str) -> None:
    for number, key in enumerate(sample_of(whole)):
        await _damage_on_one_store(whole, tmp_path, key, NAMES[number % 3], damage)


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGES)
async def test_damage_to_any_object_on_any_store_loses_nothing(whole: StoredData, tmp_path: Path, damage: str) -> None:
    for key in objects_of(whole):
        for name in NAMES:
            await _damage_on_one_store(whole, tmp_path, key, name, damage)


async def _damage_on_one_store(whole: StoredData, tmp_path: Path, key: str, name: str, damage: str) -> None:
    env = copy_of(whole)
    if damage_objects(env, key, [name], [damage]):
        end, _ = await check_recovery(env, tmp_path / "into", Latest())
        assert end == len(env.wal), (key, name)


DAMAGE_PAIRS = [("removed", "removed"), ("flipped", "flipped"), ("cut", "emptied"), ("removed", "cut")]


@pytest.mark.parametrize("damages", DAMAGE_PAIRS)
async def test_damage_on_two_stores_returns_no_wrong_data(
    whole: StoredData, tmp_path: Path, damages: tuple[str, str]
) -> None:
    """The third copy is used. If that is impossible, the error names a point that can be recovered."""
    pairs = list(combinations(NAMES, 2))
    hints_used = [
        await _damage_on_two_stores(whole, tmp_path, key, pairs[at % 3], damages)
        for at, key in enumerate(sample_of(whole))
    ]
    assert any(hints_used)


@pytest.mark.slow
@pytest.mark.parametrize("damages", DAMAGE_PAIRS)
async def test_damage_to_any_object_on_any_two_stores_returns_no_wrong_data(
    whole: StoredData, tmp_path: Path, damages: tuple[str, str]
) -> None:
    for key in objects_of(whole):
        for on in combinations(NAMES, 2):
            await _damage_on_two_stores(whole, tmp_path, key, on, damages)


async def _damage_on_two_stores(
    whole: StoredData, tmp_path: Path, key: str, on: tuple[str, ...], damages: tuple[str, str]
) -> bool:
    """Returns whether the recovery needed the command from the error's hint."""
    env = copy_of(whole, slow=next(name for name in NAMES if name not in on))
    if not damage_objects(env, key, on, damages):
        return False
    result = await recovery_result(env, tmp_path / "into")
    if not isinstance(result, ThreefoldError):
        assert result == len(env.wal), (key, on)
        return False
    assert key == object_keys.FORMAT, (key, on, result.message, result.hint)  # the third store has all other objects
    await follow_hint(env, result, tmp_path / "into", minimum=len(env.wal))
    return True


async def follow_hint(env: StoredData, error: ThreefoldError, into: Path, *, minimum: int) -> int:
    """Run the command from the error's hint. It must succeed; returns the end position."""
    command = COMMAND.search(error.hint)
    assert command is not None, (error.message, error.hint)
    assert "the newest point that can be restored is" in error.message
    end, _ = await check_recovery(env, into, parse_target(command[1]), command[2])
    assert str(parse_target(command[1])) == command[1]
    assert end >= minimum
    return end


async def test_error_names_the_newest_recoverable_point_if_all_copies_are_damaged(
    whole: StoredData, tmp_path: Path
) -> None:
    """The third copy is missing as well, as after an outage of that store."""
    ends: dict[str, int] = {}
    first = set((await whole.vault().manifest(whole.snapshots[0].id)).pack_keys())
    for key in sample_of(whole):
        if not key.startswith(("log/", "wal/", "packs/", "snapshots/")):
            continue
        env = copy_of(whole)
        third = next((name for name in NAMES if key in env.stores[name].objects), NAMES[0])
        env.stores[third].objects.pop(key)
        damage_objects(env, key, [name for name in NAMES if name != third], ["flipped", "cut"])
        result = await recovery_result(env, tmp_path / "into")
        if key in first:
            assert isinstance(result, ThreefoldError)
            assert "no snapshot is recoverable" in result.hint  # all snapshots share this pack
        elif isinstance(result, ThreefoldError):
            ends[key] = await follow_hint(env, result, tmp_path / "into", minimum=1)
            assert key in result.message, (key, result.message)
        else:
            assert result == len(env.wal), key
    assert any(key.startswith("wal/") for key in ends)
    assert any(key.startswith("log/") for key in ends)
    assert max(ends.values()) > 6 * SEGMENT


async def test_a_segment_without_any_valid_header_is_reported_as_damaged(whole: StoredData, tmp_path: Path) -> None:
    env = copy_of(whole)
    key = max(key for key in env.stores["S1"].objects if key.startswith("wal/"))
    damage_objects(env, key, NAMES, ["first byte"] * 3)
    error = await recovery_result(env, tmp_path / "into")
    assert isinstance(error, ThreefoldError)
    assert f"{key} is damaged" in error.message
    assert await follow_hint(env, error, tmp_path / "into", minimum=1) > SEGMENT


async def test_locked_segments_are_recoverable_after_all_other_objects_were_deleted(
    whole: StoredData, tmp_path: Path
) -> None:
    env = copy_of(whole)
    locked = ("keys/", "timelines/", "wal/", "packs/", "snapshots/")
    for store in env.stores.values():
        store.objects = {key: body for key, body in store.objects.items() if key.startswith(locked)}
    with pytest.raises(ThreefoldError) as error:
        await check_recovery(env, tmp_path / "into", Latest())
    end = await follow_hint(env, error.value, tmp_path / "into", minimum=1)
    assert end == len(env.wal) // SEGMENT * SEGMENT


async def test_unreachable_store_is_not_treated_as_lost(whole: StoredData, tmp_path: Path) -> None:
    """While a store that may have the data does not answer, the error offers no older recovery point."""
    from tests.support.sites.recovery import FaultyStore

    env = copy_of(whole)
    for name in ("S1", "S2"):
        env.stores[name].objects.pop(object_keys.FORMAT)
    silent = FaultyStore("S3")
    silent.down = True
    env.stores["S3"] = silent
    with pytest.raises(ThreefoldError) as error:
        await check_recovery(env, tmp_path / "into", parse_target("0/100"))
    assert COMMAND.search(error.value.hint) is None


async def test_wrapped_key_damaged_on_two_stores_is_read_from_the_third(whole: StoredData) -> None:
    from threefold.kernel.crypto.wrapped_keys import Passphrase
    from threefold.settings.master_keys import unwrap_from_stores
    from threefold.storage.stores.health import HealthBook
    from threefold.storage.stores.observed import ObservedStore

    (key,) = [key for key in objects_of(whole) if key.startswith("keys/")]
    for on in combinations(NAMES, 2):
        for damage in DAMAGES:
            env = copy_of(whole)
            damage_objects(env, key, on, [damage, damage])
            health = HealthBook(NAMES)
            stores = {name: ObservedStore(store, CLOCK, health) for name, store in env.stores.items()}
            found = await unwrap_from_stores(stores, CLOCK, Passphrase("a passphrase"))
            assert isinstance(found, Keyring)
            assert found.key_id == KEYRING.key_id
