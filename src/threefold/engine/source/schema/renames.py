"""Renames the copy's tables and columns. Their OIDs and numbers on the source tell a rename from a replacement."""

from __future__ import annotations

from threefold.engine.source import catalog, state
from threefold.engine.source.catalog import Table
from threefold.engine.source.config import SourceConfig
from threefold.engine.source.session import Session
from threefold.kernel.sql_text import identifier, literal


def spare_name(number: int) -> str:
    """The name of an object that has to give up its own, until it is renamed or dropped."""
    return f"threefold_replaced_{number}"


async def rename_all(copy: Session, config: SourceConfig, source_tables: list[Table]) -> None:
    by_oid = {each.oid: each for each in source_tables}
    names = {each.name for each in source_tables}
    local = {each.oid: each for each in await catalog.tables(copy, config)}
    async with copy.transaction():
        for table in await state.tables(copy):
            have, want = local.get(table.local_oid), by_oid.get(table.source_oid)
            if have and want:
                if have.name != want.name:
                    await rename_table(copy, have.oid, want.schema, want.bare_name)
                await _rename_columns(copy, have, want, table.columns)
            elif have and have.name in names:
                await rename_table(copy, have.oid, have.schema, spare_name(have.oid))


async def rename_table(copy: Session, oid: int, schema: str, name: str) -> bool:
    """Returns whether the table had another name."""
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


async def _rename_columns(copy: Session, have: Table, want: Table, source_numbers: dict[str, int]) -> None:
    """Two steps, because columns may have exchanged their names."""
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
