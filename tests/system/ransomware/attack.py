"""Ransomware whose speed, way of encrypting and further harm a seed chooses."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from random import Random

from tests.system.ransomware.office import STORES, Office
from threefold.recover.attack.log_evidence import Harm
from threefold.storage.files.set_stores import SetStores

WAYS = ("in place", "truncating", "replacing", "start", "new name", "random name", "renamed before", "renamed after")


@dataclass(frozen=True)
class Plan:
    way: str
    pause_s: float  # between two files
    trailer: int
    share: float  # of the files that it reaches
    load: float  # uploads for each encrypted file
    rows: str
    stores: str

    @classmethod
    def draw(cls, chance: Random) -> Plan:
        return cls(
            way=chance.choice(WAYS),
            pause_s=chance.choice([0, 0, 0.2, 5, 60, 1500]),
            trailer=chance.choice([0, 16, 524]),
            share=chance.choice([0.5, 0.8, 1]),
            load=chance.choice([0, 0.1, 0.5]),
            rows=chance.choice(["", "", "before", "after"]),
            stores=chance.choice(["", "", "after", "one after another", "during"]),
        )


class Attack:
    """``first_damage`` is by the office's clock. ``view`` is what the stores held when they were last untouched."""

    def __init__(self, office: Office, plan: Plan) -> None:
        self.office, self.plan, self.chance = office, plan, office.chance
        self.first_damage: datetime | None = None
        self.rows_damaged: datetime | None = None
        self.first_removal: datetime | None = None
        self.view: tuple[SetStores, dict[str, bytes]] | None = None

    async def run(self) -> None:
        office, plan = self.office, self.plan
        if plan.rows == "before":
            await self._damage_rows()
            await office.let_pass(self.chance.choice([2, 600]))
        waiting = sorted(office.good)
        self.chance.shuffle(waiting)
        count = max(int(len(waiting) * plan.share), 12)
        for done in range(count):
            self.first_damage = self.first_damage or office.now
            await self._encrypt(waiting.pop(0))
            if plan.pause_s:
                await office.let_pass(plan.pause_s)
            if self.chance.random() < plan.load:
                waiting.insert(self.chance.randrange(len(waiting) + 1), await office.upload())
            if plan.stores == "during" and done == count * 3 // 4:
                await self._empty_stores()
        await office.save()
        if plan.rows == "after":
            await self._damage_rows()
            await office.upload()
        if plan.stores in {"after", "one after another"}:
            await self._empty_stores()

    async def _damage_rows(self) -> None:
        harm = self.chance.choice([Harm.RANDOM, Harm.DESTROYED])
        self.rows_damaged = await self.office.change_rows(harm, "public.customers: 2,000 updated")
        self.first_damage = self.first_damage or self.rows_damaged

    async def _empty_stores(self) -> None:
        office = self.office
        await office.let_pass(3)
        self.view = office.copy_of_stores(), dict(office.good)
        self.first_removal = office.now
        for store in STORES:
            office.remove_objects(store)
            await office.let_pass(600 if self.plan.stores == "one after another" else 0)

    async def _encrypt(self, name: str) -> None:
        path, way = self.office.root / name, self.plan.way
        locked = path.with_name(f"{path.name}.locked")
        plain = path.read_bytes()
        cipher = self.chance.randbytes(len(plain) + self.plan.trailer)
        if way == "start":
            length = self.chance.choice([64, 512, 4096])
            cipher = cipher[: min(length, len(plain))] + plain[length:] + cipher[len(plain) :]
        if way == "renamed before":
            path = path.rename(locked)
            await self._let_agent_look()
        if way == "truncating":
            path.write_bytes(b"")
            await self._let_agent_look()
        if way in {"replacing", "new name", "random name"}:
            new = path.with_name(f"{self.chance.getrandbits(64):x}.crypt") if way == "random name" else locked
            new.write_bytes(cipher)
            await self._let_agent_look()
            _ = new.rename(path) if way == "replacing" else path.unlink()
            return
        with path.open("r+b") as file:
            file.write(cipher)
        if way == "renamed after":
            await self._let_agent_look()
            path.rename(locked)

    async def _let_agent_look(self) -> None:
        """The agent sees some states between two steps, and misses others."""
        if self.chance.random() < 0.4:
            await self.office.agent.idle()
