"""Reads and writes the documents that `threefold plan` keeps in the stores.

These are the copies of the CRM's export, for which plan_copies.py has the rules, and the following ones:

    entry-{id}       an entry of a timeline
    claim-{id}       the process that carries out a request to move calls
    first-start      the number of the last switch before the first start
    link-{number}    the secret of the link to the pages; only the highest number is valid

The secret is in the stores so that it is the same for every process and machine.
"""

from __future__ import annotations

import asyncio
import json
import re
import secrets
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from threefold.features.plan import plan_copies
from threefold.features.plan.incident_timeline import IncidentEntry, incident_of
from threefold.features.plan.plan_copies import APPROVED, CURRENT, Json, PlanCopy, ServerPosition
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import ALPHABET, GROUP_CHARACTERS
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.parsing.json_records import load_record
from threefold.kernel.report import Report
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore

PLANS_KIND: Final = "plans"

INCIDENTS_KIND: Final = "incidents"
_PREFIX: Final = "entry-"
_FIRST_START: Final = "first-start"
_CONCURRENT_READS: Final = 16

_SECRET_GROUPS: Final = 5  # 123 bits
_LINK_NAME: Final = re.compile(r"link-(\d{6})")


@dataclass(frozen=True, slots=True)
class ExportReading:
    """An export, with the server's positions before and after it was read."""

    export: Json
    before: ServerPosition
    after: ServerPosition


class Saved(StrEnum):
    WRITTEN = "written"
    UNCHANGED = "unchanged"
    OUTDATED = "outdated"  # the stores have a newer copy than this server


