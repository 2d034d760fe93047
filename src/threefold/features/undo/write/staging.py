"""Loads images into stages (stage.py) in the live database."""

from __future__ import annotations

from collections.abc import Callable

from threefold.features.undo.images import WHOLE_RECOVERY_HINT, TableImages
from threefold.features.undo.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.features.undo.session import Session
from threefold.features.undo.tables import Table, same_columns
from threefold.features.undo.write.moved_keys import different_rows
from threefold.features.undo.write.stage import Stage
from threefold.features.undo.write.statements import digest, numbered, text_array
from threefold.kernel.errors import Refused


async def load(session: Session, images: TableImages, live: Table) -> Stage:
    """Copy one table's images into a new stage in the live database, which is dropped when the transaction ends."""
    names = list(images.table.columns)
    places = {name: names.index(past.name) for name, past in same_columns(images.table, live).items()}
    stage = Stage(live, f"pg_temp.threefold_{images.table.oid}", places, images.wide)
    values = ["b", "a"] if images.wide else [f"{side}{place}" for side in "ba" for place in range(len(names))]
    keys = sorted({f"k{places[name]}" for unique in live.uniques for name in unique.columns if name in places})
    columns = "".join(f", {name} {'text[]' if name in {'b', 'a'} else 'text'}" for name in values + keys)
    await session.run(f"CREATE TABLE {stage.sql} (n int, kind text, rel oid, tid tid{columns}) ON COMMIT DROP")
    await session.copy_in(f"{stage.sql} ({', '.join(['n', 'kind', *values])})", images.blocks())
    await session.run(f"CREATE UNIQUE INDEX ON {stage.sql} (n); ANALYZE {stage.sql} (n, kind)")
    stage.key = await _usable_key(session, stage, images)
    return stage


async def pair_rows(session: Session, stage: Stage) -> None:
    """Merge each deleted row with a created row that replaces it, by their key or, without one, their values.

    Call `count_rows` for the parents' stages first.
    """
    await session.run(_pair_by_key(stage) if stage.key else _cancel_equal_rows(stage))


async def _usable_key(session: Session, stage: Stage, images: TableImages) -> tuple[str, ...]:
    """Choose the columns by which live rows are found: the first unique index with a value in every image.

    Returns () if rows are found by their values. Raises Refused if the images need a key and none fits.
    """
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
    """Return the statement that merges a deleted row and an inserted row with the same key into one updated row.

    If their values are equal, the row counts as untouched.
    """
    same = " AND ".join(
        f"{stage.cast(c, stage.before(c, 'c'))} = {stage.cast(c, stage.after(c, 'i'))}" for c in stage.key
    )
    assignments = ", ".join(f"{stage.slot('a', name)} = {stage.after(name, 'i')}" for name in stage.places)
    old = text_array(stage.before(name, "c") for name in stage.places)
    new = text_array(stage.after(name, "i") for name in stage.places)
    equal = f"{old} = {new}"
    return f"""
        WITH paired AS (
            UPDATE {stage.sql} c SET kind = CASE WHEN {equal} THEN '{UNTOUCHED}' ELSE '{UPDATED}' END, {assignments}
            FROM {stage.sql} i WHERE c.kind = '{DELETED}' AND i.kind = '{INSERTED}' AND {same}
                AND NOT ({different_rows(stage)}) RETURNING i.n)
        DELETE FROM {stage.sql} s USING paired WHERE s.n = paired.n"""


def _cancel_equal_rows(stage: Stage) -> str:
    """Return the statement that makes a deleted row and an equal inserted one a single untouched row, without a key."""

    def copies(kind: str, side: Callable[[str], str]) -> str:
        """Return a subquery that numbers the equal rows of this ``kind``, so that each is paired only once."""
        return numbered("n", digest(map(side, stage.places)), f"{stage.sql} s WHERE kind = '{kind}'", "n")

    return f"""
        WITH pairs AS (SELECT d.n AS deleted, i.n AS inserted FROM {copies(DELETED, stage.before)} d
                       JOIN {copies(INSERTED, stage.after)} i USING (digest, copy)),
             gone AS (DELETE FROM {stage.sql} USING pairs WHERE n = deleted)
        UPDATE {stage.sql} SET kind = '{UNTOUCHED}' FROM pairs WHERE n = inserted"""


async def count_rows(session: Session, stage: Stage) -> None:
    """Read from the stage which rows were updated, deleted and inserted, and which columns changed, into ``stage``."""
    for kind in stage.rows:
        numbers = await session.value(f"SELECT array_agg(n) FROM {stage.sql} WHERE kind = '{kind}'")
        stage.rows[kind] = set(numbers or ())
    if stage.rows[UPDATED] and stage.writable:
        differ = ", ".join(f"bool_or({stage.before(c)} IS DISTINCT FROM {stage.after(c)})" for c in stage.writable)
        (found,) = await session.rows(f"SELECT {differ} FROM {stage.sql} s WHERE kind = '{UPDATED}'")
        stage.changed = tuple(name for name, differs in zip(stage.writable, found, strict=True) if differs)


def check_types(stage: Stage, past: Table, *, whole_rows: bool) -> None:
    """Raise Refused if the type of a column that is compared or written has changed since the ``past``.

    With ``whole_rows``, or without a key, that is every column. Otherwise it is the key and the changed columns.
    """
    needed = stage.places if whole_rows or not stage.key else {*stage.key, *stage.changed}
    for name, then in same_columns(past, stage.table).items():
        if name in needed and not then.has_text_of(stage.table.columns[name]):
            raise Refused(
                f"the type of column {name} of {stage.table.name} has changed since, so its values cannot be compared",
                hint=WHOLE_RECOVERY_HINT,
            )
