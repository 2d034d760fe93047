"""One pass over the differences between the schemas, within the caller's transaction.

Tables change in place. Most other objects are dropped and created again from the dump. A statement that fails is
recorded and the pass continues, because it may succeed in the next pass or after the rows are loaded.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.schema import properties
from threefold.features.managed_database.schema.alterations import column_changes, spare_name
from threefold.features.managed_database.schema.dump import DumpEntry
from threefold.features.managed_database.schema.properties import Property
from threefold.features.managed_database.source_session import SourceSession
from threefold.features.managed_database.table_catalog import CatalogTable

_IN_PLACE: Final = {"TABLE", "SEQUENCE", "SCHEMA"}
_ROUTINES: Final = {"FUNCTION", "PROCEDURE", "AGGREGATE"}
_TYPES: Final = {"TYPE", "DOMAIN", "COLLATION"}
# Dropping these could drop columns, so it waits until the columns have changed.
_DROPPED_LAST: Final = {"SCHEMA", "EXTENSION", *_TYPES, *_ROUTINES}
_BLOCK_TYPE_CHANGES: Final = {"VIEW", "MATERIALIZED VIEW", "RULE", "TRIGGER", "POLICY", "FK CONSTRAINT", "FUNCTION"}


@dataclass(frozen=True, slots=True)
class SourceSchema:
    """The source's schema as it was read at one ``fingerprint``: everything that the copy has to match."""

    fingerprint: str
    entries: list[DumpEntry]
    tables: list[CatalogTable]
    properties: dict[str, Property]
    enums: dict[str, list[str]]
    expressions: dict[int, dict[str, str]]  # of the generated columns, by table


class Equivalents:
    """Remembers which definition on the copy resulted from which definition of the source.

    PostgreSQL does not always print an expression as it was given, and versions differ.
    """

    def __init__(self, stored: dict[str, list[str]]) -> None:
        self.stored = stored

    def created(self, key: str, source_text: str) -> None:
        """Note that the object ``key`` was just created on the copy from the source's definition ``source_text``."""
        self.stored[_digest(key)] = [_digest(source_text)]

    def same(self, key: str, source_text: str, copy_text: str) -> bool:
        """Decide whether the copy's definition of an object matches the source's, even if their texts differ.

        The first text that the copy shows after `created` is remembered as the equivalent of the source's.
        """
        if source_text == copy_text:
            self.stored.pop(_digest(key), None)
            return True
        pair = self.stored.get(_digest(key), [])
        if len(pair) == 1:  # the first reading after the creation
            pair.append(_digest(copy_text))
        return pair == [_digest(source_text), _digest(copy_text)]


