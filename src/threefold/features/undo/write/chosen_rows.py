"""Chooses the staged rows that a command writes: by table and key, and without erased records."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.features.undo.tables import UserTable
from threefold.features.undo.typed_keys import key_values
from threefold.features.undo.undo_session import UndoSession
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows, deleted_relatives
from threefold.features.undo.write.moved_keys import has_moved_parent
from threefold.features.undo.write.stage import StageTable, among
from threefold.kernel.errors import BadInput

_CHANGES_HINT: Final = "without --table and --key, the preview shows what the transaction changed"


async def choose(
    session: UndoSession, stages: Sequence[StageTable], table: UserTable, keys: Sequence[str], rules: ApplicationRules
) -> list[str]:
    """Limit the undo to the rows of ``table``, or those with these ``keys``, and the rows deleted with them.

    All other staged rows are marked as left out. Returns notes on unknown keys and on related rows that stay changed.
    Raises BadInput if no row matches.
    """
    stage = next((each for each in stages if each.table is table and each.all_rows), None)
    if stage is None:
        raise BadInput(f"the transaction changed no row of {table.name}", hint=_CHANGES_HINT)
    found = await _with_keys(session, stage, keys) if keys else []
    rows = {row for row, _ in found} if keys else stage.all_rows
    matched = {place for _, place in found}
    unknown = ", ".join(key for place, key in enumerate(keys) if place not in matched)
    missing = f"the transaction changed no row of {table.name} with key {unknown}"
    if not rows:
        raise BadInput(missing, hint="`threefold records history` shows which transactions changed a row")
    deleted = rows & stage.rows[DELETED]
    if rules.deletion_mark in stage.changed:
        marked = f"{stage.before(rules.deletion_mark)} IS DISTINCT FROM {stage.after(rules.deletion_mark)}"
        deleted.update(await session.column(f"SELECT n FROM {stage.sql} s WHERE {among(rows)} AND {marked}"))
    affected = await deleted_relatives(session, stage, deleted, up=False, kinds=DELETED + UPDATED)
    chosen = affected if rules.deletion_mark else await deleted_relatives(session, stage, deleted, up=False)
    chosen[stage] |= rows
    for each in stages:
        each.left_out = each.all_rows - chosen[each]
        each.unchosen = set(each.left_out)
    notes = [missing] if unknown else []
    if related := ", ".join(each.table.name for each in stages if affected[each] & each.unchosen):
        notes.append(
            f"the transaction also changed related rows of {related}; to set them back, undo it for each table"
        )
    return notes


async def _with_keys(session: UndoSession, stage: StageTable, keys: Sequence[str]) -> list[tuple[int, ...]]:
    """Find the changed rows that had one of the typed ``keys`` before or after the transaction.

    Returns pairs of a row's number and the index of its key in ``keys``.
    """
    table = stage.table
    if not stage.has(table.key):
        return []
    names = ", ".join(f"v{place}" for place in range(len(table.key)))
    wanted = ", ".join(f"({place}, {key_values(table, key)})" for place, key in enumerate(keys))

    def query(side: Callable[[str], str]) -> str:
        """Return the query for the changed rows that have a wanted key on this ``side``, BEFORE or AFTER."""
        own = ", ".join(stage.cast(name, side(name)) for name in table.key)
        return f"SELECT n, place FROM {stage.sql} s JOIN wanted ON ({own}) = ({names}) WHERE kind <> '{UNTOUCHED}'"

    return await session.rows(
        f"WITH wanted (place, {names}) AS (VALUES {wanted}) {query(stage.before)} UNION {query(stage.after)}"
    )


async def leave_out_erased(session: UndoSession, stage: StageTable, rules: ApplicationRules) -> None:
    """Exclude from the write the rows that the application has erased on request, and their deleted descendants."""
    erased = set(stage.erased)
    for side in (stage.before, stage.after):
        if condition := rules.erased({name: side(name) for name in stage.places}):
            found = await session.column(f"SELECT n FROM {stage.sql} s WHERE kind <> '{UNTOUCHED}' AND ({condition})")
            erased.update(found)
    for each, rows in [(stage, erased), *(await deleted_relatives(session, stage, erased, up=False)).items()]:
        each.erased |= rows - each.unchosen
        each.unchosen |= rows
        each.left_out -= rows


async def take_live_as_after(live: LiveRows, stage: StageTable) -> None:
    """Turn a restore into an undo, by taking the live values of each staged row as its AFTER image.

    A restore stages all rows as deleted. One that exists and differs then counts as updated from its old values to the
    live ones, unless the live row only has its key. The live rows are locked.
    """
    if stage.key and (present := await live.read(stage, stage.rows[DELETED] - stage.replaced, "true", "NO KEY UPDATE")):
        values = ", ".join(f"{stage.slot('a', name)} = {stage.live(name)}" for name in stage.places)
        await live.session.run(
            f"""UPDATE {stage.sql} s SET kind = '{UPDATED}', {values} FROM {stage.table.only} t
            WHERE {among(present)} AND {stage.match()}
              AND (NOT ({statements.equals(stage, stage.writable, stage.before)}) OR {has_moved_parent(stage)})"""
        )


async def add_newer_children(session: UndoSession, stage: StageTable) -> None:
    """Stage for a restore the newer live rows that reference restored rows, because triggers may have counted them.

    They count as created rows, and are never written.
    """
    if not (stage.table.triggers and stage.table.readable):
        return
    targets = ", ".join(stage.slot("a", name) for name in stage.places)
    for key, parent in stage.parents:
        same = " AND ".join(
            f"{stage.table.columns[own].typed()} = {parent.cast(other, parent.original(other, 'p'))}"
            for own, other in key.columns.items()
        )
        added = await session.column(f"""
            INSERT INTO {stage.sql} (n, kind, rel, tid, {targets})
            SELECT (SELECT coalesce(max(n), 0) FROM {stage.sql}) + row_number() OVER (), '{INSERTED}', t.tableoid,
                   t.ctid, {stage.table.texts(list(stage.places))}
            FROM {stage.table.only} t WHERE EXISTS (SELECT FROM {parent.sql} p WHERE {same})
                AND NOT EXISTS (SELECT FROM {stage.sql} s WHERE {stage.match()}) RETURNING n""")
        stage.rows[INSERTED].update(added)
        stage.unchosen.update(added)
