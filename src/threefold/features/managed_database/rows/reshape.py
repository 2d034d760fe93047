"""Alters a table of the copy so that it accepts rows as the stream describes them. It drops no column."""

from __future__ import annotations

from collections.abc import Iterator

from threefold.features.managed_database import catalog
from threefold.features.managed_database.catalog import Column, Table
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.rows.pgoutput import SentColumn, SentTable
from threefold.features.managed_database.schema.columns import add_column
from threefold.features.managed_database.schema.renames import rename_table
from threefold.features.managed_database.session import Session
from threefold.features.managed_database.state import TrackedTable
from threefold.kernel.output.sql_text import identifier, literal


async def reshape(source: Session, copy: Session, config: SourceConfig, table: TrackedTable, sent: SentTable) -> bool:
    """Give the copy's table the name and the columns that the stream describes, and return whether it differed.

    A statement that fails is skipped.
    """
    local = await catalog.table(copy, config, table.local_oid)
    if local is None:
        return False
    renamed = await rename_table(copy, local.oid, sent.schema, sent.name)
    visible = await catalog.table(source, config, sent.oid)
    known = {each.name: each for each in visible.columns} if visible else {}
    types = {each.name: await _type_name(source, copy, each) for each in sent.columns}
    root = await copy.value(f"SELECT coalesce(pg_partition_root({local.oid}), {local.oid}::regclass)::text")
    statements = list(_statements(root, local, types, known, table.columns))
    for statement in statements:
        await copy.attempt(statement)  # after a failure, the bridge keeps the changes that the table rejects
    return renamed or bool(statements)


async def _type_name(source: Session, copy: Session, column: SentColumn) -> str:
    """Return the name of the type that a column of the stream gets on the copy.

    That is ``text`` for a type that the copy lacks, or that the source's catalog does not show.
    """
    name = await source.value(
        f"SELECT format_type(oid, {column.type_modifier}) FROM pg_type WHERE oid = {column.type_oid}"
    )
    return str(name) if name and await copy.value(f"SELECT to_regtype({literal(name)})") else "text"


def _statements(
    root: str, local: Table, types: dict[str, str], known: dict[str, Column], source_numbers: dict[str, int]
) -> Iterator[str]:
    """Yield the statements that add, rename and convert columns of the copy's table ``local`` to fit the stream.

    ``types`` has the stream's columns with their types, and ``known`` the columns that the source's catalog shows.
    ``source_numbers`` maps the copy's column numbers to the source's, which tells a rename from a new column. ``root``
    is the table to alter: the root of a partition, or else the table itself.
    """
    by_name = {each.name: each for each in local.columns}
    unsent = [each for each in local.columns if each.name not in types and not each.generated]
    for position, (name, type_name) in enumerate(types.items()):
        quoted, column = identifier(name), by_name.get(name)
        if column is None:
            if name in known:
                renamed = [each for each in unsent if source_numbers.get(str(each.number)) == known[name].number]
            else:  # a guess, which the comparison of the rows corrects
                renamed = [e for e in unsent if (local.sent_columns.index(e.name), e.type) == (position, type_name)]
            if not renamed:
                missing = known[name].missing if name in known and known[name].type == type_name else None
                yield add_column(root, name, type_name, missing)
                continue
            column = renamed[0]
            unsent.remove(column)
            yield f"ALTER TABLE {root} RENAME {identifier(column.name)} TO {quoted}"
        if column.generated:
            yield f"ALTER TABLE {root} ALTER {quoted} DROP EXPRESSION"
        if column.type != type_name:
            yield f"ALTER TABLE {root} ALTER {quoted} TYPE {type_name} USING {quoted}::{type_name}"
