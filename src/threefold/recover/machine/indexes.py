"""Makes the databases of a replayed server right for this machine, before a client can connect.

An index keeps the order of the machine that built it. Where this machine sorts differently, queries miss rows and
unique indexes accept duplicates, without an error. So the server is stopped, and each database is opened in single-user
mode: its collations are compared with the old server's, and the indexes that depend on a changed one are rebuilt.

The catalogs decide, not the record of the snapshot, so objects that the log has created are included.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.notes import InResult
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.postgres.collations import (
    PREPARE,
    affected_indexes,
    affected_partitions,
    close_databases,
    mark_invalid,
    oid_array,
    record_versions,
)
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.protect.snapshot.database_needs import DATABASES, CollationReader, listed_needs, with_contents
from threefold.recover.machine.lacks import LackEffect
from threefold.recover.machine.machine_check import MachineCheck
from threefold.recover.machine.needs import with_databases
from threefold.recover.machine.sort_changes import CollationChange, change_of, only_version_differs
from threefold.storage.vault.server_record import Collation, DatabaseNeeds, ServerRecord

# One start of PostgreSQL rebuilds a batch, in one transaction that keeps the locks of all its tables.
_BATCH_INDEXES: Final = 50
_BATCH_BYTES: Final = 256 * 2**20
_SHOWN_FAULTS: Final = 10
_MAX_EXAMPLES_LENGTH: Final = 400
_UNKNOWN_LOCALE: Final = re.compile(r'initialized with LC_(?:COLLATE|CTYPE) "([^"]+)"')
_SETTINGS: Final = {"lc_messages": "C", "log_min_error_statement": "panic", "log_statement": "none"}

_EFFECTS: Final = {
    "index": "it is marked as invalid: keep the application stopped, remove the cause, and run REINDEX INDEX for it",
    "partition": "queries may miss these rows: keep the application stopped, and move them through the parent table",
    "database": "it is closed until ALTER DATABASE ... ALLOW_CONNECTIONS true, and then needs a REINDEX DATABASE",
}

Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RebuildFault:
    """An index that cannot be rebuilt, a partition with misplaced rows, or a database whose locale is missing.

    ``kind`` is "index", "partition" or "database". ``examples`` quotes values from the database that show the fault.
    """

    database: str
    kind: str
    name: str
    reason: str
    examples: str

    def __str__(self) -> str:
        """Describe the fault in one line for the user: the object, its database, the reason and some examples."""
        examples = f": {self.examples[:_MAX_EXAMPLES_LENGTH]}" if self.examples else ""
        where = "" if self.kind == "database" else f" in database {self.database}"
        return f"{self.kind} {self.name}{where}: {self.reason}{examples}"


class NotOpened(Refused, kind="Refused"):
    """The error for a database that stays closed, because this machine's sort order or build does not suit it."""


