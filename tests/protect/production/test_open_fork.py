"""When the note of a copy needs a person, and which note the stores keep."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.virtual_time import use_virtual_time
from tests.support.waiting import delay
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.protect.production.open_fork import LAPSES_AFTER, OpenFork
from threefold.protect.production.stored_fork import StoredFork
from threefold.protect.production.succession import Succession, SuccessionCause
from threefold.storage.stores.store import Unknown

NOW = datetime(2026, 11, 22, tzinfo=UTC)
FORK = OpenFork(part=1, lsn=500, parted_at=NOW, host="office", copy="a", seen_at=NOW)


def test_a_fork_is_open_until_a_person_decides_or_the_copy_is_long_gone() -> None:
    assert FORK.is_open((), NOW + LAPSES_AFTER / 2)
    assert not FORK.is_open((), NOW + LAPSES_AFTER)
    assert not replace(FORK, decided=True).is_open((), NOW)


def test_only_a_replacement_after_the_fork_decides_it() -> None:
    assert not FORK.is_open((Succession(1, SuccessionCause.TAKE_OVER, part=1, end=500),), NOW)
    assert FORK.is_open((Succession(1, SuccessionCause.RECOVERY, part=0, end=900),), NOW)
    assert FORK.is_open((Succession(1, SuccessionCause.DIVERGENCE, part=1, end=900),), NOW)


async def test_a_copy_withdraws_only_its_own_note_and_a_decision_covers_all_present_copies() -> None:
    clock = SystemClock()
    stored = StoredFork({name: MemoryStore(name) for name in ("S1", "S2", "S3")}, Keyring(bytes(32)), clock)

    async def open_after_note(copy: str, lsn: int) -> str:
        await stored.note(replace(FORK, copy=copy, lsn=lsn, seen_at=clock.now()))
        fork = await stored.read_open()
        return fork.copy if fork else ""

    assert await open_after_note("a", 500) == "a"
    await stored.withdraw("b")
    assert await open_after_note("b", 500) == "a"
    await stored.withdraw("a")
    assert await open_after_note("b", 500) == "b"
    assert (await stored.decide((1, 900))).copy == "b"
    assert [await open_after_note("b", 500), await open_after_note("c", 700)] == ["", ""]
    assert await open_after_note("d", 901) == "d"
    assert await open_after_note("b", 500) == "d"
    assert not await stored.note(replace(FORK, copy="e", lsn=950)), "it has to try again"


async def test_a_slow_store_is_awaited_and_a_silent_one_is_not_one_without_a_fork(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_virtual_time(monkeypatch)
    clock, stores = SystemClock(), {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    stored = StoredFork(stores, Keyring(bytes(32)), clock)
    await stored.note(fork := replace(FORK, seen_at=clock.now()))
    stores["S1"].objects.clear()
    read = stores["S2"].read

    async def slowly(key: str, **part: int) -> object:
        await delay(5)
        return await read(key, **part)

    async def no_answer(*_: object, **__: object) -> Unknown:
        return Unknown("timed out")

    monkeypatch.setattr(stores["S2"], "read", slowly)
    stores["S3"].objects["beacons/fork"] = b"damaged"
    assert await stored.read_open() == fork
    monkeypatch.setattr(stores["S3"], "read", no_answer)
    assert await stored.read_open() == fork
    monkeypatch.setattr(stores["S2"], "read", no_answer)
    with pytest.raises(Unavailable):
        await stored.read_open()
