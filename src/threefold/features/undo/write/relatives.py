"""Finds the staged rows that reference each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection

from threefold.features.undo.merge import DELETED
from threefold.features.undo.session import Session
from threefold.features.undo.tables import ForeignKey
from threefold.features.undo.write.stage import Stage, among

Side = Callable[[Stage, str, str], str]


def references(key: ForeignKey, child: Stage, parent: Stage, side: Side, alias: str = "c") -> str:
    """Return the SQL condition that the staged row ``alias`` references the staged parent ``p`` by ``key``.

    ``side`` chooses the images that are compared, such as `Stage.before`.
    """
    return " AND ".join(
        f"{child.cast(own, side(child, own, alias))} = {parent.cast(other, side(parent, other, 'p'))}"
        + parent.table.columns[other].collate
        for own, other in key.columns.items()
    )


def _neighbours(stage: Stage, rows: Collection[int], side: Side, *, up: bool) -> list[tuple[Stage, str]]:
    """Return for each foreign key the other stage, and a query for the parents (``up``) or children of ``rows``."""
    own, wanted = "cp" if up else "pc"
    queries = []
    for key, other in stage.parents if up else stage.children:
        condition = references(key, stage, other, side) if up else references(key, other, stage, side)
        exists = f"EXISTS (SELECT FROM {stage.sql} {own} WHERE {among(rows, own)} AND {condition})"
        queries.append((other, f"SELECT n FROM {other.sql} {wanted} WHERE {exists}"))
    return queries


async def related(session: Session, source: Stage, rows: Collection[int], target: Stage) -> set[int]:
    """Return the rows of ``target`` that are parents or children of these ``rows``, before or after the transaction.

    If no foreign key connects the two stages, all rows of ``target`` are returned.
    """
    queries = [
        query
        for side in (Stage.before, Stage.after)
        for up in (True, False)
        for other, query in _neighbours(source, rows, side, up=up)
        if other is target
    ]
    return set(await session.column(" UNION ".join(queries))) if queries else target.all_rows


async def deleted_relatives(
    session: Session, stage: Stage, rows: set[int], *, up: bool, kinds: str = DELETED
) -> dict[Stage, set[int]]:
    """Return by stage the deleted ancestors (``up``) or descendants that ``rows`` had before the transaction.

    ``kinds`` names the kinds of rows to follow and return, if these are more than the deleted ones.
    """
    found: dict[Stage, set[int]] = defaultdict(set)
    waiting = [(stage, rows)] if rows else []
    while waiting:
        for other, query in _neighbours(*waiting.pop(), Stage.before, up=up):
            if new := set(await session.column(f"{query} AND strpos('{kinds}', kind) > 0")) - found[other]:
                found[other] |= new
                waiting.append((other, new))
    return found
