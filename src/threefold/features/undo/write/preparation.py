"""Prepares a write in its transaction: stages the images, chooses rows, and checks privileges and column types."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from threefold.features.undo.images import TableImages
from threefold.features.undo.merge import DELETED, INSERTED, UPDATED
from threefold.features.undo.rules import ApplicationRules
from threefold.features.undo.session import Session
from threefold.features.undo.tables import Catalog, Table, same_columns, slow_search_notes
from threefold.features.undo.write import selection, staging
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.locating import locate
from threefold.features.undo.write.moved_keys import find_reassigned
from threefold.features.undo.write.rights import check_rights
from threefold.features.undo.write.stage import Stage, in_order, link
from threefold.features.undo.write.trigger_source import is_log
from threefold.features.undo.write.triggers import log_notes
from threefold.kernel.output.sql_text import identifier


@dataclass(frozen=True, slots=True)
class Scope:
    """What an undo or a restore is to write: the images of the rows, and the user's choice among them.

    ``catalog`` and ``table`` describe the live database. ``restore`` says that the images are rows of a past moment,
    and not the changes of a transaction.
    """

    images: Sequence[TableImages]
    catalog: Catalog
    table: Table | None = None
    keys: Sequence[str] = ()
    remove_created: bool = False
    restore: bool = False

    @property
    def live_tables(self) -> dict[TableImages, Table]:
        """Return the live table for the images of each table that still exists."""
        return {each: live for each in self.images if (live := self.catalog.counterpart(each.table))}


@dataclass(frozen=True, slots=True)
class Prepared:
    """The stages that are ready to be written, parents first, and notes for the report.

    ``removing`` are the stages whose created rows are removed. ``replaced`` are those of truncated or newly created
    tables.
    """

    stages: Sequence[Stage]
    removing: Sequence[Stage]
    replaced: Sequence[Stage]
    notes: Sequence[str]


async def prepare(live: LiveRows, scope: Scope, rules: ApplicationRules) -> Prepared:
    """Load the images into stages, choose the rows to write, find their live rows, and check that they can be written.

    Raises BadInput if the choice matches no row, and Refused if rows cannot be compared or written.
    """
    session = live.session
    sources = {await staging.load(session, images, table): images for images, table in scope.live_tables.items()}
    link(sources)
    stages = [stage for group in in_order(list(sources)) for stage in group]
    await _separate_tenants(session, stages)
    for stage in stages:
        await staging.pair_rows(session, stage)
        await staging.count_rows(session, stage)
        await find_reassigned(session, stage)
        stage.insert_values = rules.insert_values(stage.table, {name: stage.before(name) for name in stage.places})
    notes = await selection.choose(session, stages, scope.table, scope.keys, rules) if scope.table else []
    changed = [stage.table for stage in stages]
    removing = [stage for stage in stages if scope.remove_created and not is_log(stage.table, changed)]
    kinds = {stage: _kinds(stage, remove=stage in removing) for stage in stages}
    for parent in [parent for stage in stages if kinds[stage] for _, parent in stage.moving_parents]:
        kinds[parent] = kinds[parent] or [UPDATED]  # its rows have to be found, also if they are not chosen
    await check_rights(session, {stage.table: each for stage, each in kinds.items()})
    for stage in stages:
        if kinds[stage]:
            staging.check_types(stage, sources[stage].table, whole_rows=kinds[stage] != [UPDATED])
            await locate(session, stage)
        if scope.restore:
            await selection.take_live_as_after(live, stage)
            await staging.count_rows(session, stage)
            await find_reassigned(session, stage)
            await selection.add_newer_children(session, stage)
        await selection.leave_out_erased(session, stage, rules)
    replaced = [stage for stage, images in sources.items() if images.emptied or images.table.oid != stage.table.oid]
    return Prepared(stages, removing, replaced, [*notes, *_notes(scope, stages, removing)])


async def _separate_tenants(session: Session, stages: Sequence[Stage]) -> None:
    """Make each table's triggers search its own schema first, if several staged tables have the same name."""
    if len({stage.table.relation for stage in stages}) < len(stages):
        path = await session.value("SHOW search_path")
        for stage in stages:
            stage.search_path = f"{identifier(stage.table.schema)}, {path}"


def _kinds(stage: Stage, *, remove: bool) -> list[str]:
    """Return the kinds of changes that the write takes back in one table. Inserts count only with ``remove``."""
    return [kind for kind in (UPDATED, DELETED, INSERTED) if stage.chosen(kind) and (remove or kind != INSERTED)]


def _notes(scope: Scope, stages: Sequence[Stage], removing: Sequence[Stage]) -> Iterator[str]:
    """Yield the report's notes on dropped tables and columns, emptied tables, kept logs and slow searches.

    There is one note of each kind, however many tables it concerns.
    """
    tables = scope.live_tables
    if dropped := [each for each in scope.images if each.rows and each not in tables]:
        names, rows = ", ".join(each.table.name for each in dropped), sum(each.rows for each in dropped)
        exists, its, it = ("exists", "its", "it") if len(dropped) == 1 else ("exist", "their", "them")
        yield (
            f"{names} no longer {exists}, so {its} {rows} rows are skipped; create {it} again with the same columns, "
            "and repeat the command"
        )
    changed = {images: table for images, table in tables.items() if images.rows}
    if columns := "; ".join(filter(None, (_dropped_columns(each.table, table) for each, table in changed.items()))):
        yield f"columns that were dropped or replaced since are left out: {columns}"
    if emptied := ", ".join(table.name for images, table in changed.items() if images.emptied and table.triggers):
        yield f"emptying {emptied} fired no row triggers, but the returning rows do: check what they count"
    created = [stage for stage in stages if scope.remove_created and stage.chosen(INSERTED)]
    yield from log_notes(stage for stage in created if stage not in removing)
    yield from slow_search_notes(key for stage in created if stage in removing for key in stage.table.referrers)


def _dropped_columns(past: Table, live: Table) -> str:
    """Name for a note the columns that the table had then and has no longer. Returns "" if there are none."""
    kept = {column.name for column in same_columns(past, live).values()}
    gone = ", ".join(name for name in past.columns if name not in kept)
    return gone and f"{gone} of {live.name}"
