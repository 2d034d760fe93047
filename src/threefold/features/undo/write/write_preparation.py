"""Prepares a write in its transaction: stages the images, chooses rows, and checks privileges and column types.

The images are loaded into stages (stage.py) in the live database.

`locate` finds the live rows where a key does not settle it: in a table without a key, and where keys were changed. Here
a row's old identity may be the new one of another row. So these functions also find the rows that are as before
already, because a second undo would otherwise repeat the damage.

`check_rights` checks that the writing role has the privileges that a write needs, and proposes a role that has them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.images import WHOLE_RECOVERY_HINT, PastRows, TableImages
from threefold.features.undo.log.row_lives import LaterLog
from threefold.features.undo.merge import DELETED, INSERTED, UNTOUCHED, UPDATED
from threefold.features.undo.tables import DatabaseCatalog, UserTable, same_columns, slow_search_notes
from threefold.features.undo.undo_session import LacksPrivileges, UndoSession
from threefold.features.undo.write import chosen_rows
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.moved_keys import different_rows, find_reassigned
from threefold.features.undo.write.reused_keys import Lineage, find_strangers
from threefold.features.undo.write.stage import StageTable, among, in_order, link
from threefold.features.undo.write.statements import digest, equals, follow_keys, numbered, text_array
from threefold.features.undo.write.trigger_source import is_log
from threefold.features.undo.write.triggers import log_notes
from threefold.kernel.errors import Refused
from threefold.kernel.output.sql_text import identifier

# Locking a row needs UPDATE, and so does the correction of a returned row.
_NEEDED: Final = {
    UNTOUCHED: {"SELECT"},
    UPDATED: {"SELECT", "UPDATE"},
    DELETED: {"SELECT", "UPDATE", "INSERT"},
    INSERTED: {"SELECT", "UPDATE", "DELETE"},
}
_ROLE: Final = """
    SELECT current_user, current_database(), has_database_privilege(current_database(), 'TEMP'), rolreplication
    FROM pg_roles WHERE rolname = current_user"""
# A role that can log in and has all privileges: the tables' owner before others, and a superuser last.
_ABLE_ROLE: Final = """
    WITH needed AS (
        SELECT c.*, privilege FROM unnest($1::oid[], $2::text[]) n (oid, privilege) JOIN pg_class c USING (oid))
    SELECT rolname FROM pg_roles r
    WHERE rolcanlogin AND has_database_privilege(r.oid, current_database(), 'TEMP')
      AND has_database_privilege(r.oid, current_database(), 'CONNECT')
      AND true = ALL (
        SELECT has_table_privilege(r.oid, needed.oid, privilege) AND has_schema_privilege(r.oid, relnamespace, 'USAGE')
           AND (NOT relrowsecurity OR rolsuper OR rolbypassrls
                OR pg_has_role(r.oid, relowner, 'USAGE') AND NOT relforcerowsecurity) FROM needed)
    ORDER BY rolsuper, r.oid NOT IN (SELECT relowner FROM needed), r.oid LIMIT 1"""


async def load_stage(
    session: UndoSession, images: TableImages, live: UserTable, prefix: str = "threefold"
) -> StageTable:
    """Copy one table's images into a new stage in the live database, which is dropped when the transaction ends."""
    names = list(images.table.columns)
    places = {name: names.index(past.name) for name, past in same_columns(images.table, live).items()}
    stage = StageTable(live, f"pg_temp.{prefix}_{images.table.oid}", places, images.wide)
    values = ["b", "a"] if images.wide else [f"{side}{place}" for side in "ba" for place in range(len(names))]
    keys = sorted({f"k{places[name]}" for unique in live.uniques for name in unique.columns if name in places})
    columns = "".join(f", {name} {'text[]' if name in {'b', 'a'} else 'text'}" for name in values + keys)
    await session.run(f"CREATE TABLE {stage.sql} (n int, kind text, rel oid, tid tid{columns}) ON COMMIT DROP")
    await session.copy_in(f"{stage.sql} ({', '.join(['n', 'kind', *values])})", images.blocks())
    await session.run(f"CREATE UNIQUE INDEX ON {stage.sql} (n); ANALYZE {stage.sql} (n, kind)")
    stage.key = await _usable_key(session, stage, images)
    return stage


