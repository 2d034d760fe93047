"""Renames the copy's tables and columns. Their OIDs and numbers on the source tell a rename from a replacement."""

from __future__ import annotations

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.features.managed_database.table_catalog import CatalogTable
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
