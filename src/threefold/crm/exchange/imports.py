"""CSV imports: upload a file, map its columns, check it without writing, and import it.

One transaction imports all rows or none. COPY loads them into a temporary table, where SQL statements check and insert
all rows at once (import_rules.py). Python handles single rows only to parse the file. Errors name the row and the
column and never quote a cell, because they are stored.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import asdict
from itertools import islice
from typing import Any, Final, cast
from uuid import UUID

from psycopg.types.json import Jsonb

from threefold.crm.exchange import csv_reading, import_rules
from threefold.crm.exchange.csv_reading import RowError, Sheet
from threefold.crm.exchange.import_load import FAULTS_KEPT, ImportLoader, Progress
from threefold.crm.model import permissions
from threefold.crm.model.actor import Actor
from threefold.crm.model.errors import Conflict, Invalid
from threefold.crm.model.record_types import RECORD_TYPES, RecordType
from threefold.crm.request_context import Change, Connection, Row, Tx
from threefold.crm.sql.database import Database
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, ThreefoldError

_log = logging.getLogger(__name__)
_running: set[asyncio.Task[Row]] = set()  # the event loop holds only weak references to tasks
_COLUMNS: Final = (
    "id, kind, filename, status, encoding, delimiter, header, mapping, duplicates, rows, done, created, updated,"
    " skipped, faulty, faults, created_at, created_by, finished_at"
)


async def upload(
    tx: Tx, kind: RecordType, filename: str, data: bytes, *, encoding: str = "", delimiter: str = ""
) -> Row:
    """Store a file and map its columns by their names. Raises Invalid for a file that is no CSV table."""
    permissions.check(tx.actor, permissions.Permission.BULK, kind.name)
    known = import_rules.words(kind)
    sheet = await asyncio.to_thread(csv_reading.open_sheet, data, encoding, delimiter)
    mapping = csv_reading.map_columns(sheet.header, known)
    await tx.connection.execute(_DELETE_OLD_FILES)
    tx.bulky = True
    cursor = await tx.connection.execute(
        f"INSERT INTO crm.imports (id, kind, filename, encoding, delimiter, header, mapping, data)"  # noqa: S608 - ours
        f" VALUES (%s, %s, %s, %s, %s, %s, %s, %b) RETURNING {_COLUMNS}",
        [
            tx.new_id(),
            kind.name,
            filename[:200],
            sheet.encoding,
            sheet.delimiter,
            list(sheet.header),
            Jsonb(mapping),
            data,
        ],
    )
    row = (await cursor.fetchall())[0]
    tx.changed.add(Change("imports", row["id"]))
    return row


async def imports(connection: Connection, actor: Actor, limit: int = 50) -> list[Row]:
    """The last imports, newest first, without their faults."""
    permissions.check(actor, permissions.Permission.BULK)
    shown = _COLUMNS.replace(" faults,", "")
    cursor = await connection.execute(
        f"SELECT {shown} FROM crm.imports ORDER BY created_at DESC, id DESC LIMIT %s".encode(),  # noqa: S608 - ours
        [limit],
    )
    return await cursor.fetchall()


async def get(connection: Connection, actor: Actor, import_id: UUID) -> Row:
    permissions.check(actor, permissions.Permission.BULK)
    cursor = await connection.execute(
        f"SELECT {_COLUMNS} FROM crm.imports WHERE id = %s",  # noqa: S608 - the columns are ours
        [import_id],
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("import not found")
    return row


async def preview(connection: Connection, actor: Actor, import_id: UUID, many: int = 5) -> list[list[str]]:
    """The first rows of the file, to help with mapping the columns."""
    row = await get(connection, actor, import_id)
    sheet = await _sheet(connection, row)
    return [cells for _, cells in islice(csv_reading.rows(sheet, []), many)]


async def dry_run(
    tx: Tx, import_id: UUID, mapping: Mapping[str, str] | None = None, duplicates: str | None = None
) -> Row:
    """Check the file without writing records. Stores the mapping, the counts and the faults."""
    row = await _begin(tx, import_id, mapping, duplicates)
    tx.bulky = True
    result = await _process(tx, row, write=False)
    return await _store_result(tx, row, "refused" if result["faulty"] else "checked", result)


async def run(
    tx: Tx,
    import_id: UUID,
    mapping: Mapping[str, str] | None = None,
    duplicates: str | None = None,
    progress: Progress | None = None,
) -> Row:
    """Import all rows in the transaction. If one row has a fault, nothing is imported and the status is 'refused'."""
    row = await _begin(tx, import_id, mapping, duplicates)
    tx.bulky = True
    await tx.connection.execute("SET LOCAL statement_timeout = 0; SELECT set_config('crm.reason', 'import', true)")
    result = await _process(tx, row, write=True, progress=progress)
    status = "refused" if result["faulty"] else "done"
    tx.changed.add(Change("imports", import_id))
    return await _store_result(tx, row, status, result)


async def run_in_own_transaction(database: Database, clock: Clock, actor: Actor, import_id: UUID) -> Row:
    """Run an import in its own transaction. `get` returns its progress. An error is stored in the import's status."""
    reported_at = clock.monotonic()
    reports: set[asyncio.Task[None]] = set()

    def progress(done: int) -> None:
        nonlocal reported_at
        if not reports and clock.monotonic() - reported_at > 0.5:
            reported_at = clock.monotonic()
            task = asyncio.create_task(note_progress(database, actor, import_id, done))
            reports.add(task)
            task.add_done_callback(reports.discard)

    try:
        async with database.write(actor) as tx:
            row = await run(tx, import_id, progress=progress)
            await asyncio.gather(*reports, return_exceptions=True)
    except Exception as error:
        await asyncio.gather(*reports, return_exceptions=True)
        if not isinstance(error, Conflict):
            await _mark_failed(database, actor, import_id, error)
        raise
    return row


