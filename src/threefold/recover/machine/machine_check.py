"""Checks whether this machine can run a recovered server correctly.

Every way to restore a database uses this check before it fetches data: `recover`, a drill, the past copy, the standby,
and the methods for Patroni. The check says whether indexes may be wrong here; indexes.py rebuilds them.

The sort order is measured in an empty cluster that exists for about a second. PostgreSQL itself has to answer: it may
use other libraries than this process does, and has its own rules for ties.

`RecoveryMachine` applies the check to a recovery, which may start its server or leave that to the user. A recovery that
starts the server rebuilds indexes itself. Without a start, PostgreSQL replays the log later and opens immediately, so
nothing can be rebuilt. Rebuilding now would be wrong too, if the folder is meant for a container with the old server's
libraries. Such a recovery is therefore refused where the sort order differs, and the user chooses.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.sql_text import plain_literal
from threefold.postgres.binaries import Binaries
from threefold.postgres.collations import create_collation, digests_query
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.postgres.server.temporary_folder import folder_for_server
from threefold.protect.snapshot.database_needs import UNKNOWN_ORDER
from threefold.recover.machine.lacks import (
    LackEffect,
    MachineLack,
    database_names,
    has_other_processor,
    lacks,
    other_processor,
)
from threefold.recover.machine.offer import has_same_libraries, inspect_offer, offers_all
from threefold.recover.machine.sort_changes import CollationChange, change_of
from threefold.storage.vault.server_record import Collation, ServerRecord

_OTHER_MACHINE: Final = "add --for-other-machine if the old server's container image or system will run the folder"
_BOUND: Final = "the database then fits this machine's libraries, and no longer the old server's system or image"
_UNCHECKED: Final = (
    "the indexes have the old server's sort order: run this folder only where text sorts alike, such as in the same "
    "container image. On any other machine, recover with --start, which checks that and runs REINDEX where needed"
)
_UNRECORDED: Final = (
    "since the snapshot, the database has run on a machine whose sort order is not recorded: the indexes on text are "
    "rebuilt before the database is opened"
)


async def measure_here(
    binaries: Binaries, run_as: str | None, definitions: Collection[Collation]
) -> dict[Collation, Collation]:
    """Measure how this machine's PostgreSQL sorts and changes case with each of these collations.

    Returns, for each definition, a copy with this machine's digests and version. A collation that cannot be measured is
    left out.
    """
    found: dict[Collation, Collation] = {}
    if not definitions:
        return found
    with suppress(ThreefoldError, OSError), folder_for_server("threefold-sort-") as folder:
        await asyncio.to_thread(Path(folder).chmod, 0o711)
        server = Server(binaries, Path(folder, "data"), 0, run_as=run_as)
        await server.initdb(wal_segment_size=2**20, sync=False)
        single = SingleUser(binaries, server.data_dir, server.account, {"fsync": "off", "shared_buffers": "4MB"})
        for number, each in enumerate(definitions):
            with suppress(ThreefoldError):
                found[each] = await _measure(single, each, f"probe_{number}")
    return found


async def _measure(single: SingleUser, definition: Collation, name: str) -> Collation:
    """Create one collation under ``name`` in the empty cluster, and return it with its digests and version there."""
    database = "postgres"
    if definition.encoding not in {"", "UTF8"}:
        database = name
        encoding = plain_literal(definition.encoding)
        options = f"TEMPLATE template0 ENCODING {encoding} LOCALE 'C' LOCALE_PROVIDER libc"
        await single.run("postgres", [f"CREATE DATABASE {name} {options}"])
    deterministic = definition.deterministic
    create = create_collation(
        name, definition.provider, definition.locale, definition.ctype, definition.rules, deterministic=deterministic
    )
    version = f"coalesce(pg_collation_actual_version('{name}'::regcollation), '') AS actual"
    query = f"SELECT *, {version} FROM ({digests_query(name, deterministic=deterministic)}) digests"  # noqa: S608
    (row,) = await single.run(database, [create], query)
    return replace(definition, **row)


class MachineLacks(BadInput, kind="BadInput"):
    """The database needs something that this machine lacks."""

    def __init__(self, found: Collection[MachineLack], way_out: str = "") -> None:
        """Name everything in ``found`` that this machine lacks, with the commands that install it as the hint.

        ``way_out`` is added to the hint, to say how to go on without installing.
        """
        commands = "\n".join(dict.fromkeys(each.command for each in found))
        super().__init__(
            f"this machine lacks {'; '.join(each.what for each in found)}",
            hint=f"install it as root, and try again{way_out}:\n{commands}",
        )


@dataclass
class MachineCheck:
    """Compares this machine with the records of one old server: its installed software, and how it sorts text.

    With ``tolerates``, a lack that leaves the server partly working is only named. ``way_out`` tells the user how to
    allow that. ``is_copy`` says that the server is not for production, so its build may have less than the old one.
    """

    binaries: Binaries
    progress: Progress
    run_as: str | None = None
    tolerates: bool = False
    is_copy: bool = False
    way_out: str = ""
    records: list[ServerRecord] = field(default_factory=list)
    _named: set[str] = field(default_factory=set)
    _offers_all: bool = True
    # How each collation behaves on this machine, by its definition. None says that it cannot be measured.
    _here: dict[Collation, Collation | None] = field(default_factory=dict)

    @property
    def recorded(self) -> list[Collation]:
        """Return the collations in all records of the old server, with their behaviour there."""
        return [each for record in self.records for each in record.collations]

    @property
    def has_unknown_order(self) -> bool:
        """Tell whether a machine whose sort order is not recorded may have built indexes."""
        return any(each.sorting == UNKNOWN_ORDER for each in self.recorded)

    @property
    def other_processor(self) -> bool:
        """Tell whether the old server ran on another kind of processor than this machine has."""
        return any(has_other_processor(each, platform.machine()) for each in self.records)

    async def add(self, record: ServerRecord | None, only: Collection[str] = ()) -> None:
        """Add a record of the old server to the comparison, and check that this machine has what it needs.

        If ``only`` names databases, just these are restored, and the needs of the others are ignored. Raises BadInput
        for a lack that is not tolerated.
        """
        record = _of_databases(record or ServerRecord(), only)
        if record not in self.records:
            self.records.append(record)
            await self.require(record)

    def add_orders(self, records: Collection[ServerRecord], only: Collection[str] = ()) -> None:
        """Add records of other machines that may have built indexes (sort_history.py), without checking their needs."""
        self.records[:0] = (_of_databases(each, only) for each in records)

    async def require(self, record: ServerRecord) -> None:
        """Raise BadInput if this machine lacks something that the record needs, unless that lack is tolerated.

        Each tolerated lack is named in a note, once.
        """
        found = await self.lacks(record)
        tolerated = self._tolerated()
        for text in (str(each) for each in found if each.effect in tolerated):
            if text not in self._named:
                self._named.add(text)
                self.progress.note(text)
        if blocking := [each for each in found if each.effect not in tolerated]:
            can_go_on = all(each.effect is not LackEffect.UNUSABLE for each in blocking)
            raise MachineLacks(blocking, f" ({self.way_out})" if can_go_on and self.way_out else "")

    def _tolerated(self) -> set[LackEffect]:
        """Return the effects of the lacks that are only named."""
        if self.tolerates:
            return {LackEffect.WORKS, LackEffect.MAY_FAIL, LackEffect.PARTLY_WORKS}
        return {LackEffect.WORKS, LackEffect.MAY_FAIL} if self.is_copy else {LackEffect.WORKS}

    async def lacks(self, record: ServerRecord) -> list[MachineLack]:
        """List the locales, extensions, libraries and features that the record needs, and this machine lacks.

        Raises BadInput if this machine's PostgreSQL cannot replay the log.
        """
        offer = await asyncio.to_thread(inspect_offer, self.binaries, record)
        if record.installation:
            self._offers_all &= await asyncio.to_thread(offers_all, offer, record.installation)
        return lacks(record, offer)

    async def differences(self) -> list[str]:
        """Return a sentence for each recorded collation that sorts or changes case differently on this machine.

        The first call takes about a second, because it measures the collations in an empty cluster.
        """
        unmeasured = {each.definition for each in self.recorded} - self._here.keys()
        if unmeasured:
            measured = await measure_here(self.binaries, self.run_as, unmeasured)
            self._here |= {each: measured.get(each) for each in unmeasured}
        users: dict[str, dict[str, None]] = {}
        for database in (each for record in self.records for each in record.databases):
            for each in database.collations:
                if change := self._change(each):
                    verb = "sorts" if change is CollationChange.SORTING else "changes the case of"
                    if self.has_unknown_order:
                        verb = "may sort"
                    users.setdefault(f"{verb} text by {each.locale} differently", {})[database.name] = None
        return [f"this machine {what} (for {database_names([*names])})" for what, names in users.items()]

    def differs_for(self, provider: str) -> bool:
        """Tell whether a provider, such as the C library or ICU, may behave differently here. Follows `differences`."""
        return self.has_unknown_order or any(self._change(each) for each in self.recorded if each.provider == provider)

    async def may_sort_differently(self) -> bool:
        """Decide whether an index of the old server may be wrong on this machine.

        The answer is also yes if that is unknown, or if the libraries have other versions, which may affect objects
        that are newer than the records.
        """
        if await self.differences() or self.other_processor or self.has_unknown_order or not self.records:
            return True
        if not all(each.sorting and self._here[each.definition] for each in self.recorded):
            return True
        return not all(
            each.installation and has_same_libraries(self.binaries, each.installation) for each in self.records
        )

    async def is_like_the_old(self) -> bool:
        """Decide whether this machine is so like the old one that the recovered databases need no inspection.

        It has to sort alike, and to offer every extension and locale of the old machine, because a database may have
        begun to use one since it was recorded.
        """
        all_read = all(each.extensions is not None for record in self.records for each in record.databases)
        return all_read and self._offers_all and not await self.may_sort_differently()

    def _change(self, recorded: Collation) -> CollationChange:
        """Return how a recorded collation behaves differently here; one that was not measured counts as unchanged."""
        here = self._here.get(recorded.definition)
        if here is None:
            return CollationChange.NONE
        measured = [each for each in self.recorded if each.sorting != UNKNOWN_ORDER]
        return change_of(replace(here, version=recorded.version), measured)


def _of_databases(record: ServerRecord, only: Collection[str]) -> ServerRecord:
    """Reduce a record to the databases that are restored. If ``only`` names none, all are."""
    restored = [each for each in record.databases if each.name in {*only, "postgres"}]
    return replace(record, databases=restored) if only else record


@dataclass
class RecoveryMachine:
    """Decides for one recovery whether this machine is acceptable, and whether its indexes need a check.

    ``check`` is None if another machine will run the folder. ``starts`` says that the recovery starts the server. If
    ``only`` names databases, just these are restored.
    """

    check: MachineCheck | None
    progress: Progress
    starts: bool
    only: Collection[str] = ()
    _measuring: asyncio.Task[list[str]] | None = None
    _noted: set[str] = field(default_factory=set)

    async def admit(self, record: ServerRecord | None) -> None:
        """Check that the recovery may go on with this machine, by a record of the old server.

        Raises BadInput if the machine lacks something that the server needs. Raises Refused if it sorts differently,
        and the recovery starts no server that could rebuild the indexes.
        """
        if record:
            for text in other_processor(record, platform.machine(), rebuilds=self.starts):
                self._note(text)
        if self.check and self.starts:
            await self.check.add(record, self.only)
            # The measurement takes a second, in which the snapshot is fetched.
            self._measuring = self._measuring or asyncio.create_task(self.check.differences())
            return
        unsure = self.check is None or await self._check_unstarted(self.check, record)
        if unsure and (record is None or record.installation is None or record.collations):
            self._note(_UNCHECKED)

    async def admit_orders(self, records: Collection[ServerRecord]) -> None:
        """Compare this machine with those that have run the database since its snapshot. Raises as `admit` does."""
        if self.check is None or not records:
            return
        if self._measuring:
            await self._measuring
        self.check.add_orders(records, self.only)
        if not self.starts and await self._check_unstarted(self.check, self.check.records[-1]) and self.check.recorded:
            self._note(_UNCHECKED)

    async def needs_inspection(self, *, log_adds_needs: bool) -> bool:
        """Decide whether the replayed databases must be checked before they are opened (indexes.py).

        ``log_adds_needs`` says that the log may add needs that no record shows, for example with a new database.
        """
        if self.check is None or self._measuring is None:
            return False
        await self._measuring
        for difference in await self.check.differences():
            self._note(f"{difference}: the indexes that depend on it are rebuilt before the database is opened")
            self._note(_BOUND)
        if self.check.has_unknown_order:
            self._note(_UNRECORDED)
        return log_adds_needs or not await self.check.is_like_the_old()

    def end(self) -> None:
        """Cancel the measurement of the sort order, if it still runs in the background."""
        if self._measuring is not None:
            self._measuring.cancel()

    async def _check_unstarted(self, check: MachineCheck, record: ServerRecord | None) -> bool:
        """Check the machine for a recovery that starts no server, and raise Refused if it sorts text differently.

        Returns True if it remains unknown whether this machine sorts like the old one.
        """
        try:
            await check.add(record)
        except BadInput as error:
            error.hint = f"{_OTHER_MACHINE}; otherwise {error.hint}"
            raise
        if differences := await check.differences():
            raise Refused(
                f"{'; '.join(differences)}, so the indexes need a REINDEX before a client connects",
                hint=f"{_OTHER_MACHINE}; or add --start, which rebuilds them for this machine",
            )
        return await check.may_sort_differently()

    def _note(self, text: str) -> None:
        """Show a note to the user, unless the same text was shown before."""
        if text not in self._noted:
            self._noted.add(text)
            self.progress.note(text)
