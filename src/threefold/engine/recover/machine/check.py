"""Checks whether this machine can run a recovered server correctly.

Every way to restore a database uses this check before it fetches data: `recover`, a drill, the past copy, the standby,
and the methods for Patroni. The check says whether indexes may be wrong here; replay/indexes.py rebuilds them.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from threefold.engine.recover.machine.offer import has_same_libraries, inspect_offer, offers_all
from threefold.engine.recover.machine.requirements import Effect, Lack, database_names, has_other_processor, lacks
from threefold.engine.recover.machine.sort_changes import Change, change_of
from threefold.engine.recover.machine.sort_probe import measure_here
from threefold.kernel.errors import BadInput
from threefold.kernel.progress import Progress
from threefold.postgres.binaries import Binaries
from threefold.storage.vault.server_record import Collation, ServerRecord


class MachineLacks(BadInput, kind="BadInput"):
    """The database needs something that this machine lacks."""

    def __init__(self, found: Collection[Lack], way_out: str = "") -> None:
        commands = "\n".join(dict.fromkeys(each.command for each in found))
        super().__init__(
            f"this machine lacks {'; '.join(each.what for each in found)}",
            hint=f"install it as root, and try again{way_out}:\n{commands}",
        )


@dataclass
class MachineCheck:
    """The comparison of this machine with the records of one server.

    ``tolerates``: a lack that leaves the server partly working is only named. ``way_out``: how the user allows that.
    """

    binaries: Binaries
    progress: Progress
    run_as: str | None = None
    tolerates: bool = False
    way_out: str = ""
    records: list[ServerRecord] = field(default_factory=list)
    _named: set[str] = field(default_factory=set)
    _offers_all: bool = True
    _here: dict[Collation, Collation | None] = field(default_factory=dict)  # by definition; None: it is not measurable

    @property
    def recorded(self) -> list[Collation]:
        return [each for record in self.records for each in record.collations]

    @property
    def other_processor(self) -> bool:
        return any(has_other_processor(each, platform.machine()) for each in self.records)

    async def add(self, record: ServerRecord | None, only: Collection[str] = ()) -> None:
        """Take a record of the old server, and `require` its needs. ``only``: just these databases are restored."""
        record = record or ServerRecord()
        if only:
            record = replace(record, databases=[each for each in record.databases if each.name in {*only, "postgres"}])
        if record not in self.records:
            self.records.append(record)
            await self.require(record)

    async def require(self, record: ServerRecord) -> None:
        """Name what the record needs and this machine lacks. Raises BadInput for a lack that is not tolerated."""
        found = await self.lacks(record)
        tolerated = {Effect.WORKS, Effect.PARTLY_WORKS} if self.tolerates else {Effect.WORKS}
        for text in (str(each) for each in found if each.effect in tolerated):
            if text not in self._named:
                self._named.add(text)
                self.progress.note(text)
        if blocking := [each for each in found if each.effect not in tolerated]:
            can_go_on = all(each.effect is Effect.PARTLY_WORKS for each in blocking)
            raise MachineLacks(blocking, f" ({self.way_out})" if can_go_on and self.way_out else "")

    async def lacks(self, record: ServerRecord) -> list[Lack]:
        """Raises BadInput where this PostgreSQL cannot replay the log."""
        offer = await asyncio.to_thread(inspect_offer, self.binaries, record)
        if record.installation:
            self._offers_all &= await asyncio.to_thread(offers_all, offer, record.installation)
        return lacks(record, offer)

    async def differences(self) -> list[str]:
        """Say which recorded collations behave otherwise here. The first call takes about a second."""
        if new := {each.definition for each in self.recorded} - self._here.keys():
            self._here |= dict.fromkeys(new) | await measure_here(self.binaries, self.run_as, new)
        users: dict[str, dict[str, None]] = {}
        for database in (each for record in self.records for each in record.databases):
            for each in database.collations:
                if change := self._change(each):
                    verb = "sorts" if change is Change.SORTING else "changes the case of"
                    users.setdefault(f"{verb} text by {each.locale} differently", {})[database.name] = None
        return [f"this machine {what} (for {database_names([*names])})" for what, names in users.items()]

    def differs_for(self, provider: str) -> bool:
        """Whether `differences` has found a changed collation of this provider."""
        return any(self._change(each) for each in self.recorded if each.provider == provider)

    async def may_sort_differently(self) -> bool:
        """Whether an index may be wrong here: also if that is unknown, or concerns objects newer than the records."""
        if await self.differences() or self.other_processor or not self.records:
            return True
        if not all(each.sorting and self._here[each.definition] for each in self.recorded):
            return True
        return not all(
            each.installation and has_same_libraries(self.binaries, each.installation) for each in self.records
        )

    async def is_like_the_old(self) -> bool:
        """Whether every database of the old server is right on this machine, whatever it has begun to use since."""
        all_read = all(each.extensions is not None for record in self.records for each in record.databases)
        return all_read and self._offers_all and not await self.may_sort_differently()

    def _change(self, recorded: Collation) -> Change:
        here = self._here.get(recorded.definition)
        return change_of(replace(here, version=recorded.version), self.recorded) if here else Change.NONE
