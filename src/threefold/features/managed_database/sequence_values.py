"""Sequences, which logical replication does not send.

Their values are copied regularly, so the copy's rows can be newer than its sequences. A promotion therefore also reads
the columns that each sequence fills, and needs no answer from the source.
"""

from __future__ import annotations

from typing import Any, Final

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.output.sql_text import literal

_SEQUENCES: Final = """
SELECT c.oid, c.oid::regclass::text AS name, seqincrement AS step, seqmin AS low, seqmax AS high, seqcycle AS cycles,
  has_sequence_privilege(seqrelid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') AS readable
FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid WHERE relnamespace IN {schemas}
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')"""
# The numeric columns that own the sequence, or whose default is just its next value.
_COLUMNS: Final = r"""
SELECT attrelid::regclass::text AS relation, quote_ident(attname) AS name
FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_class c ON c.oid = attrelid
WHERE typcategory = 'N' AND relkind IN ('r', 'p') AND (attrelid, attnum) IN (
  SELECT refobjid, refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = {oid}
  UNION SELECT adrelid, adnum FROM pg_depend JOIN pg_attrdef d ON classid = d.tableoid AND objid = d.oid
  WHERE refobjid = {oid} AND pg_get_expr(adbin, adrelid) ~ '^\(?nextval\(.*::regclass\)(\)::\w+)?$')"""
_PER_QUERY: Final = 200


async def read(session: SourceSession, config: SourceConfig) -> list[Any]:
    """Return the sequences in the copied schemas, except those of extensions, each as a row of `_SEQUENCES`."""
    return await session.rows(_SEQUENCES.format(schemas=config.schemas))


async def copy_values(source: SourceSession, copy: SourceSession, config: SourceConfig) -> None:
    """Set each sequence of the copy to its present value on the source, if that is readable and within its range."""
    local = {each.name: each for each in await read(copy, config)}
    names = [each.name for each in await read(source, config) if each.readable and each.name in local]
    for start in range(0, len(names), _PER_QUERY):
        query = " UNION ALL ".join(
            f"SELECT {literal(name)} AS name, last_value, is_called FROM {name}"
            for name in names[start : start + _PER_QUERY]
        )
        changes = [
            f"SELECT setval({literal(name)}, {value}, {is_called})"
            for name, value, is_called in set(await source.rows(query)) - set(await copy.rows(query))
            if local[name].low <= value <= local[name].high
        ]
        if changes:
            await copy.rows(";".join(changes))


async def advance(copy: SourceSession, config: SourceConfig) -> tuple[int, list[str]]:
    """Move each sequence of the copy past all values in use, and by a margin, before the application writes.

    For example, a sequence is at 100, its column has 130, and `sequence_margin` is 1,000: it is set to 1,130. Returns
    the number of sequences, and the names of those that cycle or fill no known column, which only the margin protects.
    """
    sequences, unchecked = await read(copy, config), []
    for sequence in sequences:
        furthest, limit = (max, sequence.high) if sequence.step > 0 else (min, sequence.low)
        last = used = await copy.value(f"SELECT last_value FROM {sequence.name}")
        columns = [] if sequence.cycles else await copy.rows(_COLUMNS.format(oid=sequence.oid))
        for column in columns:  # a row with the sequence's last value is a placeholder, and must not exhaust it
            found = await copy.value(
                f"SELECT {furthest.__name__}({column.name})::numeric FROM {column.relation} "
                f"WHERE {column.name} BETWEEN {sequence.low} AND {sequence.high} AND {column.name} <> {limit}"
            )
            used = used if found is None else furthest(used, int(found))
        steps, left = -((last - used) // sequence.step), (limit - last) // sequence.step
        margin = min(config.sequence_margin, max(left - steps, 0) // 10)  # a small range must not be used up
        await copy.rows(f"SELECT setval({sequence.oid}, {last + min(steps + margin, left) * sequence.step})")
        if not columns:
            unchecked.append(sequence.name)
    return len(sequences), unchecked