@dataclass
class IndexRebuild:
    """Checks the databases of a replayed server on this machine, and rebuilds the indexes that sort differently here.

    With ``open_anyway``, faults are only named, and their indexes are marked as invalid. ``way_out`` tells the user how
    to ask for that. ``shows_values`` allows messages to quote the database; a drill's report must not. ``stays_open``
    names a database that the caller connects to, and that is therefore never closed.
    """

    machine: MachineCheck
    progress: Progress
    open_anyway: bool = False
    way_out: str = ""
    shows_values: bool = True
    stays_open: str = ""
    rebuilt: dict[str, list[str]] = field(default_factory=dict)  # the names of the indexes, by database
    faults: list[RebuildFault] = field(default_factory=list)
    _single: SingleUser = field(init=False)

    async def run(self, server: Server) -> None:
        """Check every database of the server, and rebuild the indexes that depend on a changed collation.

        Call this when the server is promoted and stopped. Raises NotOpened if rows contradict this machine's sort
        order, unless ``open_anyway`` is set. Raises BadInput if the machine lacks what a database needs, and
        Unavailable.
        """
        settings = {**server.settings, **_SETTINGS}
        self._single = SingleUser(server.binaries, server.data_dir, server.account, settings, server.before_exec)
        await self.machine.differences()
        usable = await self._inspect()
        for database, collations in usable.items():
            await self._make_right(database, collations)
        if not self.open_anyway and any(each.kind != "database" for each in self.faults):
            raise self._not_opened()
        # Unusable databases are closed last. After an error, the user may install the locale, and the next attempt
        # would not open a closed database again.
        if unusable := [each.name for each in self.faults if each.kind == "database"]:
            await self._single.run(next(iter(usable)), [*PREPARE, close_databases(unusable)])
        for sentence in self.outcome():
            self.progress.note(InResult(sentence))

    def outcome(self) -> list[str]:
        """Return sentences for the user that say what was rebuilt, and what is still wrong."""
        return [
            *(
                f"{plural(len(names), 'index', 'indexes')} of database {database} rebuilt for this machine (REINDEX)"
                for database, names in self.rebuilt.items()
            ),
            *self.warnings(),
        ]

    def warnings(self) -> list[str]:
        """Describe each fault with its effect."""
        return [f"{each}; {_EFFECTS[each.kind]}" for each in self.faults]

    async def _inspect(self) -> dict[str, dict[int, Collation]]:
        """Read from the catalogs what each database needs, and return the collations of each usable one, by OID.

        Raises BadInput if this machine lacks what a database needs.
        """
        listed = await self._databases()
        listed = await self._usable(listed)
        self.progress.step("inspect", "checking the databases on this machine", total=len(listed), unit="databases")
        reader = CollationReader()
        collations = {}
        needs = []
        for each in listed:
            rows = partial(self._rows, each.name)
            collations[each.name] = await reader.in_use(rows)
            needs.append(await with_contents(each, rows, collations[each.name]))
            self.progress.advance(1)
        return {each.name: collations[each.name] for each in await self._usable(needs)}

    def _not_opened(self) -> NotOpened:
        """Return the error that lists the faults which keep the database closed."""
        lines = ["the database is not opened, because it would give wrong answers with this machine's sort order:"]
        lines += map(str, self.faults[:_SHOWN_FAULTS])
        if len(self.faults) > _SHOWN_FAULTS:
            lines.append(f"and {len(self.faults) - _SHOWN_FAULTS} more")
        hint = "use a machine or an image that sorts like the old server"
        if self.way_out:
            hint += f"; or {self.way_out}, correct these rows, and run REINDEX"
        return NotOpened("\n".join(lines), hint=hint)

    async def _usable(self, databases: Sequence[DatabaseNeeds]) -> list[DatabaseNeeds]:
        """Return the databases that can be used on this machine, and record a fault for each of the others.

        Raises BadInput for an unusable database, unless the check tolerates lacks. `run` then closes that database,
        because its indexes would be unchecked if the locale were installed later.
        """
        usable = []
        reasons = {}
        for each in databases:
            may_close = self.machine.tolerates and each.name != self.stays_open
            found = await self.machine.lacks(self._record([each])) if may_close else []
            if lack := next((lack for lack in found if lack.effect is LackEffect.UNUSABLE), None):
                reasons[each.name] = str(lack)
            else:
                usable.append(each)
        await self.machine.require(self._record(usable or databases))
        self.faults += (RebuildFault(name, "database", name, reason, "") for name, reason in reasons.items())
        return usable

    def _record(self, databases: Sequence[DatabaseNeeds]) -> ServerRecord:
        """Return the newest record of the old server with these databases in it, as `MachineCheck` needs it."""
        newest = self.machine.records[-1] if self.machine.records else ServerRecord()
        return with_databases(newest, databases)

    async def _databases(self) -> list[DatabaseNeeds]:
        """List the server's databases with their locales, by querying the first database that can be opened.

        Any database may be dropped, or lack its locale on this machine. If none opens, the error names the missing
        locale where possible.
        """
        recorded = (each.name for record in self.machine.records for each in record.databases)
        errors: dict[str, Unavailable] = {}
        for name in dict.fromkeys(("template1", "postgres", "template0", *recorded)):
            try:
                return [listed_needs(row) for row in await self._rows(name, DATABASES)]
            except Unavailable as error:
                errors[name] = error
        found = ((name, _UNKNOWN_LOCALE.search(error.message)) for name, error in errors.items())
        lacking = [DatabaseNeeds(name, locales=(locale[1],)) for name, locale in found if locale]
        await self.machine.require(self._record(lacking))
        raise errors["template1"]

    async def _make_right(self, database: str, collations: Mapping[int, Collation]) -> None:
        """Rebuild the indexes of one database that this machine's collations or processor affect.

        If the database has no fault afterwards, its catalog gets this machine's versions of the collations.
        """
        machine = self.machine
        changes = {
            oid: change_of(each, machine.recorded, library_differs=machine.differs_for(each.provider))
            for oid, each in collations.items()
        }
        changed = [oid for oid, change in changes.items() if change]
        if changed or machine.other_processor:
            resorted = [oid for oid in changed if changes[oid] is CollationChange.SORTING]
            await self._rebuild(database, oid_array(resorted), oid_array(changed))
        renewed = [
            oid for oid, each in collations.items() if changes[oid] or only_version_differs(each, machine.recorded)
        ]
        # After a fault, the old version stays, so that PostgreSQL goes on warning.
        if renewed and all(each.database != database for each in self.faults):
            await self._single.run(database, [*PREPARE, *record_versions(oid_array(renewed))])

    async def _rebuild(self, database: str, resorted: str, changed: str) -> None:
        """Rebuild the affected indexes of a database in batches, and record the partitions that have misplaced rows.

        ``changed`` is an SQL array of the OIDs of all changed collations, and ``resorted`` of those whose sort order
        has changed.
        """
        query = affected_indexes(resorted, changed, other_processor=self.machine.other_processor)
        indexes = await self._rows(database, query)
        total = sum(each["size"] for each in indexes)
        if indexes:
            text = f"rebuilding {plural(len(indexes), 'index', 'indexes')} of {database}"
            self.progress.step("reindex", text, total=total)
        for batch in _batches(indexes):
            await self._rebuild_batch(database, {each["oid"]: each["name"] for each in batch})
            self.progress.advance(sum(each["size"] for each in batch))
        for row in await self._single.run(database, PREPARE, affected_partitions(changed)):
            self._add_fault(database, "partition", row["name"], row)

    async def _rebuild_batch(self, database: str, names: Mapping[int, str]) -> None:
        """Rebuild some indexes in one start of PostgreSQL, and record for each that it is rebuilt or has a fault.

        ``names`` maps the OID of each index to its name. With ``open_anyway``, a failed index is marked as invalid.
        """
        query = f"SELECT index::int8, r.* FROM unnest({oid_array([*names])}) index, pg_temp.rebuild(index) r"  # noqa: S608
        failed = []
        for row in await self._single.run(database, PREPARE, query):
            if row["fault"]:
                failed.append(row["index"])
                self._add_fault(database, "index", names[row["index"]], row)
            else:
                self.rebuilt.setdefault(database, []).append(names[row["index"]])
        if failed and self.open_anyway:
            await self._single.run(database, [*PREPARE, mark_invalid(oid_array(failed))])

    def _add_fault(self, database: str, kind: str, name: str, row: Row) -> None:
        """Record the fault that a result row describes, with its example values only if they may be shown."""
        examples = (row["examples"] or "") if self.shows_values else ""
        self.faults.append(RebuildFault(database, kind, name, row["fault"], examples))

    async def _rows(self, database: str, query: str) -> list[dict[str, Any]]:
        """Run a query in a database of the stopped server, in single-user mode, and return its rows."""
        return await self._single.run(database, ["SET search_path = pg_catalog", "SET jit = off"], query)


def _batches(indexes: Sequence[Row]) -> Iterator[list[Row]]:
    """Divide the indexes into groups, limited in number and size, each of which one start of PostgreSQL rebuilds."""
    batch: list[Row] = []
    for each in indexes:
        batch.append(each)
        if len(batch) == _BATCH_INDEXES or sum(each["size"] for each in batch) >= _BATCH_BYTES:
            yield batch
            batch = []
    if batch:
        yield batch