def start(run: Callable[[Actor, UUID], Coroutine[Any, Any, Row]], actor: Actor, import_id: UUID) -> asyncio.Task[Row]:
    """Run an import in a background task, because a large file takes longer than an HTTP client waits."""
    task = asyncio.create_task(run(actor, import_id))
    _running.add(task)
    task.add_done_callback(_ended)
    return task


def _ended(task: asyncio.Task[Row]) -> None:
    _running.discard(task)
    if task.cancelled():
        return
    error = task.exception()
    if isinstance(error, ThreefoldError):  # the import's status holds the error
        _log.info("an import failed: %s", error.message)
    elif error is not None:
        _log.error("an import stopped with an unexpected error", exc_info=error)


async def fail_interrupted(tx: Tx) -> int:
    """Mark interrupted imports as failed: their status is 'running', but no process holds their lock.

    Returns their number.
    """
    cursor = await tx.connection.execute(_FAIL_INTERRUPTED, [Jsonb([asdict(RowError(0, "", *_INTERRUPTED))])])
    return cursor.rowcount


_INTERRUPTED: Final = ("the server stopped during the import; nothing was imported", "run the import again")
_FAIL_INTERRUPTED: Final = """
    WITH running AS MATERIALIZED (SELECT id FROM crm.imports WHERE status = 'running')
    UPDATE crm.imports i SET status = 'failed', done = 0, faults = %s FROM running r
    WHERE i.id = r.id AND pg_try_advisory_xact_lock(hashtextextended(r.id::text, 7))
"""


async def note_progress(database: Database, actor: Actor, import_id: UUID, done: int) -> None:
    """Store the progress of a running import.

    Skips the update if the import's own transaction has locked its row, because that transaction waits for this one.
    """
    async with database.write(actor) as tx:
        await tx.connection.execute(
            "UPDATE crm.imports SET status = 'running', done = %s WHERE id ="
            " (SELECT id FROM crm.imports WHERE id = %s AND status <> 'done' FOR UPDATE SKIP LOCKED)",
            [done, import_id],
        )


async def cancel(tx: Tx, import_id: UUID) -> Row:
    """Cancel an import and delete its file."""
    row = await _begin(tx, import_id, None, None)
    cursor = await tx.connection.execute(
        f"UPDATE crm.imports SET status = 'cancelled', data = NULL, finished_at = now() WHERE id = %s"  # noqa: S608
        f" RETURNING {_COLUMNS}",
        [row["id"]],
    )
    return (await cursor.fetchall())[0]


