"""Finds the live rows where a key does not settle it: in a table without a key, and where keys were changed.

Here a row's old identity may be the new one of another row. So these functions also find the rows that are as before
already, because a second undo would otherwise repeat the damage.
"""

from __future__ import annotations

from collections.abc import Callable

from threefold.features.undo.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.features.undo.session import Session
from threefold.features.undo.write.stage import Stage, among
from threefold.features.undo.write.statements import digest, equals, follow_keys, numbered


async def locate(session: Session, stage: Stage) -> None:
    """Find the live row of each staged row in a table without a key, or in one whose keys the transaction changed.

    Without a key, rows are matched by their values, and their addresses are recorded. With changed keys, a row that is
    under its old key again is recorded with that key. Rows that are found to be as before, or gone, are noted in
    ``stage.back`` and ``stage.gone``.
    """
    if not stage.key:
        await session.run(_assign_addresses(stage))
        if stage.rows[UPDATED] and await session.value(_has_all_old_rows(stage)) and not await _carried(session, stage):
            stage.back = stage.chosen(UPDATED) | stage.chosen(DELETED)
    elif stage.key_changed:
        rows = await session.column(_at_old_key(stage))
        for statement in follow_keys(stage, rows, {name: stage.before(name) for name in stage.key}) if rows else ():
            await session.run(statement)
        stage.gone.update(await session.column(_displaced(stage, rows)))
    stage.unchosen |= stage.back


async def _carried(session: Session, stage: Stage) -> bool:
    """Tell whether all updated rows are still as the transaction left them, and a cascade of the undo may change them.

    Such rows of a table without a key must not count as set back already.
    """
    missing = f"SELECT true FROM {stage.sql} WHERE kind = '{UPDATED}' AND tid IS NULL LIMIT 1"
    return bool(stage.moving_parents) and not await session.value(missing)


def _displaced(stage: Stage, at_old_key: list[int]) -> str:
    """Return a query for the updated rows that are gone, although a live row has the key that they had afterwards.

    That live row is one of the rows ``at_old_key``, or a deleted row that is back.
    """
    key, (before, after, live) = digest(map(stage.current, stage.key)), _digests(stage)
    others = f"s.kind = '{UPDATED}' AND NOT {among(at_old_key)}"
    return f"""SELECT n FROM {stage.sql} s
        WHERE {others} AND {key} IN (SELECT {key} FROM {stage.sql} s WHERE {among(at_old_key)})
        UNION SELECT s.n FROM {stage.joined} WHERE {others} AND {live} <> {after}
            AND {live} IN (SELECT {before} FROM {stage.sql} s WHERE kind = '{DELETED}')"""


def _digests(stage: Stage) -> list[str]:
    """Return SQL for three hashes of a whole row: of its BEFORE image, its AFTER image, and its live values."""
    return [digest(map(side, stage.places)) for side in (stage.before, stage.after, stage.live)]


def _assign_addresses(stage: Stage) -> str:
    """Return the statement that matches staged rows to live rows by their values, in a table without a key.

    It locks the live rows, and records their addresses in the stage. Equal rows are counted: the untouched ones are
    matched first, and the deleted ones last.
    """
    before, after, live = _digests(stage)
    order = f"strpos('{UNTOUCHED}{UPDATED}{INSERTED}{DELETED}', kind), n"
    staged = numbered("n, kind", f"CASE kind WHEN '{DELETED}' THEN {before} ELSE {after} END", f"{stage.sql} s", order)
    return f"""
        WITH staged AS {staged},
             locked AS (SELECT t.tableoid AS rel, t.ctid AS tid, {live} AS found FROM {stage.table.only} t
                        WHERE {live} IN (SELECT digest FROM staged) FOR NO KEY UPDATE OF t)
        UPDATE {stage.sql} s SET rel = live.rel, tid = live.tid
        FROM staged JOIN {numbered("rel, tid", "found", "locked", "rel, tid")} live USING (digest, copy)
        WHERE s.n = staged.n"""


def _has_all_old_rows(stage: Stage) -> str:
    """Return a query that tells whether a table without a key is already as it was before the transaction.

    It is if no old row is missing, and no further row has the values that the transaction gave an updated row.
    """
    before, after, live = _digests(stage)
    return f"""
        SELECT bool_and(surplus >= 0 AND (surplus = 0 OR NOT wrong)) FROM (
            SELECT sum(copies) AS surplus, bool_or(wrong) AS wrong FROM (
                SELECT {live}, 1, false FROM {stage.table.only} t
                UNION ALL SELECT {before}, -1, false FROM {stage.sql} s WHERE kind IN ('{UPDATED}', '{DELETED}')
                UNION ALL SELECT {after}, -1, false FROM {stage.sql} s WHERE kind = '{UNTOUCHED}'
                UNION ALL SELECT {after}, 0, true FROM {stage.sql} s WHERE kind = '{UPDATED}'
            ) counted (digest, copies, wrong) GROUP BY digest) compared"""


def _at_old_key(stage: Stage) -> str:
    """Return a query for the rows whose key the transaction changed, and that are under their old key again.

    A row counts if it is under its old key and not under its new one, judged by its unchanged columns, and no other
    moved row is found there. All rows count if each has all of its old values under its old key, unless all are also
    found under their new keys.
    """

    def found(side: Callable[[str], str], *more: str) -> str:
        """Return the SQL condition that a live row has the key of this ``side`` and the row's unchanged values."""
        same = [stage.table.columns[name].equals(stage.cast(name, side(name))) for name in stage.key]
        same += [
            f"({stage.before(name)} IS DISTINCT FROM {stage.after(name)} "
            f"OR {stage.live(name)} IS NOT DISTINCT FROM {stage.before(name)})"
            for name in stage.writable
        ]
        return f"EXISTS (SELECT FROM {stage.table.only} t WHERE {' AND '.join([*same, *more])})"

    old, new = (digest(map(side, stage.key)) for side in (stage.before, stage.after))
    return f"""
        WITH moved AS (SELECT n, {old} AS old, {new} AS new, {found(stage.before)} AS at_old,
                              {found(stage.after)} AS at_new,
                              {found(stage.before, equals(stage, stage.changed, stage.before))} AS whole
                       FROM {stage.sql} s WHERE kind = '{UPDATED}' AND {old} <> {new})
        SELECT n FROM moved m
        WHERE at_old AND NOT at_new AND NOT EXISTS (SELECT FROM moved o WHERE o.new = m.old AND o.at_new)
        UNION SELECT n FROM moved WHERE (SELECT bool_and(whole) AND NOT bool_and(at_new) FROM moved)"""
