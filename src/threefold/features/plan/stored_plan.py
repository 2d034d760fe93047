"""Reads and writes the copies of the CRM's export in the stores. copies.py has the rules."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from threefold.features.plan import copies
from threefold.features.plan.copies import APPROVED, CURRENT, Json, PlanCopy, Position
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore

KIND: Final = "plans"


@dataclass(frozen=True, slots=True)
class Reading:
    """An export, with the server's positions before and after it was read."""

    export: Json
    before: Position
    after: Position


class Saved(StrEnum):
    WRITTEN = "written"
    UNCHANGED = "unchanged"
    OUTDATED = "outdated"  # the stores have a newer copy than this server


class StoredPlan:
    """Reads and writes the copies of the plan in the stores.

    ``current`` and ``approved`` are the newest copies that `load` or `save` has seen.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self.documents = StoredDocuments(stores, keyring, clock, KIND)
        self.names: list[str] = []
        self.current: PlanCopy | None = None
        self.approved: PlanCopy | None = None
        self._clock = clock

    @property
    def shown(self) -> PlanCopy | None:
        """The copy whose plan readers get."""
        if self.current is None or (self.approved and copies.has_lost_content(self.current.plan, self.approved)):
            return self.approved
        return self.current

    @property
    def incidents(self) -> list[Json]:
        return list(self.current.export["incidents"]) if self.current else []

    async def load(self, *, at_least: int = 1) -> None:
        """List the copies, and read the newest. Raises Unavailable if fewer than ``at_least`` stores answer.

        Raises Damaged if a series has no intact copy; the other one is read nevertheless.
        """
        # One store that has nothing may have been emptied.
        names = self.names = await self.documents.names(at_least=at_least) or await self.documents.names()
        try:
            self._keep(CURRENT, await self._newest(copies.series(names, CURRENT), self.current))
        finally:
            self._keep(APPROVED, await self._newest(copies.series(names, APPROVED), self.approved))

    async def read(self, name: str) -> PlanCopy:
        """Read the copy of the plan with this name. Raises NotFound, Unavailable or Damaged."""
        known = name in copies.series(self.names, CURRENT) + copies.series(self.names, APPROVED)
        body = await self.documents.read(name) if known else None
        if body is None:
            raise NotFound(f"copy {name} not found", hint="`threefold plan list` shows the copies")
        return PlanCopy.decode(name, body)

    async def save(self, reading: Reading, *, force: bool = False) -> Saved:
        """Write the export if the stores lack it. ``force``: also if it is older than theirs. Raises Unavailable."""
        with suppress(Damaged):  # a new copy follows the damaged ones
            await self.load(at_least=2)
        current, plan = self.current, reading.export["plan"]
        changed = current is None or current.export != reading.export
        if changed and current is not None and not force and copies.is_outdated(reading.before, current.position):
            return Saved.OUTDATED
        differs = self.approved is None or self.approved.plan != plan
        approval = copies.is_new_approval(plan, self.approved) or (force and bool(plan["version"]) and differs)
        if approval:
            await self._add(APPROVED, {"plan": plan, "incidents": []}, reading.after)
        if changed or force:
            await self._add(CURRENT, reading.export, reading.after)
        return Saved.WRITTEN if approval or changed or force else Saved.UNCHANGED

    async def _add(self, which: str, export: Json, position: Position) -> None:
        now = self._clock.now()
        name = copies.next_name(self.names, which, now)
        stored = PlanCopy.decode(name, await self.documents.put(name, PlanCopy(name, now, position, export).encode()))
        self._keep(which, stored)
        surplus = copies.surplus([*self.names, name], which)
        self.names = sorted({*self.names, name} - set(surplus))
        await self.documents.remove(*surplus)
        if stored.export != export:
            raise Unavailable("another process has saved the plan at the same time", hint="try again")

    def _keep(self, which: str, copy: PlanCopy | None) -> None:
        """A listing from one store, or one that began before a write, may lack the newest copy."""
        known = self.current if which == CURRENT else self.approved
        if copy is None or (known is not None and known.name > copy.name and known.saved_at > copy.saved_at):
            return
        if which == CURRENT:
            self.current = copy
        else:
            self.approved = copy

    async def _newest(self, names: list[str], known: PlanCopy | None) -> PlanCopy | None:
        """The newest copy that is intact. Raises Damaged if there are copies, and none is."""
        damage = None
        for name in reversed(names):
            if known is not None and name == known.name:
                return known
            try:
                return await self.read(name)
            except NotFound:
                continue  # removed since the listing
            except Damaged as error:
                damage = damage or error
        if damage is not None:
            raise damage
        return None


async def read_plan(stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> dict[str, Any] | None:
    """The newest export and its ``saved_at``; None if there is none. One store is enough. Raises Unavailable, Damaged.

    If the database has lost the plan, the export has the last approved one.
    """
    stored = StoredPlan(stores, keyring, clock)
    await stored.load()
    if (shown := stored.shown) is None:
        return None
    return {"plan": shown.plan, "incidents": stored.incidents, "saved_at": shown.saved_at.isoformat()}