async def _begin(tx: Tx, import_id: UUID, mapping: Mapping[str, str] | None, duplicates: str | None) -> Row:
    """Lock an import and return its row with the given changes. Raises Conflict if it is running or finished.

    An advisory lock shows that an import is running. It ends with the transaction, while a status would remain after a
    crash.
    """
    lock = await tx.connection.execute(
        "SELECT pg_try_advisory_xact_lock(hashtextextended(%s, 7)) AS it", [str(import_id)]
    )
    if not (await lock.fetchall())[0]["it"]:
        raise Conflict("this import is already running", hint="wait until it has finished")
    row = await get(tx.connection, tx.actor, import_id)
    permissions.check(tx.actor, permissions.Permission.BULK, row["kind"])
    if row["status"] in ("done", "cancelled"):
        raise Conflict(f"this import is {row['status']}", hint="upload the file again")
    return {
        **row,
        "mapping": dict(mapping if mapping is not None else row["mapping"]),
        "duplicates": duplicates or row["duplicates"],
    }


async def _process(tx: Tx, row: Row, *, write: bool, progress: Progress | None = None) -> dict[str, Any]:
    kind = RECORD_TYPES[row["kind"]]
    mapping: dict[str, str] = {column: target for column, target in row["mapping"].items() if target}
    import_rules.check_mapping(kind, tuple(row["header"]), mapping, row["duplicates"])
    sheet = await _sheet(tx.connection, row)
    faults: list[RowError] = []
    load = ImportLoader(tx, kind, mapping, row["duplicates"])
    rows = await load.copy(sheet, faults, progress)
    malformed = len(faults)
    await load.match()
    found, faulty = await load.faults()
    counts = await load.counts()
    result = {
        "rows": rows + malformed,
        "faulty": faulty + malformed,
        "faults": sorted([*faults, *found], key=_position),
        **counts,
    }
    if write and not result["faulty"]:
        await load.write()
    return result


def _position(fault: RowError) -> tuple[int, str]:
    return fault.row, fault.column


# Files of unfinished imports are deleted after a day, because they contain personal data. This includes imports with
# the status 'running', which may have been interrupted. An import that is really running has read its file already and
# will set its own status.
_DELETE_OLD_FILES: Final = """
    UPDATE crm.imports SET status = 'cancelled', data = NULL, finished_at = now()
    WHERE data IS NOT NULL AND created_at < now() - interval '1 day'
"""


async def _sheet(connection: Connection, row: Row) -> Sheet:
    cursor = await connection.execute("SELECT data FROM crm.imports WHERE id = %s", [row["id"]], binary=True)
    data = (await cursor.fetchall())[0]["data"]
    del cursor  # the cursor holds a second copy of the file
    if data is None:
        raise Conflict("the file of this import was deleted", hint="upload it again")
    return await asyncio.to_thread(csv_reading.open_sheet, data, row["encoding"], row["delimiter"])


async def _store_result(tx: Tx, row: Row, status: str, result: Mapping[str, Any]) -> Row:
    faults = [asdict(fault) for fault in cast("list[RowError]", result["faults"])[:FAULTS_KEPT]]
    cursor = await tx.connection.execute(
        f"""
        UPDATE crm.imports SET status = %(status)s, mapping = %(mapping)s, duplicates = %(duplicates)s, rows = %(rows)s,
            done = CASE WHEN %(status)s = 'done' THEN %(rows)s ELSE 0 END, created = %(created)s,
            updated = %(updated)s, skipped = %(skipped)s, faulty = %(faulty)s, faults = %(faults)s,
            data = CASE WHEN %(status)s = 'done' THEN NULL ELSE data END,
            finished_at = CASE WHEN %(status)s = 'done' THEN now() END
        WHERE id = %(id)s RETURNING {_COLUMNS}
        """.encode(),  # noqa: S608 - the columns are ours
        {
            **result,
            "status": status,
            "mapping": Jsonb(row["mapping"]),
            "duplicates": row["duplicates"],
            "faults": Jsonb(faults),
            "id": row["id"],
        },
    )
    return (await cursor.fetchall())[0]


async def _mark_failed(database: Database, actor: Actor, import_id: UUID, error: Exception) -> None:
    what = error.message if isinstance(error, ThreefoldError) else "unexpected error; see the CRM's log"
    if isinstance(error, Invalid) and error.fields:
        what += ": " + "; ".join(f"{name}: {why}" for name, why in error.fields.items())
    hint = error.hint if isinstance(error, ThreefoldError) else ""
    async with database.write(actor) as tx:
        await tx.connection.execute(
            "UPDATE crm.imports SET status = 'failed', done = 0, faults = %s WHERE id = %s AND status <> 'done'",
            [Jsonb([asdict(RowError(0, "", what, hint))]), import_id],
        )