class SchemaPass:
    """One attempt to turn the copy's objects ``have`` into the source's schema ``want``.

    After `run`, ``applied`` has the statements that have succeeded, and ``failed`` the others.
    """

    def __init__(
        self,
        copy: SourceSession,
        config: SourceConfig,
        want: SourceSchema,
        have: list[DumpEntry],
        equivalents: Equivalents,
    ) -> None:
        self._copy = copy
        self._config = config
        self._want = want
        self._have = {each.key: each for each in have}
        self._equivalents = equivalents
        self._new_generated: set[str] = set()  # the tables whose generated columns this pass has created
        self.applied: list[str] = []
        self.failed: dict[str, str] = {}  # the server's message by statement

    async def run(self) -> None:
        """Remove the outdated properties and objects, create and alter the wanted objects, and set the properties."""
        wanted = {each.key: each for each in self._want.entries}
        outdated = [each for each in reversed(self._have.values()) if not self._is_current(each, wanted.get(each.key))]
        await self._remove_properties()
        drop_last = [statement for each in outdated if (statement := await self._retire(each, wanted.get(each.key)))]
        await self._create_and_alter()
        for statement in drop_last:
            await self._execute(statement)
        await self._create_dropped()
        await self._set_properties()

    def _is_current(self, have: DumpEntry, want: DumpEntry | None) -> bool:
        """Decide whether an object of the copy can stay, given the source's object ``want``, which is None if absent.

        A table, a sequence or a schema stays whenever the source has it, because it is changed in place.
        """
        if not have.drop:  # an attached index, which is dropped with its parent
            return True
        return want is not None and (
            have.kind in _IN_PLACE or self._equivalents.same(have.key, want.create, have.create)
        )

    async def _retire(self, have: DumpEntry, want: DumpEntry | None) -> str:
        """Remove or replace an outdated object of the copy, or return the statement that drops it later.

        An object whose removal could drop columns has to wait until the columns have changed. Otherwise the result is
        "".
        """
        drop = have.drop.strip().removesuffix(";") + ("" if have.drop.startswith("CREATE") else " CASCADE")
        if want is None and have.kind in _DROPPED_LAST:
            return drop
        if want and have.kind == "EXTENSION":
            await self._execute(f"ALTER {have.name} SET SCHEMA {want.create.rpartition(' WITH SCHEMA ')[2]}")
        elif want and have.kind in _TYPES:
            if await self._execute(f"ALTER {have.name} RENAME TO {spare_name(have.oid)}"):
                del self._have[have.key]  # the next pass drops it
        elif want and have.kind in _ROUTINES and await self._execute(want.create.replace(" ", " OR REPLACE ", 1)):
            self._equivalents.created(want.key, want.create)
        elif await self._execute(drop):
            del self._have[have.key]
        return ""

    async def _create_and_alter(self) -> None:
        """Create the source's objects that the copy lacks, and change the columns of the tables that it has."""
        await self._forget_dropped()
        tables = {each.oid: each for each in self._want.tables}
        local = {each.oid: each for each in await table_catalog.tables(self._copy, self._config)}
        for entry in self._want.entries:
            have = self._have.get(entry.key)
            if have is None:
                if await self._create(entry) and entry.kind == "TABLE" and entry.oid in tables:
                    self._new_generated.add(tables[entry.oid].name)
            elif entry.kind == "TABLE" and have.oid in local and entry.oid in tables:
                await self._alter_table(have, local[have.oid], tables[entry.oid])

    async def _alter_table(self, entry: DumpEntry, have: CatalogTable, want: CatalogTable) -> None:
        """Give a table of the copy the source's columns, and mark it as pending if any has changed.

        If a change of a type fails, the dependent objects are dropped, and the alternatives are tried in their order.
        """
        for best, *others in column_changes(have, want, self._want.expressions.get(want.oid, {})):
            done = await self._execute(best)
            if not done and others:
                await self._drop_dependents(entry)
                for statement in (best, *others):
                    if done := await self._execute(statement):
                        break
            if done:
                await copy_state.mark_pending(self._copy, have.oid, copy_state.MIGRATED)
                if " GENERATED ALWAYS AS " in best:
                    self._new_generated.add(want.name)

    async def _drop_dependents(self, table: DumpEntry) -> None:
        """Drop the views and other objects that prevent a change of a column's type. The pass creates them again."""
        for each in self._have.values():
            if table.id in each.needs and each.kind in _BLOCK_TYPE_CHANGES:
                await self._copy.attempt(f"{each.drop.strip().removesuffix(';')} CASCADE")

    async def _create_dropped(self) -> None:
        """Create those of the source's objects again that this pass has dropped on the way, as through CASCADE."""
        dropped = await self._forget_dropped()
        for entry in self._want.entries:
            if entry.key in dropped:
                await self._create(entry)

    async def _forget_dropped(self) -> set[str]:
        """Find the objects that CASCADE has dropped, remove them from the copy's list, and return their keys."""
        dropped: set[str] = set()
        for number in {each.catalog for each in self._have.values()} - {0}:
            name = await self._copy.value(f"SELECT {number}::regclass::text")
            oids = {oid for (oid,) in await self._copy.rows(f"SELECT oid FROM {name}")}
            dropped |= {key for key, each in self._have.items() if each.catalog == number and each.oid not in oids}
        self._have = {key: each for key, each in self._have.items() if key not in dropped}
        return dropped

    async def _create(self, entry: DumpEntry) -> bool:
        """Create one object of the source on the copy, and return whether that has succeeded."""
        created = await self._execute(entry.create)
        if created and entry.kind not in _IN_PLACE:
            self._equivalents.created(entry.key, entry.create)
        return created

    async def _remove_properties(self) -> None:
        """Remove the defaults, checks, privileges and other properties that the source lacks or defines otherwise."""
        for have in reversed((await self._properties()).values()):
            if have.undo and not self._is_set(have):
                await self._execute(have.undo)

    async def _set_properties(self) -> None:
        """Set each property of the source, such as a default or a privilege, that the copy lacks or has otherwise."""
        have = await self._properties()
        new_generated = tuple(f"ALTER TABLE {name} ALTER " for name in self._new_generated)
        for key, want in self._want.properties.items():
            if key in have and self._is_set(have[key]):
                continue
            if key in have and want.undo:
                await self._execute(want.undo)
            just_created = key in have and not want.undo and key.startswith(new_generated)
            if just_created or await self._execute(want.statement):
                self._equivalents.created(key, want.statement)

    def _is_set(self, have: Property) -> bool:
        """Return whether a property of the copy is one that the source has too, with an equivalent definition."""
        want = self._want.properties.get(have.key)
        return want is not None and self._equivalents.same(have.key, want.statement, have.statement)

    async def _properties(self) -> dict[str, Property]:
        """Read the properties that the copy's objects have at this moment, by their keys."""
        return await properties.read(self._copy, self._config, self._copy.info.dbname)

    async def _execute(self, statement: str) -> bool:
        """Try a statement on the copy, list it in ``applied`` or ``failed``, and return whether it has succeeded."""
        if refusal := await self._copy.attempt(statement):
            self.failed[statement.strip()] = refusal
        else:
            self.applied.append(statement.strip())
        return not refusal


def _digest(text: str) -> str:
    """Return a short hash of a key or a definition, which `Equivalents` stores instead of the text."""
    return sha256(text.encode()).hexdigest()[:24]
