"""Loads images into stages (stage.py) in the live database, and finds the live rows of tables without a key."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from threefold.kernel.errors import Refused
from threefold.records.images import WHOLE_RECOVERY_HINT, TableImages
from threefold.records.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.records.session import Session
from threefold.records.stage import Stage
from threefold.records.tables import Table, same_columns

MAX_COLUMNS: Final = 750  # a stage has two for each, and PostgreSQL allows 1600


async def load(session: Session, images: TableImages, live: Table) -> Stage:
    """Create the stage, which ends with the transaction. Raises Refused for a table with too many columns."""
    names = list(images.table.columns)
    if len(names) > MAX_COLUMNS:
        raise Refused(f"{live.name} has more than {MAX_COLUMNS} columns", hint=WHOLE_RECOVERY_HINT)
    places = {name: names.index(past.name) for name, past in same_columns(images.table, live).items()}
    stage = Stage(live, f"pg_temp.threefold_{images.table.oid}", places)
    values = [f"{side}{place}" for side in "ba" for place in range(len(names))]
    keys = sorted({f"k{places[name]}" for unique in live.uniques for name in unique.columns if name in places})
    columns = "".join(f", {name} text" for name in values + keys)
    await session.run(f"CREATE TABLE {stage.sql} (n int, kind text, rel oid, tid tid{columns}) ON COMMIT DROP")
    await session.copy_in(f"{stage.sql} ({', '.join(['n', 'kind', *values])})", images.blocks())
    await session.run(f"CREATE UNIQUE INDEX ON {stage.sql} (n); ANALYZE {stage.sql} (n, kind)")
    stage.key = await _usable_key(session, stage, images)
    await session.run(_pair_by_key(stage) if stage.key else _cancel_equal_rows(stage))
    return stage


async def _usable_key(session: Session, stage: Stage, images: TableImages) -> tuple[str, ...]:
    """The first unique index whose columns have a value in every image."""
    for unique in stage.table.uniques:
        if not stage.has(unique.columns):
            continue
        nulls = " OR ".join(
            f"kind <> '{INSERTED}' AND {stage.before(name)} IS NULL "
            f"OR kind <> '{DELETED}' AND {stage.after(name)} IS NULL"
            for name in unique.columns
        )
        if not await session.value(f"SELECT true FROM {stage.sql} s WHERE kind <> '{UNTOUCHED}' AND ({nulls}) LIMIT 1"):
            return unique.columns
    if not images.by_values:
        raise Refused(f"the key of {stage.table.name} was replaced since", hint=WHOLE_RECOVERY_HINT)
    return ()


def _pair_by_key(stage: Stage) -> str:
    """A row that was deleted and inserted again with the same key is an updated row."""
    same = " AND ".join(f"{stage.cast(c, stage.before(c))} = {stage.cast(c, stage.after(c, 'i'))}" for c in stage.key)
    assignments = ", ".join(f"a{place} = i.a{place}" for place in stage.places.values())
    equal = f"{_array(stage.before(c) for c in stage.places)} = {_array(stage.after(c, 'i') for c in stage.places)}"
    return f"""
        WITH paired AS (
            UPDATE {stage.sql} s SET kind = CASE WHEN {equal} THEN '{UNTOUCHED}' ELSE '{UPDATED}' END, {assignments}
            FROM {stage.sql} i WHERE s.kind = '{DELETED}' AND i.kind = '{INSERTED}' AND {same} RETURNING i.n)
        DELETE FROM {stage.sql} s USING paired WHERE s.n = paired.n"""


def _cancel_equal_rows(stage: Stage) -> str:
    """Without a key, a deleted row and an equal inserted one are one untouched row."""

    def numbered(kind: str, side: Callable[[str], str]) -> str:
        return _numbered("n", _digest(map(side, stage.places)), f"{stage.sql} s WHERE kind = '{kind}'", "n")

    return f"""
        WITH pairs AS (SELECT d.n AS deleted, i.n AS inserted FROM {numbered(DELETED, stage.before)} d
                       JOIN {numbered(INSERTED, stage.after)} i USING (digest, copy)),
             gone AS (DELETE FROM {stage.sql} USING pairs WHERE n = deleted)
        UPDATE {stage.sql} SET kind = '{UNTOUCHED}' FROM pairs WHERE n = inserted"""


async def count_rows(session: Session, stage: Stage) -> None:
    """Fill in the stage's row numbers and changed columns."""
    for kind in stage.rows:
        numbers = await session.value(f"SELECT array_agg(n) FROM {stage.sql} WHERE kind = '{kind}'")
        stage.rows[kind] = set(numbers or ())
    if stage.rows[UPDATED] and stage.writable:
        differ = ", ".join(f"bool_or({stage.before(c)} IS DISTINCT FROM {stage.after(c)})" for c in stage.writable)
        (found,) = await session.rows(f"SELECT {differ} FROM {stage.sql} s WHERE kind = '{UPDATED}'")
        stage.changed = tuple(name for name, differs in zip(stage.writable, found, strict=True) if differs)


def check_types(stage: Stage, past: Table, *, whole_rows: bool) -> None:
    """Raise Refused if the type of a column that is compared or written has changed."""
    needed = stage.places if whole_rows or not stage.key else {*stage.key, *stage.changed}
    for name, then in same_columns(past, stage.table).items():
        if name in needed and not then.has_text_of(stage.table.columns[name]):
            raise Refused(
                f"the type of column {name} of {stage.table.name} has changed since, so its values cannot be compared",
                hint=WHOLE_RECOVERY_HINT,
            )


async def locate_by_values(session: Session, stage: Stage) -> None:
    """Find and lock the live rows of a table without a key.

    Equal rows are counted. The untouched ones are matched first and the deleted ones last, so a second undo of the same
    transaction finds nothing to do.
    """
    before, after = (_digest(map(side, stage.places)) for side in (stage.before, stage.after))
    order = f"strpos('{UNTOUCHED}{UPDATED}{INSERTED}{DELETED}', kind), n"
    staged = _numbered("n, kind", f"CASE kind WHEN '{DELETED}' THEN {before} ELSE {after} END", f"{stage.sql} s", order)
    digest = _digest(map(stage.live, stage.places))
    await session.run(f"""
        WITH staged AS {staged},
             locked AS (SELECT t.tableoid AS rel, t.ctid AS tid, {digest} AS found FROM {stage.table.only} t
                        WHERE {digest} IN (SELECT digest FROM staged) FOR NO KEY UPDATE OF t)
        UPDATE {stage.sql} s SET rel = live.rel, tid = live.tid
        FROM staged JOIN {_numbered("rel, tid", "found", "locked", "rel, tid")} live USING (digest, copy)
        WHERE s.n = staged.n""")


def _array(texts: Iterable[str]) -> str:
    return f"ARRAY[{', '.join(texts)}]::text[]"


def _digest(texts: Iterable[str]) -> str:
    return f"sha256(array_send({_array(texts)}))"


def _numbered(columns: str, digest: str, source: str, order: str) -> str:
    """A subquery that numbers the rows with the same digest."""
    return f"""(SELECT *, row_number() OVER (PARTITION BY digest ORDER BY {order}) AS copy
        FROM (SELECT {columns}, {digest} AS digest FROM {source}) digested)"""
