"""Alters the copy's tables and enums in place, to follow a migration of the source.

Tables and columns are renamed. Their OIDs and numbers on the source tell a rename from a replacement.

`column_changes` returns the statements that give a table of the copy the columns of the source. They keep the values
where they can. The values that a migration computed come with the comparison of the rows.

The labels of enums are added and renamed. schema_pass.py replaces an enum after any other change.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.features.managed_database.table_catalog import CatalogColumn, CatalogTable
from threefold.kernel.output.sql_text import identifier, literal


def spare_name(number: int) -> str:
    """Return the temporary name for an object that has to give up its own, until it is renamed or dropped."""
    return f"threefold_replaced_{number}"


async def rename_all(copy: SourceSession, config: SourceConfig, source_tables: list[CatalogTable]) -> None:
    """Give the copy's tables and columns the names that they have on the source, in one transaction.

    A table that the source has dropped gets a spare name if another table has taken its own.
    """
    by_oid = {each.oid: each for each in source_tables}
    names = {each.name for each in source_tables}
    local = {each.oid: each for each in await table_catalog.tables(copy, config)}
    async with copy.transaction():
        for table in await copy_state.tables(copy):
            have, want = local.get(table.local_oid), by_oid.get(table.source_oid)
            if have and want:
                if have.name != want.name:
                    await rename_table(copy, have.oid, want.schema, want.bare_name)
                await _rename_columns(copy, have, want, table.columns)
            elif have and have.name in names:
                await rename_table(copy, have.oid, have.schema, spare_name(have.oid))


async def rename_table(copy: SourceSession, oid: int, schema: str, name: str) -> bool:
    """Give the copy's table with this OID a schema and a name, and return whether it had another name.

    A table that has that name already gets a spare one.
    """
    target = f"{identifier(schema)}.{identifier(name)}"
    holder = await copy.value(f"SELECT to_regclass({literal(target)})::oid")
    if holder == oid:
        return False
    if holder is not None:
        await copy.rows(f"ALTER TABLE {target} RENAME TO {spare_name(holder)}")
    await copy.rows(f"CREATE SCHEMA IF NOT EXISTS {identifier(schema)}")
    for change in (f"RENAME TO {spare_name(oid)}", f"SET SCHEMA {identifier(schema)}", f"RENAME TO {identifier(name)}"):
        await copy.attempt(f"ALTER TABLE {await copy.value(f'SELECT {oid}::regclass::text')} {change}")
    return True


async def _rename_columns(
    copy: SourceSession, have: CatalogTable, want: CatalogTable, source_numbers: dict[str, int]
) -> None:
    """Give the columns of the copy's table ``have`` their names in the source's table ``want``.

    ``source_numbers`` maps the copy's column numbers to the source's. It takes two steps, because columns may have
    exchanged their names.
    """
    names = {each.number: each.name for each in want.columns}
    new = {each: names.get(source_numbers.get(str(each.number), 0)) for each in have.columns if not each.inherited}
    moving = [each for each, name in new.items() if name != each.name and (name or each.name in new.values())]
    # A generated column is dropped and added again to change the type of a column that it reads.
    moving += [each for each, name in new.items() if each.generated and not name and each not in moving]
    for column in moving:
        await copy.attempt(f"ALTER TABLE {want.name} RENAME {identifier(column.name)} TO {spare_name(column.number)}")
    for column in moving:
        if name := new[column]:
            await copy.attempt(f"ALTER TABLE {want.name} RENAME {spare_name(column.number)} TO {identifier(name)}")


def add_column(table: str, name: str, type_name: str, missing: str | None, collation: str = "") -> str:
    """Return the SQL that adds a column to a table of the copy.

    ``missing`` is the value that the source shows in rows that are older than the column, as an array of one element.
    Existing rows get that same value, even if the default has changed or was ``now()``.
    """
    add = f"ALTER TABLE {table} ADD {identifier(name)} {type_name}{collation}"
    if missing is None:
        return add
    value = f"({literal(missing)}::text[])[1]::{type_name}"
    return f"{add} DEFAULT {value}; ALTER TABLE {table} ALTER {identifier(name)} DROP DEFAULT"


def column_changes(have: CatalogTable, want: CatalogTable, expressions: Mapping[str, str]) -> Iterator[list[str]]:
    """Yield the steps that give the copy's table ``have`` the columns of the source's table ``want``, in their order.

    Each step is a list of alternative statements, the best first. ``expressions`` has those of the generated columns.
    """
    alter = f"ALTER TABLE {want.name}"
    wanted = {each.name: each for each in want.columns}
    kept: dict[str, CatalogColumn] = {}
    for column in reversed(have.columns):
        other = wanted.get(column.name)
        if column.inherited or (other and other.generated in {"", column.generated}):
            kept[column.name] = column
        else:
            yield [f"{alter} DROP {identifier(column.name)} CASCADE"]
    last: float = 0  # the copy's number of the previous column
    for column in want.columns:
        local, name = kept.get(column.name), identifier(column.name)
        if local.inherited if local else column.inherited and have.has_parent:
            continue  # the parent's statement changes it
        if local and local.generated and not column.generated:
            yield [f"{alter} ALTER {name} DROP EXPRESSION"]
        if local and (local.type, local.collation) != (column.type, column.collation):
            yield _conversions(want.name, column)
        if local and (local.number > last or have.has_parent or want.has_parent):
            last = local.number
            continue
        last = float("inf")
        yield [_append(want.name, column, expressions, exists=local is not None)]


def _append(table: str, column: CatalogColumn, expressions: Mapping[str, str], *, exists: bool) -> str:
    """Return the SQL that adds a column at the end of a table, or moves it there if it ``exists``.

    ``SELECT *`` and an INSERT without names depend on the order of the columns.
    """
    alter, name = f"ALTER TABLE {table}", identifier(column.name)
    if column.generated:
        generated = f"GENERATED ALWAYS AS ({expressions[column.name]}) {'STORED' if column.generated == 's' else ''}"
        return f"{alter} DROP IF EXISTS {name} CASCADE; {alter} ADD {name} {column.type}{column.collation} {generated}"
    add = add_column(table, column.name, column.type, column.missing, column.collation)
    if not exists:
        return add
    return (
        f"{alter} RENAME {name} TO threefold_moved; {add}; "
        f"{alter} ALTER {name} TYPE {column.type}{column.collation} USING threefold_moved; "
        f"{alter} DROP threefold_moved CASCADE"
    )


def _conversions(table: str, column: CatalogColumn) -> list[str]:
    """Return alternative statements that change a column's type, from the one that keeps most to the last resort.

    The source's USING expression is unknown. Values without a cast are removed until the table is loaded; the last
    statement even deletes all rows.
    """
    name = identifier(column.name)
    alter = f"ALTER TABLE {table} ALTER {name}"
    change = f"{alter} TYPE {column.type}{column.collation}"
    plain = f"{alter} DROP IDENTITY IF EXISTS; {alter} DROP DEFAULT; {change}"
    return [
        change,
        f"{plain} USING {name}::{column.type}",
        f"{plain} USING {name}::text::{column.type}",
        f"{alter} DROP NOT NULL; {plain} USING NULL",
        f"DELETE FROM {table}; {plain} USING NULL",
    ]


async def read_enums(session: SourceSession, config: SourceConfig) -> dict[str, list[str]]:
    """Return the labels of each enum in the copied schemas, in their order, by the name of the type."""
    return dict(
        await session.rows(
            "SELECT t.oid::regtype::text, array_agg(enumlabel::text ORDER BY enumsortorder) FROM pg_type t "
            f"JOIN pg_enum ON enumtypid = t.oid WHERE typnamespace IN {config.schemas} GROUP BY t.oid"
        )
    )


async def update_enums(copy: SourceSession, config: SourceConfig, wanted: dict[str, list[str]]) -> None:
    """Add and rename labels of the copy's enums, so that they have the ``wanted`` ones where that suffices.

    Call it outside a transaction: a new label can be used only after its commit.
    """
    for name, labels in (await read_enums(copy, config)).items():
        for change in _changes(labels, wanted.get(name, labels)):
            await copy.rows(f"ALTER TYPE {name} {change}")


def _changes(have: list[str], want: list[str]) -> Iterator[str]:
    """Yield the clauses of ALTER TYPE that turn one enum's labels ``have`` into ``want``.

    It yields nothing unless labels were only added or only renamed.
    """
    if [each for each in want if each in have] == have:
        for position, label in enumerate(want):
            if label not in have:
                place = f"AFTER {literal(want[position - 1])}" if position else f"BEFORE {literal(have[0])}"
                yield f"ADD VALUE {literal(label)} {place}"
    elif len(have) == len(want):
        renamed = [(old, new) for old, new in zip(have, want, strict=True) if old != new]
        if all(old not in want and new not in have for old, new in renamed):
            yield from (f"RENAME VALUE {literal(old)} TO {literal(new)}" for old, new in renamed)
