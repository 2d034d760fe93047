"""Stores the files of imports in the database, in chunks: the upload, and the bad and skipped rows that are sent back.

The files hold personal data. An upload is deleted when it is imported or cancelled, and after a day. The rows that are
sent back are deleted after 30 days. An erasure deletes all files.
"""

from __future__ import annotations

import asyncio
import csv
import io
import json
import tempfile
import zlib
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from itertools import groupby
from typing import IO, Final
from uuid import UUID

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import log_event
from threefold_crm.exchange import column_names, import_cells
from threefold_crm.exchange.csv_reading import CsvSheet
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.exchange.table_layout import TableRow
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Connection, Tx
from threefold_crm.sql.crm_database import Database

CHUNK_BYTES: Final = 2**20
KEPT_DAYS: Final = 30
KEPT: Final = timedelta(days=KEPT_DAYS)
UPLOAD: Final = "upload"
ROW_FILES: Final = {"bad": "bad-rows", "skip": "skipped-rows"}  # by verdict
_EXPIRY_INTERVAL_S: Final = 600

# Unfinished imports include those with the status 'running', which may have been interrupted. An import that is really
# running has read its file already and sets its own status.
_EXPIRE: Final = f"""
    UPDATE crm.imports SET status = 'cancelled', data = NULL, finished_at = now(), header = '{{}}', mapping = '{{}}'
    WHERE data IS NOT NULL AND created_at < now() - interval '1 day';
    WITH old AS (SELECT id FROM crm.imports WHERE finished_at < now() - interval '{KEPT_DAYS} days'),
         files AS (DELETE FROM crm.import_chunks WHERE import_id IN (SELECT id FROM old))
    DELETE FROM crm.import_records WHERE import_id IN (SELECT id FROM old)
"""  # noqa: S608 - constants


async def store(tx: Tx, import_id: UUID, name: str, file: IO[bytes]) -> None:
    file.seek(0)
    number = 0
    while data := await asyncio.to_thread(_next_chunk, file):
        await tx.connection.execute(
            "INSERT INTO crm.import_chunks (import_id, file, number, data) VALUES (%s, %s, %s, %b)",
            [import_id, name, number, data],
        )
        number += 1


def _next_chunk(file: IO[bytes]) -> bytes:
    data = file.read(CHUNK_BYTES)
    return zlib.compress(data, 1) if data else b""


async def chunk(connection: Connection, import_id: UUID, name: str, number: int) -> bytes:
    """One piece of a file; empty after the last piece."""
    cursor = await connection.execute(
        "SELECT data FROM crm.import_chunks WHERE import_id = %s AND file = %s AND number = %s",
        [import_id, name, number],
        binary=True,
    )
    if row := await cursor.fetchone():
        return await asyncio.to_thread(zlib.decompress, row["data"])
    if name != UPLOAD:
        return b""
    cursor = await connection.execute(
        "SELECT substring(data FROM %s FOR %s) AS data FROM crm.imports WHERE id = %s",
        [number * CHUNK_BYTES + 1, CHUNK_BYTES, import_id],
        binary=True,
    )
    data: bytes | None = (await cursor.fetchall())[0]["data"]
    if data is None:
        raise Conflict("the file of this import was deleted", hint="upload it again")
    return data


async def load(connection: Connection, import_id: UUID, file: IO[bytes]) -> None:
    """Copy the upload to a local file."""
    number = 0
    while data := await chunk(connection, import_id, UPLOAD, number):
        await asyncio.to_thread(file.write, data)
        number += 1


async def delete_rows(tx: Tx, import_id: UUID) -> None:
    await tx.connection.execute(
        "DELETE FROM crm.import_chunks WHERE import_id = %s AND file <> %s", [import_id, UPLOAD]
    )


async def store_rows(
    tx: Tx,
    import_id: UUID,
    name: str,
    upload: tuple[Iterator[list[TableRow]], CsvSheet],
    reasons: AsyncIterator[list[RowError]],
) -> None:
    """Store the records of the upload that have a reason, as a file that can be corrected and imported.

    ``upload`` yields the rows of each record.
    """
    with tempfile.TemporaryFile("w+", encoding="utf-8") as listed, tempfile.TemporaryFile() as out:
        async for batch in reasons:
            for number, several in groupby(batch, lambda reason: reason.row):
                listed.write(json.dumps([number, "; ".join(map(_sentence, several))]) + "\n")
        listed.seek(0)
        await asyncio.to_thread(_write_rows, *upload, map(json.loads, listed), out)
        await store(tx, import_id, name, out)


def _sentence(reason: RowError) -> str:
    return (f"{reason.column}: " if reason.column else "") + reason.what + (f" ({reason.hint})" if reason.hint else "")


def _write_rows(
    records: Iterator[list[TableRow]], sheet: CsvSheet, reasons: Iterator[tuple[int, str]], out: IO[bytes]
) -> None:
    text = io.TextIOWrapper(out, "utf-8-sig", errors="replace", newline="")
    # All cells are quoted, so that a spreadsheet that expects another delimiter cannot split a formula off a cell.
    writer = csv.writer(text, delimiter=sheet.delimiter, quoting=csv.QUOTE_ALL)
    own = len(column_names.ERROR_COLUMNS)
    start = own if sheet.header[:own] == column_names.ERROR_COLUMNS else 0  # the upload is such a file
    writer.writerow([*column_names.ERROR_COLUMNS, *map(import_cells.escape_raw, sheet.header[start:])])
    for number, reason in reasons:
        for row in next(rows for rows in records if rows[0].number == number):
            why = reason if row.number == number else f"continues row {number}"
            writer.writerow([import_cells.escape(why), row.number, *map(import_cells.escape_raw, row.cells[start:])])
    text.detach()


async def expire(tx: Tx) -> None:
    """Delete old files, and what the undo of old imports needed."""
    await tx.connection.execute(_EXPIRE.encode())


async def expire_regularly(database: Database, clock: Clock) -> None:
    """Loop: runs `expire`."""
    while True:
        await clock.sleep(_EXPIRY_INTERVAL_S)
        try:
            async with database.write(SYSTEM) as tx:
                await expire(tx)
        except ThreefoldError as error:
            log_event("old import files were not deleted", reason=error.message)
