"""Adds, changes, moves, removes and restores the entries of the plan. Each function raises Forbidden and NotFound."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from threefold_crm.model.crm_errors import Conflict
from threefold_crm.readiness.plan import plan_rows, seats, starter
from threefold_crm.readiness.plan.part_types import AGREEMENTS, MAX_ENTRIES, SCENARIOS, SCRIPTS, STEPS, PlanPart
from threefold_crm.request_context import Row, Tx


async def add(tx: Tx, part: PlanPart, values: Mapping[str, Any]) -> Row:
    """Add an entry at the end. ``values``: from `parts.read_form`. Raises Conflict if the list is full."""
    await plan_rows.begin_change(tx)
    row = await plan_rows.insert(tx, part.table, {**values, **await _next_place(tx, part)})
    return await _with_seats(tx, part, row)


async def change(tx: Tx, part: PlanPart, id_: UUID, values: Mapping[str, Any], version: int) -> Row:
    """Change an entry of the plan, and return its new row.

    ``version`` is the version that the change is based on. Raises Stale if there is a newer one.
    """
    await plan_rows.begin_change(tx)
    row = await plan_rows.get(tx.connection, part, id_)
    plan_rows.check_version(part, row, version)
    if part is STEPS and values["scenario"] != row["scenario"]:
        values = {**values, "position": _last_position(await plan_rows.listed(tx.connection, part)) + 1}
    return await _with_seats(tx, part, await plan_rows.update(tx, part.table, row, values))


async def remove(tx: Tx, part: PlanPart, id_: UUID) -> None:
    await plan_rows.begin_change(tx)
    row = await plan_rows.get(tx.connection, part, id_)
    await _with_seats(tx, part, await plan_rows.update(tx, part.table, row, {"deleted_at": tx.now}))


async def restore(tx: Tx, part: PlanPart, id_: UUID) -> None:
    """Bring a removed entry back to its place."""
    await plan_rows.begin_change(tx)
    row = await plan_rows.get(tx.connection, part, id_, deleted=True)
    if row["deleted_at"] is not None:
        _check_room(part, await plan_rows.listed(tx.connection, part))
        await _with_seats(tx, part, await plan_rows.update(tx, part.table, row, {"deleted_at": None}))


async def move(tx: Tx, part: PlanPart, id_: UUID, *, up: bool) -> None:
    """Exchange an entry of an ordered part with its neighbour. A step moves within its scenario."""
    await plan_rows.begin_change(tx)
    row = await plan_rows.get(tx.connection, part, id_)
    rows = [each for each in await plan_rows.listed(tx.connection, part) if each.get("scenario") == row.get("scenario")]
    here = [each["id"] for each in rows].index(id_)
    there = here - 1 if up else here + 1
    if not 0 <= there < len(rows):
        return
    rows[here], rows[there] = rows[there], rows[here]
    position = 0
    for each, free in zip(rows, sorted(each["position"] for each in rows), strict=True):
        position = max(position + 1, free)  # a restored entry can have the position of another one
        await plan_rows.update(tx, part.table, each, {"position": position})


async def add_starter(tx: Tx, *, at_desk: bool = False, moves_calls: bool = True) -> int:
    """Add the starting steps and draft scripts where a scenario has none. Returns the number of new entries."""
    await plan_rows.begin_change(tx)
    with_steps = {row["scenario"] for row in await plan_rows.listed(tx.connection, STEPS)}
    with_script = {(row["scenario"], row["channel"]) for row in await plan_rows.listed(tx.connection, SCRIPTS)}
    steps = [
        step
        for key in SCENARIOS
        if key not in with_steps
        for step in starter.steps_of(key, at_desk=at_desk, moves_calls=moves_calls)
    ]
    scripts = [
        each
        for key in SCENARIOS
        for each in starter.scripts_of(key, at_desk=at_desk)
        if (key, each["channel"]) not in with_script
    ]
    for part, missing in ((STEPS, steps), (SCRIPTS, scripts)):
        for values in missing:
            await add(tx, part, values)
    return len(steps) + len(scripts)


async def _next_place(tx: Tx, part: PlanPart) -> dict[str, int]:
    rows = await plan_rows.listed(tx.connection, part)
    _check_room(part, rows)
    return {"position": _last_position(rows) + 1} if part.ordered else {}


def _last_position(rows: Sequence[Row]) -> int:
    return rows[-1]["position"] if rows else 0


def _check_room(part: PlanPart, rows: Sequence[Row]) -> None:
    if len(rows) >= MAX_ENTRIES:
        raise Conflict(f"this list of the plan is full: it has {MAX_ENTRIES} entries", hint=f"remove one {part.one}")


async def _with_seats(tx: Tx, part: PlanPart, row: Row) -> Row:
    if part is AGREEMENTS:
        await seats.prepare_logins(tx, row)
    return row
