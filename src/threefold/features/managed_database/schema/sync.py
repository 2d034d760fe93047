"""Gives the copy the source's schema, by passes that are repeated until one finds no difference.

This needs no event trigger and no superuser on the source. It compares the present schemas, so the number of
migrations since the last time does not matter, and it can be interrupted at any point.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.schema import alterations as enums
from threefold.features.managed_database.schema import properties
from threefold.features.managed_database.schema.alterations import rename_all
from threefold.features.managed_database.schema.dump import dump_copy, dump_source
from threefold.features.managed_database.schema.schema_pass import Equivalents, SchemaPass, SourceSchema
from threefold.features.managed_database.source_session import SourceSession
from threefold.features.managed_database.table_catalog import CatalogTable
from threefold.kernel.output.sql_text import literal
from threefold.kernel.report import Report

_MAX_PASSES: Final = 6
_MAX_LOGGED: Final = 5
_EXPRESSIONS: Final = """
SELECT adrelid, json_object_agg(attname, pg_get_expr(adbin, adrelid)) FROM pg_attrdef
JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> '' GROUP BY adrelid"""


class SchemaFailure(NamedTuple):
    """A statement of a schema change that fails on the copy, and the reason. Both are empty if none fails."""

    statement: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True)
class SchemaSync:
    """Reads the source's schema, and applies it to one database of the copy's server."""

    source: SourceSession
    copy: SourceSession
    config: SourceConfig
    pg_dump: Path
    report: Report

    async def read(self) -> SourceSchema | None:
        """Read the source's whole schema, or return None if it has changed during the reading."""
        source, config = self.source, self.config
        fingerprint = await table_catalog.fingerprint(source, config)
        tables = await table_catalog.tables(source, config)
        unreadable = [each for each in tables if not each.readable]
        entries = await dump_source(source, self.pg_dump, config, [each.name for each in unreadable])
        omitted = await omitted_extensions(source, self.copy, config)
        schema = SourceSchema(
            fingerprint,
            [each for each in entries if each.kind != "EXTENSION" or each.tag not in omitted],
            tables,
            await properties.read(source, config, self.copy.info.dbname, [each.oid for each in unreadable]),
            await enums.read_enums(source, config),
            dict(await source.rows(_EXPRESSIONS)),
        )
        return schema if fingerprint == await table_catalog.fingerprint(source, config) else None

    async def apply(self, schema: SourceSchema, copied: set[int]) -> SchemaFailure:
        """Change the copy until it has this schema, and return the first statement that still fails, if any.

        ``copied`` has the source's OIDs of the tables whose rows belong in the copy. If `_MAX_PASSES` do not suffice, a
        statement of the last pass counts as failing.
        """
        await enums.update_enums(self.copy, self.config, schema.enums)
        await rename_all(self.copy, self.config, schema.tables)
        applied: list[str] = []
        for _ in range(_MAX_PASSES):
            last = await self._pass(schema, copied)
            applied += last.applied
            if not last.applied:
                break
        if applied:
            first = [" ".join(each.split())[:100] for each in applied[:_MAX_LOGGED]]
            self.report("schema change applied", statements=len(applied), first=first)
        failed = last.failed or dict.fromkeys(last.applied, "the result differs from the source")
        return SchemaFailure(*next(iter(failed.items()), ("", "")))

    async def _pass(self, schema: SourceSchema, copied: set[int]) -> SchemaPass:
        """Dump the copy's schema, and run one `SchemaPass` in a transaction that also updates the tables' records."""
        have = await dump_copy(self.pg_dump, self.config, self.copy.info.dbname)
        # A table that the role may no longer read is missing from the source's dump, and keeps its rows.
        unreadable = {(each.schema, each.bare_name) for each in schema.tables if not each.readable}
        have = [each for each in have if each.kind != "TABLE" or (each.schema, each.tag) not in unreadable]
        async with self.copy.transaction():
            equivalents = Equivalents(await self.copy.value("SELECT equivalents FROM threefold_source.state"))
            schema_pass = SchemaPass(self.copy, self.config, schema, have, equivalents)
            await schema_pass.run()
            await self._track(schema.tables, copied)
            await copy_state.update(self.copy, equivalents=equivalents.stored)
        return schema_pass

    async def _track(self, tables: list[CatalogTable], copied: set[int]) -> None:
        """Record in the copy's state which of its tables belongs to which of the source's ``tables``.

        The records and the unapplied changes of tables that are gone are deleted.
        """
        local = {each.name: each for each in await table_catalog.tables(self.copy, self.config)}
        tracked = {each.source_oid: each for each in await copy_state.tables(self.copy)}
        present = [each for each in tables if each.name in local]
        gone = f"source_oid <> ALL ('{{{','.join(str(each.oid) for each in present)}}}'::oid[])"
        statements = [f"DELETE FROM threefold_source.{name} WHERE {gone}" for name in ("tables", "unapplied")]
        for table in present:
            statements += _tracking(table, local[table.name], tracked.get(table.oid), copied=table.oid in copied)
        await self.copy.rows(";".join(statements))


def _tracking(
    table: CatalogTable, local: CatalogTable, before: copy_state.TrackedTable | None, *, copied: bool
) -> list[str]:
    """Return the statement that records a source's table with its ``local`` one, or none if the record is unchanged.

    A table that is new, or newly copied, has to be loaded. One that a migration may have changed has to be compared.
    """
    numbers = {each.name: each.number for each in table.columns}
    columns = {str(each.number): numbers[each.name] for each in local.columns if each.name in numbers}
    record = (local.oid, columns, table.shape, table.storage, copied)
    if before and record == (before.local_oid, before.columns, before.shape, before.storage, before.copied):
        return []
    if not copied:
        pending = ""
    elif before is None or not before.copied or before.local_oid != local.oid:
        pending = copy_state.NOT_LOADED
    elif before.pending in {"", copy_state.UNVERIFIED} and table.migrated_since(before.shape, before.storage):
        pending = copy_state.MIGRATED
    else:
        pending = before.pending
    storage = f"ARRAY[{', '.join(map(literal, table.storage))}]"
    values = f"{local.oid}, {literal(json.dumps(columns))}, '{table.shape}', {storage}, {copied}, {literal(pending)}"
    return [
        (
            f"INSERT INTO threefold_source.tables AS t VALUES ({table.oid}, {values}) ON CONFLICT (source_oid) "
            f"DO UPDATE SET (local_oid, columns, shape, storage, copied, pending, version) = ({values}, t.version + 1)"
        )
    ]


async def omitted_extensions(source: SourceSession, copy: SourceSession, config: SourceConfig) -> list[str]:
    """Return the source's extensions that the copy does not get: its server lacks them, or they are excluded."""
    available = {name for (name,) in await copy.rows("SELECT name FROM pg_available_extensions")}
    available -= set(config.exclude_extensions)
    used = await source.rows("SELECT extname, nspname FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace")
    return sorted(name for name, schema in used if name not in available or schema in config.exclude_schemas)
