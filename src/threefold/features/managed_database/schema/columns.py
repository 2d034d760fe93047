"""The statements that give a table of the copy the columns of the source. No I/O.

They keep the values where they can. The values that a migration computed come with the comparison of the rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from threefold.features.managed_database.table_catalog import CatalogColumn, CatalogTable
from threefold.kernel.output.sql_text import identifier, literal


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
