"""Imports: upload a file, map its columns, check it without writing, import it, and undo it.

One transaction imports the rows: all or none, or the good ones if the option ``bad_rows`` is "skip". The file is
streamed in every step, so memory does not depend on its size. Errors name the row and the column and never quote a
cell, because they are stored.
"""

from __future__ import annotations

import asyncio
import io
import tempfile
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import asdict
from typing import Any, Final
from uuid import UUID

from psycopg import sql
from psycopg.types.json import Jsonb

from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold_crm.exchange import (
    file_kinds,
    file_reading,
    import_choices,
    import_files,
    import_kinds,
    import_plan,
    import_rules,
    import_undo,
)
from threefold_crm.exchange.column_mapping import Column
from threefold_crm.exchange.file_reading import OpenedFile
from threefold_crm.exchange.import_choices import Configured, ImportChoices, fields_of, sheet_of
from threefold_crm.exchange.import_kinds import TICKETS, OpenValues
from threefold_crm.exchange.import_load import ImportLoader
from threefold_crm.exchange.import_plan import LISTED, ImportPlan, Progress
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.exchange.import_values import RowFormat
from threefold_crm.exchange.ticket_import import TicketLoader, TicketPlan
from threefold_crm.exchange.value_counts import key_of
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql.crm_database import Database

_running: set[asyncio.Task[Row]] = set()  # the event loop holds only weak references to tasks
_LISTED_COLUMNS: Final = (
    "id, kind, filename, status, encoding, delimiter, header, mapping, duplicates, rows, done, created, updated,"
    " skipped, faulty, created_at, created_by, finished_at, source, accounts_created, undone_at, undone_by,"
    " CASE WHEN undone_at IS NULL AND undo_until > now() THEN undo_until END AS undo_until,"
    " CASE WHEN progress_at > now() - interval '1 minute' THEN phase ELSE '' END AS phase"
)
_COLUMNS: Final = (
    f"{_LISTED_COLUMNS}, faults, columns, header_row, options, file_notes || notes AS notes, passed_over,"  # noqa: S608
    """ '{"opt_outs_removed": 0, "removed_opt_outs": []}' || undo AS undo,"""
    " coalesce(value_columns, '[]') AS value_columns,"
    " ARRAY(SELECT file FROM crm.import_chunks c WHERE c.import_id = imports.id AND number = 0 AND file <> 'upload'"
    f" AND (finished_at IS NULL OR finished_at > now() - interval '{import_files.KEPT_DAYS} days') ORDER BY 1) AS files"
)
_NO_TIMEOUT: Final = "SET LOCAL statement_timeout = 0; SET LOCAL idle_in_transaction_session_timeout = '15min'"
_NO_RESULT: Final = {
    **dict.fromkeys(("created", "updated", "skipped", "faulty", "accounts_created"), 0),
    "notes": [],
    "finished_records": [],
}
_JSON_COLUMNS: Final = (
    *("columns", "mapping", "options", "faults", "passed_over", "undo"),
    *("value_counts", "answers", "value_columns", "finished_records"),
)
_PROGRESS_INTERVAL_S: Final = 1.0


def _no_progress(_phase: str, _done: int) -> None:
    pass


async def upload(tx: Tx, kind: RecordType, filename: str, file: OpenedFile | bytes) -> Row:
    """Store a file and propose a field for each column. Raises Invalid for a file that is no table."""
    permissions.check(tx.actor, permissions.Permission.BULK, kind.name)
    opened = await asyncio.to_thread(file_reading.open_file, io.BytesIO(file)) if isinstance(file, bytes) else file
    sheet, import_id = opened.sheet, tx.new_id()
    columns = await asyncio.to_thread(import_kinds.propose, kind, sheet.header, opened.sample)
    await import_files.expire(tx)
    tx.bulky = True
    small = opened.file.seek(0, io.SEEK_END) <= import_files.CHUNK_BYTES
    opened.file.seek(0)
    await tx.connection.execute(
        "INSERT INTO crm.imports (id, kind, filename, encoding, delimiter, header, header_row, mapping, data)"
        " VALUES (%s, %s, %s, %s, %s, %s, %s, '{}', %b)",
        [
            import_id,
            kind.name,
            "".join(filter(str.isprintable, filename))[:200],
            sheet.encoding,
            sheet.delimiter,
            list(sheet.header),
            sheet.header_row,
            opened.file.read() if small else b"",
        ],
    )
    if not small:
        await import_files.store(tx, import_id, import_files.UPLOAD, opened.file)
    found = {"source": opened.source, "rows": opened.rows, "file_notes": opened.notes}
    return await _update(tx, import_id, {**found, **import_choices.stored_columns(sheet.header, columns)})


