"""Finds the live rows where a key does not settle it: in a table without a key, and where keys were changed.

Here a row's old identity may be the new one of another row. So these functions also find the rows that are as before
already, because a second undo would otherwise repeat the damage.
"""

from __future__ import annotations

from collections.abc import Callable

from threefold.records.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.records.session import Session
from threefold.records.write.stage import Stage
from threefold.records.write.statements import digest, equals, numbered


async def locate(session: Session, stage: Stage) -> None:
    if not stage.key:
        await session.run(_assign_addresses(stage))
        if stage.rows[UPDATED] and await session.value(_has_all_old_rows(stage)):
            stage.back = stage.chosen(UPDATED) | stage.chosen(DELETED)
    elif stage.key_changed:
        old_key = ", ".join(f"k{stage.places[name]} = {stage.before(name)}" for name in stage.key)
        await session.run(f"UPDATE {stage.sql} s SET {old_key} WHERE n IN ({_at_old_key(stage)})")
    stage.unchosen |= stage.back


async def reused_key_notes(session: Session, stage: Stage) -> list[str]:
    """A reference that was pointed at the row with its old key looks unchanged, and the cascade takes it along."""
    notes = []
    for key in stage.table.referrers if stage.chosen(UPDATED) else ():
        columns = list(key.columns.values())
        if key.on_update == "c" and stage.has(columns) and set(columns) & set(stage.changed):
            old, new = (digest(map(side, columns)) for side in (stage.before, stage.after))
            changed = f"FROM {stage.sql} s WHERE {old} <> {new}"
            if await session.value(
                f"SELECT {old} {changed} INTERSECT SELECT {new} {changed} AND kind = '{UPDATED}' LIMIT 1"
            ):
                notes.append(
                    f"the transaction gave keys of {stage.table.name} to other rows; if it also assigned "
                    f"{', '.join(key.columns)} of {key.child.name}, check these references"
                )
    return notes


def _digests(stage: Stage) -> list[str]:
    return [digest(map(side, stage.places)) for side in (stage.before, stage.after, stage.live)]


def _assign_addresses(stage: Stage) -> str:
    """Locks the rows. Equal rows are counted: the untouched ones are matched first, and the deleted ones last."""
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
    """Whether no old row is missing, and the other rows have none of the updated rows' values."""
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
    """The rows that are under their old key and not under their new one, judged by their unchanged columns.

    These are all rows if each has all of its old values under its old key.
    """

    def found(side: Callable[[str], str], *more: str) -> str:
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
