"""CSV export of a filtered and sorted list, streamed from the database.

A text that a spreadsheet would run as a formula or change, such as 007, gets a leading apostrophe. The import removes
it again, so an exported file can be imported without changes.
Money is in hundredths, times are in UTC, ids are separated by spaces, and telephone numbers by semicolons.
"""

from __future__ import annotations

import csv
import io
from collections.abc import AsyncIterator, Sequence
from datetime import date, datetime
from typing import Any, Final

from psycopg import sql

from threefold_crm.exchange import import_cells
from threefold_crm.model import list_query, opt_outs, permissions, phone_numbers
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import COMMON_FIELDS, RecordType
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql import repository

BOM: Final = "\ufeff".encode()
_BATCH_SIZE: Final = 1_000
# These columns come last, in this order, so that the columns of released versions keep their positions.
_ADDED: Final = ("number", "other_phones", opt_outs.NO_ADVERTISING, opt_outs.NO_CALLS, *opt_outs.SOURCE_FIELDS.values())


def columns_of(kind: RecordType, columns: Sequence[str] = ()) -> list[str]:
    """Check the requested columns. By default: the id, all fields of the record type, and the times of the changes."""
    if unknown := [name for name in columns if kind.field(name) is None]:
        raise Invalid("unknown column", {"columns": f"unknown column {unknown[0][:60]}"})
    if len(set(columns)) < len(columns):
        raise Invalid("duplicate column", {"columns": "must name each column once"})
    first = [field.name for field in kind.fields if field.name not in _ADDED]
    return list(columns) or [COMMON_FIELDS[0].name, *first, "created_at", "updated_at", *filter(kind.field, _ADDED)]


async def export(
    connection: Connection,
    actor: Actor,
    kind: RecordType,
    query: ListQuery,
    columns: Sequence[str] = (),
    *,
    bom: bool = False,
) -> AsyncIterator[bytes]:
    """Yield the CSV file in pieces. All rows are read in one transaction, so the file is consistent.

    The connection is in use until the last piece. ``query.limit`` and ``query.after`` are ignored. ``bom``: add a byte
    order mark, which some spreadsheet programs need to detect UTF-8.
    """
    permissions.check(actor, permissions.Permission.EXPORT, kind.name)
    selected = columns_of(kind, columns)
    which = repository.where(actor, kind, query)
    order = query.sort or kind.sort
    if problem := list_query.unsortable(kind, order):
        raise Invalid("invalid sort order", {"sort": problem})
    direction = sql.SQL("DESC" if order.startswith("-") else "ASC")
    statement = sql.SQL("SELECT {} FROM {} WHERE {} ORDER BY {} {} NULLS LAST, id {}").format(
        sql.SQL(", ").join(map(sql.Identifier, selected)),
        repository.table(kind.name),
        which.text,
        sql.Identifier(order.removeprefix("-")),
        direction,
        direction,
    )
    yield (BOM if bom else b"") + header_of(selected)
    async with connection.transaction(), connection.cursor(name="export") as cursor:
        await connection.execute("SET LOCAL statement_timeout = 0")
        cursor.itersize = _BATCH_SIZE
        await cursor.execute(statement, which.params)
        while rows := await cursor.fetchmany(_BATCH_SIZE):
            yield lines_of(rows, selected)


def header_of(columns: Sequence[str]) -> bytes:
    return _lines([columns])


def lines_of(rows: Sequence[Row], columns: Sequence[str]) -> bytes:
    return _lines([[_cell(row, name) for name in columns] for row in rows])


def _lines(rows: Sequence[Sequence[str]]) -> bytes:
    out = io.StringIO(newline="")
    csv.writer(out).writerows(rows)
    return out.getvalue().encode()


def _cell(row: Row, name: str) -> str:
    value: Any = row[name]
    if value is None:
        return ""
    if isinstance(value, str):
        return import_cells.escape(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, list):
        return import_cells.escape((phone_numbers.SEPARATOR if name == "other_phones" else " ").join(map(str, value)))
    return str(value)
