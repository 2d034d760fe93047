"""Random histories of snapshots, pins and prunes with gaps, which overlap and are killed between any two requests.

After every step, each two stores have every confirmed pin, every kept copy, and all log of the retention window.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import replace
from itertools import combinations

import pytest

from tests.support.sampling import sampled
from tests.support.storage.changing_database import KillableStore, ProcessLife, UnavailableStore
from tests.support.storage.old_copies import WITH_GAPS, check_points, pinning
from tests.support.storage.pruning import DAY, ManualClock, history
from tests.support.storage.stored_data import KEYRING, NAMES, SEGMENT, T0, EpochWriter, StoredData
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.stores.store import ObjectStore
from threefold.upkeep.prune.prune import Prune

pytestmark = pytest.mark.usefixtures("virtual_time")
_FIRST_DAYS = 6
_STEPS = 8


class History:
    def __init__(self, system: StoredData, seed: int) -> None:
        self.system = system
        self.chance = random.Random(seed)
        self.clock = ManualClock(T0 + (_FIRST_DAYS - 1) * DAY, self.chance)
        self.policy = replace(WITH_GAPS, pitr=DAY, daily=4, grace=0 * DAY)
        self.pins: dict[str, str] = {}  # the confirmed ones, of which no removal was begun

    def process(self, requests: int) -> tuple[ProcessLife, dict[str, ObjectStore]]:
        """A process may be killed, and each one may miss another store."""
        life = ProcessLife(self.chance.choice([None, None, self.chance.randrange(requests)]), done=True)
        away = self.chance.choice([*NAMES, None, None, None])
        stores = self.system.stores.items()
        return life, {name: UnavailableStore(name) if name == away else KillableStore(of, life) for name, of in stores}

    async def next_day(self) -> None:
        self.clock.at += DAY
        begin = Lsn(len(self.system.wal) + 100)
        writer = await EpochWriter(self.system.stores).begin()
        await self.system.write(writer, 3 * SEGMENT)
        await writer.trim()
        await writer.end()
        await self.system.snapshot(at=self.clock.at, start=begin, stop=Lsn(begin + self.chance.choice([200, SEGMENT])))

    async def delay(self) -> None:
        for _ in range(self.chance.randrange(600)):
            await asyncio.sleep(0)

    async def prune(self) -> None:
        life, stores = self.process(500)
        policy = replace(self.policy, log_between_copies=self.chance.random() < 0.2)
        with suppress(Unavailable):
            await life.of(Prune(stores, KEYRING, self.clock, NoProgress(), policy, fork_bytes=SEGMENT).run())

    async def pin(self, name: str) -> None:
        snapshot = self.chance.choice(self.system.snapshots[-7:-3]).id  # about to expire, marked, or deleted
        life, stores = self.process(120)
        await self.delay()
        with suppress(ThreefoldError):
            if await life.of(pinning(stores).pin(name, snapshot)):
                assert self.pins.setdefault(name, snapshot) == snapshot

    async def unpin(self, name: str) -> None:
        self.pins.pop(name, None)
        life, stores = self.process(60)
        with suppress(ThreefoldError):
            await life.of(pinning(stores).unpin(name))

    async def check(self) -> None:
        needed = {*self.pins.values(), *(each.id for each in self.system.snapshots[-self.policy.daily :])}
        for two in combinations(NAMES, 2):
            catalogue = await check_points(self.system, needed, two)
            assert self.pins.items() <= {(each.name, each.snapshot) for each in catalogue.records.pins}
            assert not any(each.is_single for each in catalogue.summaries[-2:])


@pytest.mark.parametrize("seed", sampled(list(range(40)), quick=1, slow=2))
async def test_pins_and_kept_copies_are_whole_on_any_two_stores(seed: int) -> None:
    here = History(await history(_FIRST_DAYS), seed)
    for _ in range(_STEPS):
        await here.next_day()
        removed, *added = here.chance.choices("abcd", k=3)
        await here.unpin(removed)
        await asyncio.gather(here.prune(), here.prune(), *map(here.pin, added))
        await here.check()