class StoredPlan:
    """Reads and writes the copies of the plan in the stores.

    ``current`` and ``approved`` are the newest copies that `load` or `save` has seen.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self.documents = StoredDocuments(stores, keyring, clock, PLANS_KIND)
        self.names: list[str] = []
        self.current: PlanCopy | None = None
        self.approved: PlanCopy | None = None
        self._clock = clock

    @property
    def shown(self) -> PlanCopy | None:
        """The copy whose plan readers get."""
        if self.current is None or (self.approved and plan_copies.has_lost_content(self.current.plan, self.approved)):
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
            self._keep(CURRENT, await self._newest(plan_copies.series(names, CURRENT), self.current))
        finally:
            self._keep(APPROVED, await self._newest(plan_copies.series(names, APPROVED), self.approved))

    async def read(self, name: str) -> PlanCopy:
        """Read the copy of the plan with this name. Raises NotFound, Unavailable or Damaged."""
        known = name in plan_copies.series(self.names, CURRENT) + plan_copies.series(self.names, APPROVED)
        body = await self.documents.read(name) if known else None
        if body is None:
            raise NotFound(f"copy {name} not found", hint="`threefold plan list` shows the copies")
        return PlanCopy.decode(name, body)

    async def save(self, reading: ExportReading, *, force: bool = False) -> Saved:
        """Write the export if the stores lack it. ``force``: also if it is older than theirs. Raises Unavailable."""
        with suppress(Damaged):  # a new copy follows the damaged ones
            await self.load(at_least=2)
        current, plan = self.current, reading.export["plan"]
        changed = current is None or current.export != reading.export
        if changed and current is not None and not force and plan_copies.is_outdated(reading.before, current.position):
            return Saved.OUTDATED
        differs = self.approved is None or self.approved.plan != plan
        approval = plan_copies.is_new_approval(plan, self.approved) or (force and bool(plan["version"]) and differs)
        if approval:
            await self._add(APPROVED, {"plan": plan, "incidents": []}, reading.after)
        if changed or force:
            await self._add(CURRENT, reading.export, reading.after)
        return Saved.WRITTEN if approval or changed or force else Saved.UNCHANGED

    async def _add(self, which: str, export: Json, position: ServerPosition) -> None:
        now = self._clock.now()
        name = plan_copies.next_name(self.names, which, now)
        stored = PlanCopy.decode(name, await self.documents.put(name, PlanCopy(name, now, position, export).encode()))
        self._keep(which, stored)
        surplus = plan_copies.surplus([*self.names, name], which)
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


class StoredEntries:
    """Reads and writes the timeline entries of incidents in the stores.

    ``known`` holds the entries that were read or written, by id. An entry never changes, so it is read once.
    """

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, report: Report) -> None:
        self.known: dict[str, IncidentEntry] = {}
        self._documents = StoredDocuments(stores, keyring, clock, INCIDENTS_KIND)
        self._report = report
        self._damaged: set[str] = set()
        self._reads = asyncio.Semaphore(_CONCURRENT_READS)

    async def load(self, *, at_least: int = 1) -> None:
        """Read the entries that are new. Raises Unavailable if fewer than ``at_least`` stores answer."""
        names = await self._documents.names(at_least=at_least)
        listed = (name.removeprefix(_PREFIX) for name in names if name.startswith(_PREFIX))
        await asyncio.gather(*(self._read(id_) for id_ in listed if id_ not in self.known))

    async def add(self, entry: IncidentEntry) -> IncidentEntry:
        """Save an entry on two stores. Returns the one that its id already has, if any. Raises Unavailable.

        If the id has only damaged copies, the entry replaces them in memory, so that the entries after it are saved.
        """
        try:
            body = await self._documents.put(_PREFIX + entry.id, json.dumps(entry.as_record()).encode())
            self.known[entry.id] = _decode(body)
        except Damaged as error:
            self._report_damage(entry.id, error)
            self.known[entry.id] = entry
        return self.known[entry.id]

    async def remove(self, ids: Iterable[str]) -> None:
        removed = [id_ for id_ in ids if self.known.pop(id_, None)]
        await self._documents.remove(*(_PREFIX + id_ for id_ in removed))

    async def history(self, proposed: int) -> int:
        """The number of the last switch before the first start of any process. Raises Unavailable."""
        try:
            body = await self._documents.put(_FIRST_START, json.dumps({"switch": proposed}).encode())
        except Damaged as error:
            self._report_damage(_FIRST_START, error)
            return proposed
        return int(json.loads(body)["switch"])

    async def claim(self, id_: str, process: str) -> bool:
        """Whether ``process`` is the first that claims this id. Raises Unavailable."""
        body = json.dumps({"process": process}).encode()
        return await self._documents.put(f"claim-{id_}", body) == body

    async def _read(self, id_: str) -> None:
        """An entry that cannot be read now is left to the next `load`."""
        try:
            async with self._reads:
                body = await self._documents.read(_PREFIX + id_)
            if body is not None:
                self.known[id_] = _decode(body)
        except Unavailable:
            return
        except Damaged as error:
            self._report_damage(id_, error)

    def _report_damage(self, id_: str, error: Damaged) -> None:
        if id_ not in self._damaged:
            self._damaged.add(id_)
            self._report("cannot read an entry of a timeline", level="warning", **error.for_log())


def _decode(body: bytes) -> IncidentEntry:
    try:
        entry = load_record(IncidentEntry, body)
        if entry.kind == "opened":
            incident_of(entry)
    except (KeyError, TypeError, ValueError):
        raise Damaged("an entry of a timeline is invalid", hint="a later version may have written it") from None
    return entry


class StoredLink:
    """Keeps the secret of the link to the plan's pages in the stores.

    ``secret`` is None until one was read or created.
    """

    def __init__(self, documents: StoredDocuments) -> None:
        self.secret: str | None = None
        self._documents = documents
        self._number = 0

    async def load(self, names: Iterable[str]) -> None:
        """Read the newest secret among ``names``. A known secret is never replaced by an older one."""
        number = _highest_link(names)
        if number > self._number and (body := await self._documents.read(_link_name(number))) is not None:
            self._take(number, body)

    async def ensure(self, names: Iterable[str]) -> str:
        """The secret. The first one is created if two stores have none. Raises Unavailable."""
        await self.load(names)
        if self.secret is None:
            await self.load(await self._documents.names())
        return self.secret or await self._create(1)

    async def replace(self) -> str:
        """Create a secret that replaces all earlier ones. Raises Unavailable."""
        names = await self._documents.names()
        secret = await self._create(_highest_link(names) + 1)
        await self._documents.remove(*filter(_LINK_NAME.fullmatch, names))
        return secret

    async def _create(self, number: int) -> str:
        groups = ("".join(secrets.choice(ALPHABET) for _ in range(GROUP_CHARACTERS)) for _ in range(_SECRET_GROUPS))
        body = json.dumps({"secret": "-".join(groups)}).encode()
        return self._take(number, await self._documents.put(_link_name(number), body))

    def _take(self, number: int, body: bytes) -> str:
        if self.secret is None or number > self._number:
            self._number, self.secret = number, str(json.loads(body)["secret"])
        return self.secret


def _link_name(number: int) -> str:
    return f"link-{number:06d}"


def _highest_link(names: Iterable[str]) -> int:
    return max((int(match[1]) for name in names if (match := _LINK_NAME.fullmatch(name))), default=0)