async def pair_rows(session: UndoSession, stage: StageTable) -> None:
    """Merge each deleted row with a created row that replaces it, by their key or, without one, their values.

    Call `count_rows` for the parents' stages first.
    """
    if stage.key:
        stage.paired = set(await session.column(_pair_by_key(stage)))
    else:
        await session.run(_cancel_equal_rows(stage))


async def _usable_key(session: UndoSession, stage: StageTable, images: TableImages) -> tuple[str, ...]:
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


def _pair_by_key(stage: StageTable) -> str:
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
                AND NOT ({different_rows(stage)}) RETURNING i.n, c.n AS kept)
        DELETE FROM {stage.sql} s USING paired WHERE s.n = paired.n RETURNING kept"""


def _cancel_equal_rows(stage: StageTable) -> str:
    """Return the statement that makes a deleted row and an equal inserted one a single untouched row, without a key."""

    def copies(kind: str, side: Callable[[str], str]) -> str:
        """Return a subquery that numbers the equal rows of this ``kind``, so that each is paired only once."""
        return numbered("n", digest(map(side, stage.places)), f"{stage.sql} s WHERE kind = '{kind}'", "n")

    return f"""
        WITH pairs AS (SELECT d.n AS deleted, i.n AS inserted FROM {copies(DELETED, stage.before)} d
                       JOIN {copies(INSERTED, stage.after)} i USING (digest, copy)),
             gone AS (DELETE FROM {stage.sql} USING pairs WHERE n = deleted)
        UPDATE {stage.sql} SET kind = '{UNTOUCHED}' FROM pairs WHERE n = inserted"""


async def count_rows(session: UndoSession, stage: StageTable) -> None:
    """Read from the stage which rows were updated, deleted and inserted, and which columns changed, into ``stage``."""
    for kind in stage.rows:
        numbers = await session.value(f"SELECT array_agg(n) FROM {stage.sql} WHERE kind = '{kind}'")
        stage.rows[kind] = set(numbers or ())
    if stage.rows[UPDATED] and stage.writable:
        differ = ", ".join(f"bool_or({stage.before(c)} IS DISTINCT FROM {stage.after(c)})" for c in stage.writable)
        (found,) = await session.rows(f"SELECT {differ} FROM {stage.sql} s WHERE kind = '{UPDATED}'")
        stage.changed = tuple(name for name, differs in zip(stage.writable, found, strict=True) if differs)


def check_types(stage: StageTable, past: UserTable, *, whole_rows: bool) -> None:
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


async def locate(session: UndoSession, stage: StageTable) -> None:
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


async def _carried(session: UndoSession, stage: StageTable) -> bool:
    """Tell whether all updated rows are still as the transaction left them, and a cascade of the undo may change them.

    Such rows of a table without a key must not count as set back already.
    """
    missing = f"SELECT true FROM {stage.sql} WHERE kind = '{UPDATED}' AND tid IS NULL LIMIT 1"
    return bool(stage.moving_parents) and not await session.value(missing)


def _displaced(stage: StageTable, at_old_key: list[int]) -> str:
    """Return a query for the updated rows that are gone, although a live row has the key that they had afterwards.

    That live row is one of the rows ``at_old_key``, or a deleted row that is back.
    """
    key, (before, after, live) = digest(map(stage.current, stage.key)), _digests(stage)
    others = f"s.kind = '{UPDATED}' AND NOT {among(at_old_key)}"
    return f"""SELECT n FROM {stage.sql} s
        WHERE {others} AND {key} IN (SELECT {key} FROM {stage.sql} s WHERE {among(at_old_key)})
        UNION SELECT s.n FROM {stage.joined} WHERE {others} AND {live} <> {after}
            AND {live} IN (SELECT {before} FROM {stage.sql} s WHERE kind = '{DELETED}')"""


def _digests(stage: StageTable) -> list[str]:
    """Return SQL for three hashes of a whole row: of its BEFORE image, its AFTER image, and its live values."""
    return [digest(map(side, stage.places)) for side in (stage.before, stage.after, stage.live)]


def _assign_addresses(stage: StageTable) -> str:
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


def _has_all_old_rows(stage: StageTable) -> str:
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


def _at_old_key(stage: StageTable) -> str:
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


@dataclass(frozen=True, slots=True)
class WriteScope:
    """What an undo or a restore is to write: the images of the rows, and the user's choice among them.

    ``catalog`` and ``table`` describe the live database. ``restore`` says that the images are rows of a past moment,
    and not the changes of a transaction.
    """

    images: Sequence[TableImages]
    catalog: DatabaseCatalog
    lineage: PastRows
    later: LaterLog
    table: UserTable | None = None
    keys: Sequence[str] = ()
    remove_created: bool = False
    restore: bool = False

    @property
    def live_tables(self) -> dict[TableImages, UserTable]:
        """Return the live table for the images of each table that still exists."""
        return {each: live for each in self.images if (live := self.catalog.counterpart(each.table))}


@dataclass(frozen=True, slots=True)
class PreparedStages:
    """The stages that are ready to be written, parents first, and notes for the report.

    ``removing`` are the stages whose created rows are removed. ``replaced`` are those of truncated or newly created
    tables.
    """

    stages: Sequence[StageTable]
    removing: Sequence[StageTable]
    replaced: Sequence[StageTable]
    notes: Sequence[str]


async def prepare(live: LiveRows, scope: WriteScope, rules: ApplicationRules) -> PreparedStages:
    """Load the images into stages, choose the rows to write, find their live rows, and check that they can be written.

    Raises BadInput if the choice matches no row, and Refused if rows cannot be compared or written.
    """
    session = live.session
    sources = {await load_stage(session, images, table): images for images, table in scope.live_tables.items()}
    link(sources)
    stages = [stage for group in in_order(list(sources)) for stage in group]
    await _separate_tenants(session, stages)
    for stage in stages:
        await pair_rows(session, stage)
        await count_rows(session, stage)
        await find_reassigned(session, stage)
        stage.insert_values = rules.insert_values(stage.table, {name: stage.before(name) for name in stage.places})
    notes = await chosen_rows.choose(session, stages, scope.table, scope.keys, rules) if scope.table else []
    changed = [stage.table for stage in stages]
    removing = [stage for stage in stages if scope.remove_created and not is_log(stage.table, changed)]
    kinds = {stage: _kinds(stage, remove=stage in removing) for stage in stages}
    for parent in [parent for stage in stages if kinds[stage] for _, parent in stage.moving_parents]:
        kinds[parent] = kinds[parent] or [UPDATED]  # its rows have to be found, also if they are not chosen
    await check_rights(session, {stage.table: each for stage, each in kinds.items()})
    writing = [stage for stage in stages if kinds[stage]]
    for stage in writing:
        check_types(stage, sources[stage].table, whole_rows=kinds[stage] != [UPDATED])
    await find_strangers(live, writing, await _load_lineage(session, scope, writing), scope.later)
    for stage in stages:
        if kinds[stage]:
            stage.gone |= stage.replaced & stage.rows[UPDATED]
            await locate(session, stage)
        if scope.restore:
            await chosen_rows.take_live_as_after(live, stage)
            await count_rows(session, stage)
            await find_reassigned(session, stage)
            await chosen_rows.add_newer_children(session, stage)
        await chosen_rows.leave_out_erased(session, stage, rules)
    replaced = [stage for stage, images in sources.items() if images.emptied or images.table.oid != stage.table.oid]
    return PreparedStages(stages, removing, replaced, [*notes, *_notes(scope, stages, removing)])


async def _load_lineage(session: UndoSession, scope: WriteScope, stages: Sequence[StageTable]) -> Lineage:
    """Stage the past rows of these tables and of their ancestors, and return the rows' numbers by their addresses."""
    needed = {table for stage in stages for table in stage.table.with_ancestors}
    tables = {
        images: table
        for images in scope.lineage.tables.values()
        if (table := scope.catalog.counterpart(images.table)) and table in needed
    }
    if tables:
        await check_rights(session, dict.fromkeys(tables.values(), (UNTOUCHED,)))
    return {
        await load_stage(session, images, table, "threefold_past"): scope.lineage.numbers[images.table.name]
        for images, table in tables.items()
    }