async def imports(connection: Connection, actor: Actor, limit: int = 50) -> list[Row]:
    """The last imports, newest first, without their details."""
    permissions.check(actor, permissions.Permission.BULK)
    cursor = await connection.execute(
        f"SELECT {_LISTED_COLUMNS} FROM crm.imports ORDER BY created_at DESC, id DESC LIMIT %s".encode(),  # noqa: S608
        [limit],
    )
    return await cursor.fetchall()


async def get(connection: Connection, actor: Actor, import_id: UUID) -> Row:
    permissions.check(actor, permissions.Permission.BULK)
    cursor = await connection.execute(
        f"SELECT {_COLUMNS} FROM crm.imports WHERE id = %s".encode(),  # noqa: S608 - the columns are ours
        [import_id],
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("import not found")
    if row["columns"] is None:  # an import of an earlier version, or a cancelled one
        header = row["header"]
        named = {name: target for name, target in row["mapping"].items() if name in header}
        row["columns"] = [asdict(Column(each)) for each in import_rules.by_position(header, named, [""] * len(header))]
    return {**row, "options": import_kinds.options_with_defaults(row["options"])}


async def preview(connection: Connection, actor: Actor, import_id: UUID) -> list[list[str]]:
    """The first rows of the file, to help with mapping the columns."""
    return await import_choices.sample(connection, await get(connection, actor, import_id))


async def former_id(connection: Connection, issue: UUID) -> str | None:
    """The ID that an imported issue had in the other program."""
    cursor = await connection.execute("SELECT number FROM crm.imported_tickets WHERE query_id = %s", [issue])
    return row["number"] if (row := await cursor.fetchone()) else None


async def finished_records(connection: Connection, import_id: UUID) -> list[Row]:
    """Return the first records of the last check, as the import would save them (import_plan.py)."""
    cursor = await connection.execute("SELECT finished_records FROM crm.imports WHERE id = %s", [import_id])
    return (await cursor.fetchall())[0]["finished_records"] or []


async def _configured(tx: Tx, import_id: UUID, choices: ImportChoices | None) -> Configured:
    """Lock an unfinished import, apply the choices, and count the values of its file."""
    row = await _lock(tx, import_id)
    tx.bulky = True
    await tx.connection.execute(_NO_TIMEOUT)
    return await import_choices.apply(tx, row, choices or ImportChoices(), reads_file=True)


async def dry_run(
    tx: Tx, import_id: UUID, choices: ImportChoices | None = None, progress: Progress = _no_progress
) -> Row:
    """Check the file without writing records. Stores the choices, the counts and the faults."""
    configured = await _configured(tx, import_id, choices)
    if faults := [asdict(each) for each in import_kinds.open_faults(configured.row)]:
        await import_files.delete_rows(tx, import_id)
        result: dict[str, Any] = {**_NO_RESULT, "status": "refused", "faults": faults, "passed_over": []}
    else:
        result = await _process(tx, configured.row, progress, write=False)
    return await _update(tx, import_id, {**configured.changes, **result, "done": 0, "phase": ""})


async def run(tx: Tx, import_id: UUID, choices: ImportChoices | None = None, progress: Progress = _no_progress) -> Row:
    """Import the rows. If bad rows are not to be skipped and there is one, the status is 'refused' instead."""
    configured = await _configured(tx, import_id, choices)
    import_kinds.refuse_open_points(configured.row)
    import_kinds.refuse_open_values(configured.row)
    await tx.connection.execute("SELECT set_config('crm.reason', 'import', true)")
    result = await _process(tx, configured.row, progress, write=True) | {"done": 0, "phase": ""}
    if result["status"] == "done":
        await import_choices.remember_answers(tx, import_id, configured.survey)
        until = tx.now + import_files.KEPT
        result |= {"done": result["rows"], "data": None, "finished_at": tx.now, "undo_until": until}
    return await _update(tx, import_id, {**configured.changes, **result})


async def _process(tx: Tx, row: Row, progress: Progress, *, write: bool) -> dict[str, Any]:
    sheet = sheet_of(row)
    planner, loader = (TicketPlan, TicketLoader) if row["kind"] == TICKETS else (ImportPlan, ImportLoader)
    plan = planner(tx, await _reading(tx.connection, row))
    with tempfile.TemporaryFile() as file:
        await import_files.load(tx.connection, row["id"], file)
        await plan.copy(file, sheet, progress)
        await plan.decide()
        counts, losses = await plan.counts(), await plan.unaccepted_losses()
        refused = bool(losses) or (counts["faulty"] > 0 and row["options"]["bad_rows"] == "refuse")
        records = []
        if write and not refused:
            await loader(plan, row["id"]).write(progress)
        else:
            records = await import_plan.finished_records(plan, loader(plan, row["id"]).planned_records())
        await import_files.delete_rows(tx, row["id"])
        for verdict, many in (("bad", counts["faulty"]), ("skip", counts["skipped"])):
            if many:
                name = import_files.ROW_FILES[verdict]
                await import_files.store_rows(
                    tx, row["id"], name, (plan.records(file, sheet), sheet), plan.reasons(verdict)
                )
    skipped = [(each.row, each.what) for each in await _first(plan, "skip")] if counts["skipped"] else []
    return {
        **counts,
        "status": "refused" if refused else "done" if write else "checked",
        "faults": [asdict(each) for each in [*losses, *(await _first(plan, "bad") if counts["faulty"] else [])]],
        "passed_over": [{"row": at, "why": why} for at, why in sorted([*plan.passed, *skipped][:LISTED])],
        "notes": [*await plan.notes(), *_column_notes(row)],
        "finished_records": records,
    }


async def _reading(connection: Connection, row: Row) -> RowFormat:
    fields = fields_of(row)
    staff = await _staff(connection) if {"owner", "author"} & set(fields) else {}
    meanings = {
        column["at"]: {key_of(each["value"]): each["meaning"] for each in column["values"] if each["meaning"]}
        for column in row["value_columns"]
    }
    kind = RECORD_TYPES[row["kind"]]
    return RowFormat(kind, row["header"], fields, row["duplicates"], row["source"], row["options"], staff, meanings)


def _column_notes(row: Row) -> list[str]:
    held, wanted = file_kinds.held(row["header"]), file_kinds.IMPORTED[row["kind"]]
    is_other = held not in ("", wanted) and (held not in ("contacts", "companies") or wanted == "companies")
    notes = [f"The file seems to hold {held}. Only {wanted} are taken from it."] if is_other else []
    remembered = [
        column["column"]
        for column in row["value_columns"]
        if row["columns"][column["at"]]["field"] and any(each["basis"] == "remembered" for each in column["values"])
    ]
    return notes + ImportPlan.column_note(remembered, "These columns are read by the answers of an earlier import")


async def _first(plan: ImportPlan, verdict: str) -> list[RowError]:
    found: list[RowError] = []
    async for batch in plan.reasons(verdict):
        found += batch
        if len(found) >= LISTED:
            break
    return found[:LISTED]


async def _staff(connection: Connection) -> dict[str, UUID]:
    cursor = await connection.execute(
        "SELECT key, min(id::text)::uuid AS id FROM crm.users, unnest(ARRAY[id::text, email, full_name]) key"
        " WHERE role <> 'customer' AND deleted_at IS NULL GROUP BY key HAVING count(DISTINCT id) = 1"
    )
    return {row["key"].casefold(): row["id"] for row in await cursor.fetchall()}


async def undo(tx: Tx, import_id: UUID, progress: Progress = _no_progress) -> Row:
    """Reverse an import. Raises Conflict if it is not imported, is already undone, or is too old."""
    row = await _lock(tx, import_id)
    check_undoable(row)
    tx.bulky = True
    await tx.connection.execute(f"{_NO_TIMEOUT}; SELECT set_config('crm.reason', 'undo of an import', true)".encode())
    result = await import_undo.reverse(tx, import_id, progress)
    await import_choices.forget_answers(tx, import_id)
    ended = {"undone_at": tx.now, "undone_by": tx.actor.user, "phase": ""}
    return await _update(tx, import_id, {"undo": result, "done": row["rows"], **ended})


def check_undoable(row: Row) -> None:
    if row["status"] != "done":
        raise Conflict("nothing was imported from this file", hint="cancel the import to delete the file")
    if row["undone_at"] is not None:
        raise Conflict("this import is already undone", hint="restore single records from the recycle bin")
    if row["undo_until"] is None:
        hint = "delete the records from their list, or restore values from their history"
        raise Conflict(f"this import cannot be undone: that is possible for {import_files.KEPT_DAYS} days", hint=hint)


async def cancel(tx: Tx, import_id: UUID) -> Row:
    """Cancel an import and delete its file."""
    row = await _lock(tx, import_id)
    if row["status"] in ("done", "cancelled"):
        raise Conflict(f"this import is {row['status']}", hint="upload the file again")
    return await _update(tx, import_id, {"status": "cancelled", "data": None, "finished_at": tx.now})


async def announce(tx: Tx, import_id: UUID, action: str, choices: ImportChoices | None = None) -> Row:
    """Store the choices and show the import as busy, before `start` begins the action."""
    if action == "undo":
        check_undoable(await _lock(tx, import_id))
        changes: dict[str, Any] = {"phase": "undoing"}
    else:
        configured = await import_choices.apply(
            tx, await _lock(tx, import_id), choices or ImportChoices(), reads_file=False
        )
        changes = configured.changes | {"status": "running", "phase": "checking"}
    return await _update(tx, import_id, {**changes, "done": 0, "progress_at": tx.now})


async def run_in_own_transaction(
    database: Database, clock: Clock, actor: Actor, import_id: UUID, action: str = "run"
) -> Row:
    """Run, check or undo an import. `get` returns its progress. An error is stored in the import's status."""
    state = ("undoing" if action == "undo" else "checking", 0)

    def progress(phase: str, done: int) -> None:
        nonlocal state
        state = phase, done

    async def report() -> None:
        while True:
            await clock.sleep(_PROGRESS_INTERVAL_S)
            try:
                await note_progress(database, actor, import_id, *state)
            except ThreefoldError as error:
                log_event("the progress of an import was not stored", reason=error.message)

    try:
        async with database.write(actor) as tx:
            reporter = asyncio.create_task(report())
            try:
                if action == "undo":
                    return await undo(tx, import_id, progress)
                return await (dry_run if action == "check" else run)(tx, import_id, None, progress)
            finally:
                await cancel_and_wait(reporter)
    except Exception as error:
        if not isinstance(error, _Busy):
            await _mark_failed(database, actor, import_id, error)
        raise


def start(
    run: Callable[[Actor, UUID, str], Coroutine[Any, Any, Row]], actor: Actor, import_id: UUID, action: str = "run"
) -> asyncio.Task[Row]:
    """Start "run", "check" or "undo" in a background task, because a large file takes longer than a client waits."""
    task = asyncio.create_task(run(actor, import_id, action))
    _running.add(task)
    task.add_done_callback(_ended)
    return task


def _ended(task: asyncio.Task[Row]) -> None:
    _running.discard(task)
    if task.cancelled():
        return
    error = task.exception()
    if isinstance(error, ThreefoldError):  # the import's status holds the error
        log_event("an import failed", reason=error.message)
    elif error is not None:
        log_event("an import stopped with an unexpected error", level="error", exc_info=error)


async def fail_interrupted(tx: Tx) -> int:
    """Mark interrupted imports as failed: their status is 'running', but no process holds their lock.

    Returns their number.
    """
    cursor = await tx.connection.execute(_FAIL_INTERRUPTED, [Jsonb([asdict(RowError(0, "", *_INTERRUPTED))])])
    return cursor.rowcount


_INTERRUPTED: Final = ("the server stopped during the import; nothing was imported", "run the import again")
_FAIL_INTERRUPTED: Final = """
    WITH running AS MATERIALIZED (SELECT id FROM crm.imports WHERE status = 'running')
    UPDATE crm.imports i SET status = 'failed', done = 0, phase = '', faults = %s FROM running r
    WHERE i.id = r.id AND pg_try_advisory_xact_lock(hashtextextended(r.id::text, 7))
"""


async def note_progress(database: Database, actor: Actor, import_id: UUID, phase: str, done: int) -> None:
    """Store the progress of a running import.

    Skips the update if the import's own transaction has locked its row, because that transaction waits for this one.
    """
    async with database.write(actor) as tx:
        await tx.connection.execute(
            "UPDATE crm.imports SET status = CASE status WHEN 'done' THEN status ELSE 'running' END, phase = %(phase)s,"
            " done = least(%(done)s, rows), progress_at = now()"
            " WHERE id = (SELECT id FROM crm.imports WHERE id = %(id)s AND status <> 'cancelled'"
            " AND (status = 'done') = (%(phase)s = 'undoing') FOR NO KEY UPDATE SKIP LOCKED)",
            {"phase": phase, "done": done, "id": import_id},
        )


class _Busy(Conflict):
    """Another transaction works on the import."""


async def _lock(tx: Tx, import_id: UUID) -> Row:
    """Lock an import and return its row. Raises Conflict if it is running.

    An advisory lock shows that an import is running. It ends with the transaction, while a status would remain after a
    crash.
    """
    lock = await tx.connection.execute(
        "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, 7)) AS it", [str(import_id)]
    )
    if not (await lock.fetchall())[0]["it"]:
        raise _Busy("this import is already running", hint="wait until it has finished")
    row = await get(tx.connection, tx.actor, import_id)
    permissions.check(tx.actor, permissions.Permission.BULK, row["kind"])
    return row


async def _update(tx: Tx, import_id: UUID, changes: Mapping[str, Any]) -> Row:
    statement = sql.SQL("UPDATE crm.imports SET {} WHERE id = %(id)s").format(
        sql.SQL(", ").join(sql.SQL("{} = {}").format(sql.Identifier(name), sql.Placeholder(name)) for name in changes)
    )
    values = {name: Jsonb(value) if name in _JSON_COLUMNS else value for name, value in changes.items()}
    await tx.connection.execute(statement, {**values, "id": import_id})
    tx.changed.add(RecordChange("imports", import_id))
    return await get(tx.connection, tx.actor, import_id)


async def _mark_failed(database: Database, actor: Actor, import_id: UUID, error: Exception) -> None:
    what = error.message if isinstance(error, ThreefoldError) else "unexpected error; see the CRM's log"
    if isinstance(error, Invalid) and error.fields:
        what += ": " + "; ".join(f"{name}: {why}" for name, why in error.fields.items())
    hint = error.hint if isinstance(error, ThreefoldError) and not isinstance(error, OpenValues) else ""
    async with database.write(actor) as tx:
        await tx.connection.execute(
            "UPDATE crm.imports SET status = 'failed', done = 0, phase = '', faults = %s"
            " WHERE id = %s AND status NOT IN ('done', 'cancelled')",
            [Jsonb([asdict(RowError(0, "", what, hint))]), import_id],
        )
        await tx.connection.execute(
            "UPDATE crm.imports SET phase = '', done = rows, notes = notes || %s::text"
            " WHERE id = %s AND phase = 'undoing'",
            [f"An attempt to undo the import failed: {what}.", import_id],
        )