async def _separate_tenants(session: UndoSession, stages: Sequence[StageTable]) -> None:
    """Make each table's triggers search its own schema first, if several staged tables have the same name."""
    if len({stage.table.relation for stage in stages}) < len(stages):
        path = await session.value("SHOW search_path")
        for stage in stages:
            stage.search_path = f"{identifier(stage.table.schema)}, {path}"


def _kinds(stage: StageTable, *, remove: bool) -> list[str]:
    """Return the kinds of changes that the write takes back in one table. Inserts count only with ``remove``."""
    return [kind for kind in (UPDATED, DELETED, INSERTED) if stage.chosen(kind) and (remove or kind != INSERTED)]


def _notes(scope: WriteScope, stages: Sequence[StageTable], removing: Sequence[StageTable]) -> Iterator[str]:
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


def _dropped_columns(past: UserTable, live: UserTable) -> str:
    """Name for a note the columns that the table had then and has no longer. Returns "" if there are none."""
    kept = {column.name for column in same_columns(past, live).values()}
    gone = ", ".join(name for name in past.columns if name not in kept)
    return gone and f"{gone} of {live.name}"


async def check_rights(session: UndoSession, kinds: Mapping[UserTable, Collection[str]]) -> None:
    """Raise LacksPrivileges unless the role can take back the changes that ``kinds`` names for each table.

    No GRANT is proposed for a replication role: the password of Threefold's own role is stored, so it must not write.
    """
    ((role, database, temporary, replicates),) = await session.rows(_ROLE)
    needed = _needed(kinds)
    grants = [] if temporary else [f"TEMPORARY ON DATABASE {identifier(database)}"]
    grants += sorted(
        {f"USAGE ON SCHEMA {identifier(each.schema)}" for each in needed if "USAGE" not in each.privileges}
    )
    for table, privileges in needed.items():
        if missing := privileges - table.privileges:
            grants.append(f"{', '.join(sorted(missing))} ON {table.sql}")
    if grants:
        statements = " ".join(f"GRANT {grant} TO {identifier(role)};" for grant in grants)
        more = f", and {len(grants) - 1} more" if len(grants) > 1 else ""
        message = f"role {role} lacks privileges: {grants[0]}{more}"
        remedy = f"run in database {database}: {statements}"
    elif hidden := [table.name for table in needed if table.row_security]:
        message = f"row-level security hides rows of {', '.join(hidden)} from role {role}"
        remedy = f"run: ALTER ROLE {identifier(role)} BYPASSRLS;"
    else:
        return
    raise LacksPrivileges(message, role=await _able_role(session, needed), remedy="" if replicates else remedy)


async def _able_role(session: UndoSession, needed: Mapping[UserTable, set[str]]) -> str:
    """Return the name of a role that can log in and has the ``needed`` privileges, to propose it, or ""."""
    pairs = [(table.oid, privilege) for table, privileges in needed.items() for privilege in privileges]
    return await session.value(_ABLE_ROLE, [oid for oid, _ in pairs], [privilege for _, privilege in pairs]) or ""


def _needed(kinds: Mapping[UserTable, Collection[str]]) -> dict[UserTable, set[str]]:
    """Return the privileges that are needed on each table to take back these kinds of changes.

    Removing created rows also needs SELECT on the tables that reference them.
    """
    needed: dict[UserTable, set[str]] = defaultdict(set)
    for table, changes in kinds.items():
        for kind in changes:
            needed[table] |= _NEEDED[kind]
        for key in table.referrers if INSERTED in changes else ():
            needed[key.child].add("SELECT")
    return needed
