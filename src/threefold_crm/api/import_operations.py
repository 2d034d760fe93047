"""Imports: upload, dry run, import, progress, the rows that are sent back, and undo.

A small file is imported by the request that uploads it. A large file is uploaded with ``dry_run=true`` and started by a
second request, which returns immediately; the progress is read with GET.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime
from itertools import groupby
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint
from pydantic import Json
from starlette.responses import StreamingResponse

from threefold.kernel.errors import NotFound
from threefold_crm.api import models, params, replies, request_parsing
from threefold_crm.api.models import RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, Operation, Param, Raw, SuccessResponse, operation
from threefold_crm.api.settings_operations import Zone
from threefold_crm.crm_services import services_of
from threefold_crm.exchange import (
    csv_reading,
    file_kinds,
    file_reading,
    import_choices,
    import_files,
    import_kinds,
    import_rules,
    imports,
    value_questions,
)
from threefold_crm.exchange.import_choices import ImportChoices
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.request_context import Reply, Row, Tx

MAX_FILE_BYTES: Final = csv_reading.MAX_BYTES
_UNDO_WAIT_S: Final = 10.0
_FILE_TYPES: Final = ("text/csv", "text/vcard", "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet")
_TICKET_TYPES: Final = ("application/json", "application/x-ndjson", "application/xml", "text/xml", "application/zip")
_CSV_MEDIA: Final = "text/csv; charset=utf-8"
_OPTIONS: Final = {
    "bad_rows": "`refuse` (default): import all rows or none. `skip`: import the good rows.",
    "empty_cells": "In an update, `keep` (default) the value of the record, or `clear` it.",
    "decimal": "The decimal mark of amounts such as 1,234. Default: detect it from the whole column.",
    "dates": "The order of day and month in dates such as 03/04/2026. Default: detect it from the whole column.",
}
_OTHER_KIND: Final = "`refuse` (default) a file that holds another kind of records, or `import` what fits."
_INCOMPLETE: Final = "`refuse` (default) tickets that would lack their customer or their date, or `import` them."
_ASKED_OPTIONS: Final = {
    import_rules.NAMELESS_ROWS: "Rows of contacts with only an address or a number `continue` the contact above, or are"
    " `separate` contacts. Required if the import asks.",
    import_rules.SHARED_ADDRESSES: "Different names with one email address are `separate` contacts, or the `same` one."
    " Required if the import asks.",
}
_MEANINGS: Final = (
    'What the values of columns mean, as in `{"Newsletter": {"no": "no_advertising"}}`. `*` is any other value.'
    + "".join(f" For {topic}: `{'`, `'.join(each)}`." for topic, each in value_questions.MEANINGS.items())
)
_Meanings = dict[str, dict[str, str]]
_ZONE: Final = "The time zone of tickets' times that name none, such as Europe/Berlin. Default: that of the office."
_CURRENCY: Final = "The currency of amounts that have no sign, or one with several meanings such as `$`. Default: EUR."
_Currency = Annotated[str, Constraint(pattern="^[A-Za-z]{3}$", examples=["USD"])]
_MAX_FAULTS_IN_ERROR: Final = 50  # a dry run returns up to a thousand
_DELIMITERS: Final = {"comma": ",", "semicolon": ";", "tab": "\t", "bar": "|"}


class Map(RequestModel):
    """How to read the file. Omitted fields keep the detected or last given value."""

    mapping: Annotated[
        dict[str, Annotated[str, Constraint(max_length=60)]] | None,
        Constraint(
            default=None,
            max_length=csv_reading.MAX_COLUMNS,
            description="Column name: field name. An empty field name skips the column.",
        ),
    ]
    duplicates: Annotated[
        str | None,
        Constraint(
            default=None,
            pattern=f"^({'|'.join(import_rules.POLICIES)})$",
            description="How to handle a row whose record already exists.",
        ),
    ]
    columns: Annotated[
        list[Annotated[str, Constraint(max_length=60)]] | None,
        Constraint(
            default=None,
            max_length=csv_reading.MAX_COLUMNS,
            description="The field of each column, by position; empty skips the column. Replaces `mapping`.",
        ),
    ]
    bad_rows: Annotated[Literal["refuse", "skip"] | None, Constraint(default=None, description=_OPTIONS["bad_rows"])]
    empty_cells: Annotated[
        Literal["keep", "clear"] | None, Constraint(default=None, description=_OPTIONS["empty_cells"])
    ]
    decimal: Annotated[
        Literal["detect", "point", "comma"] | None, Constraint(default=None, description=_OPTIONS["decimal"])
    ]
    dates: Annotated[Literal["detect", "dmy", "mdy"] | None, Constraint(default=None, description=_OPTIONS["dates"])]
    other_kind: Annotated[Literal["refuse", "import"] | None, Constraint(default=None, description=_OTHER_KIND)]
    zone: Annotated[Zone | None, Constraint(default=None, description=_ZONE)]
    currency: Annotated[_Currency | None, Constraint(default=None, description=_CURRENCY)]
    incomplete: Annotated[Literal["refuse", "import"] | None, Constraint(default=None, description=_INCOMPLETE)]
    nameless_rows: Annotated[
        Literal["continue", "separate"] | None, Constraint(default=None, description=_ASKED_OPTIONS["nameless_rows"])
    ]
    shared_addresses: Annotated[
        Literal["separate", "same"] | None, Constraint(default=None, description=_ASKED_OPTIONS["shared_addresses"])
    ]
    meanings: Annotated[_Meanings | None, Constraint(default=None, description=_MEANINGS)]


class ImportFault(ResponseModel):
    """An error in one row, numbered as in a spreadsheet; row 0 means the whole file. It never quotes the cell."""

    row: int
    column: str
    what: str
    hint: str


class ListedImport(ResponseModel):
    id: UUID
    kind: str
    filename: str
    status: Literal["uploaded", "checked", "running", "done", "refused", "failed", "cancelled"]
    encoding: str
    delimiter: str
    header: list[str]
    mapping: dict[str, str]
    duplicates: str
    rows: int
    done: Annotated[int, Constraint(description="The number of rows processed so far.")]
    created: int
    updated: int
    skipped: int
    faulty: int
    created_at: datetime
    created_by: UUID | None
    finished_at: datetime | None
    source: Annotated[str, Constraint(description="The program that wrote the file; empty if unknown.")]
    phase: Annotated[
        Literal["", "checking", "writing", "undoing"], Constraint(description="`done` counts in each phase.")
    ]
    accounts_created: Annotated[int, Constraint(description="Accounts made from the company column.")]
    undo_until: Annotated[datetime | None, Constraint(description="Null if the import cannot be undone.")]
    undone_at: datetime | None
    undone_by: UUID | None


class ImportColumn(ResponseModel):
    field: Annotated[str, Constraint(description="Empty if the column is left out.")]
    reason: str
    question: Annotated[str, Constraint(description="A field that the column must be given or denied.")]


class ColumnValue(ResponseModel):
    value: Annotated[str, Constraint(description="`(a date)` means any date, and `*` any other value.")]
    count: int
    meaning: Annotated[str, Constraint(description="Empty if there is not even a suggestion.")]
    basis: Annotated[value_questions.Basis, Constraint(description="Where the meaning comes from.")]


class ValueColumn(ResponseModel):
    at: Annotated[int, Constraint(description="The position in `header`, from 0.")]
    column: Annotated[str, Constraint(description="Its name in `meanings`.")]
    topic: Literal["consent", "status", "priority", "stage", "outcome"]
    is_asked: bool
    needs_answer: bool
    values: list[ColumnValue]


class PassedRow(ResponseModel):
    row: int
    why: str


class KeptRecord(ResponseModel):
    kind: str
    id: UUID
    why: str


class RemovedOptOuts(ResponseModel):
    id: UUID
    fields: list[str]


class ImportUndo(ResponseModel):
    deleted: int
    restored: int
    kept: int
    opt_outs_removed: Annotated[int, Constraint(description="Contacts that lost an opt-out which the import had set.")]
    removed_opt_outs: Annotated[
        list[RemovedOptOuts], Constraint(description="The first thousand of them that are not in the recycle bin.")
    ]
    kept_records: Annotated[list[KeptRecord], Constraint(description="The first thousand.")]


class Import(ListedImport):
    faults: Annotated[list[ImportFault], Constraint(description="The first thousand.")]
    columns: Annotated[list[ImportColumn], Constraint(description="One for each entry of `header`.")]
    value_columns: Annotated[
        list[ValueColumn], Constraint(description="The columns that are read by their values, until the import ends.")
    ]
    header_row: Annotated[int, Constraint(description="The row with the column names; 0 if there is none.")]
    options: dict[str, str]
    notes: Annotated[list[str], Constraint(description="Values that are left out or replaced, and guesses.")]
    passed_over: Annotated[
        list[PassedRow],
        Constraint(description="Titles, totals, blank rows and skipped duplicates; the first thousand."),
    ]
    files: Annotated[list[Literal["bad-rows", "skipped-rows"]], Constraint(description="The files to download.")]
    undo: ImportUndo | None


class Imports(ResponseModel):
    items: list[ListedImport]


_UPLOAD_PARAMETERS: Final = (
    Param("dry_run", "Check the file without importing it.", params.YesNo, default=False),
    params.NAME,
    Param("encoding", "The encoding, if it cannot be detected.", params.choice(*csv_reading.ENCODINGS)),
    Param("delimiter", "The delimiter, if it cannot be detected.", params.choice(*_DELIMITERS)),
    *(Param(name, about, params.choice(*import_rules.OPTIONS[name])) for name, about in _OPTIONS.items()),
    Param("other_kind", _OTHER_KIND, params.choice(*import_kinds.OTHER_KIND)),
)
CSV: Final = Raw(
    {
        "text/csv": {"type": "string", "minLength": 1},
        "application/octet-stream": request_parsing.AS_BYTES,
        request_parsing.FORM: request_parsing.AS_FORM,
    },
    f"The file, of at most {MAX_FILE_BYTES // 2**20} MiB: either the body itself, or the part `file` of a form. "
    "CSV, an Excel workbook (.xlsx) or vCard. Tickets also as JSON, XML, or a ZIP archive of these.",
)


def _import_error(row: Row) -> Invalid:
    """Return the error for a refused import: the faults of the whole file if there are any, else those of rows."""
    if losses := [fault for fault in row["faults"] if fault["row"] == 0]:
        what = "; ".join(fault["what"] for fault in losses)
        fields = {
            column: "; ".join(fault["what"] for fault in faults)
            for column, faults in groupby(losses, lambda fault: fault["column"])
        }
        return Invalid(what, fields, hint="; ".join(dict.fromkeys(fault["hint"] for fault in losses)))
    problems: dict[str, str] = {}
    for fault in row["faults"][:_MAX_FAULTS_IN_ERROR]:
        place = f"row {fault['row']}" + (f", {fault['column']}" if fault["column"] else "")
        problems.setdefault(place, fault["what"] + (f": {fault['hint']}" if fault["hint"] else ""))
    return Invalid(
        f"{row['faulty']} of {row['rows']} rows have errors, so no row was imported",
        problems,
        hint="correct them and send the file again, or import the good rows with bad_rows=skip",
    )


def _choices(given: dict[str, Any]) -> ImportChoices:
    """Convert the query parameters of an upload, or the body of a check, to the choices of an import."""
    options = {name: given[name] for name in import_kinds.OPTIONS if given.get(name)}
    if given.get("columns") or given.get("mapping"):  # the client knows the file
        options.setdefault("other_kind", "import")
    meanings = given.get("meanings") or {}
    return ImportChoices(
        given.get("columns"), given.get("mapping"), given.get("duplicates"), options, meanings=meanings
    )


def _upload_parameters(kind: RecordType) -> tuple[Param, ...]:
    """Return the query parameters of an upload: those of all record types, then those that depend on the type."""
    # SKUs are unique, so "create" cannot add a second product with the same SKU.
    policies = [each for each in import_rules.POLICIES if (kind.name, each) != ("products", "create")]
    duplicates = Param("duplicates", "How to handle a row whose record already exists.", params.choice(*policies))
    own = [Param("meanings", f"JSON. {_MEANINGS}", Json[_Meanings])] if kind.name in import_choices.KINDS else []
    if kind.name == import_kinds.TICKETS:
        own += [Param("zone", _ZONE, Zone), Param("incomplete", _INCOMPLETE, params.choice(*import_kinds.OTHER_KIND))]
    if kind.name == "contacts":
        own += [
            Param(name, about, params.choice(*import_rules.ASKED_OPTIONS[name]))
            for name, about in _ASKED_OPTIONS.items()
        ]
    if kind.field("currency"):
        own.append(Param("currency", _CURRENCY, _Currency))
    return (*_UPLOAD_PARAMETERS, duplicates, *own)


def _upload_operation(kind: RecordType) -> Operation:
    types = _FILE_TYPES + (_TICKET_TYPES if kind.name == import_kinds.TICKETS else ())

    @operation(
        "POST",
        f"/imports/{kind.name}",
        name=f"import{kind.one.capitalize()}",
        summary=f"Import {kind.name} from a file",
        about="If rows have errors, the status is 422 and `fields` lists them, unless `bad_rows` is `skip`. "
        "With `dry_run=true` the file is "
        "stored: change the mapping with POST /imports/{id}/check, then import it with POST /imports/{id}/run.",
        tag="imports",
        needs=permissions.Permission.BULK,
        kind=kind.name,
        params=_upload_parameters(kind),
        request_body=CSV,
        responses=(
            SuccessResponse(201, "The rows are imported, or checked by a dry run.", Import, headers=("Location",)),
        ),
        writes=True,
    )
    async def upload_file(call: Call) -> Response:
        query = call.query
        async with request_parsing.spooled_upload(call.request, MAX_FILE_BYTES, also=types) as (name, file):
            delimiter = _DELIMITERS.get(query["delimiter"], "")
            opened = await asyncio.to_thread(file_reading.open_file, file, query["encoding"] or "", delimiter)

            async def work(tx: Tx) -> Reply:
                row = await imports.upload(tx, kind, query["name"] or name or f"{kind.name}.csv", opened)
                row = await (imports.dry_run if query["dry_run"] else imports.run)(tx, row["id"], _choices(query))
                if row["status"] == "refused" and not query["dry_run"]:
                    raise _import_error(row)
                return replies.value(row, status=201, headers={"Location": f"{replies.PREFIX}/imports/{row['id']}"})

            with opened.file:
                return replies.response(await call.ctx.write(work))

    return upload_file


@operation(
    "GET",
    "/imports",
    name="listImports",
    summary="List imports, newest first",
    tag="imports",
    needs=permissions.Permission.BULK,
    params=(params.LIMIT,),
    responses=(SuccessResponse(200, "The imports, without their errors.", Imports),),
)
async def _list_imports(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await imports.imports(connection, call.ctx.actor, call.query["limit"])
    return replies.response(replies.value({"items": rows}))


@operation(
    "GET",
    "/imports/{id}",
    name="readImport",
    summary="Read the progress of an import",
    tag="imports",
    needs=permissions.Permission.BULK,
    responses=(SuccessResponse(200, "The import.", Import),),
)
async def _get_import(call: Call) -> Response:
    async with call.ctx.read() as connection:
        row = await imports.get(connection, call.ctx.actor, call.id)
    return replies.response(replies.value(row))


@operation(
    "POST",
    "/imports/{id}/check",
    name="checkImport",
    summary="Check an uploaded file again, with another mapping",
    tag="imports",
    needs=permissions.Permission.BULK,
    request_body=Body(Map, optional=True),
    responses=(SuccessResponse(200, "The import.", Import),),
    writes=True,
)
async def _check_import(call: Call) -> Response:
    options = models.provided_fields(call.body) if call.body is not None else {}

    async def work(tx: Tx) -> Reply:
        row = await imports.dry_run(tx, call.id, _choices(options))
        if options.get("mapping") is not None or options.get("columns") is not None:
            import_kinds.refuse_open_points(row)
        return replies.value(row)

    return replies.response(await call.ctx.write(work))


@operation(
    "POST",
    "/imports/{id}/run",
    name="runImport",
    summary="Import an uploaded file, as last checked",
    tag="imports",
    needs=permissions.Permission.BULK,
    responses=(SuccessResponse(202, "The import has started; read its progress with GET.", Import),),
)
async def _start_import(call: Call) -> Response:
    async with call.ctx.read() as connection:
        row = await imports.get(connection, call.ctx.actor, call.id)
    permissions.check(call.ctx.actor, permissions.Permission.BULK, row["kind"])
    import_kinds.refuse_open_values(row)
    imports.start(services_of(call.request).run_import, call.ctx.actor, call.id)
    return replies.response(replies.value(row, status=202))


@operation(
    "POST",
    "/imports/{id}/undo",
    name="undoImport",
    summary=f"Undo an import, for {import_files.KEPT_DAYS} days",
    tag="imports",
    needs=permissions.Permission.BULK,
    responses=(
        SuccessResponse(200, "The import is undone; `undo` lists what is kept.", Import),
        SuccessResponse(202, "The undo continues; read its progress with GET.", Import),
    ),
    writes=True,
)
async def _undo_import(call: Call) -> Response:
    started: list[Row] = []

    async def work(tx: Tx) -> Reply:
        started.append(await imports.announce(tx, call.id, "undo"))
        return replies.value(started[0], status=202)

    await call.ctx.write(work)
    if started:  # otherwise the request is a repetition with the same Idempotency-Key
        task = imports.start(services_of(call.request).run_import, call.ctx.actor, call.id, "undo")
        if (await asyncio.wait({task}, timeout=_UNDO_WAIT_S))[0]:
            return replies.response(replies.value(task.result()))
    async with call.ctx.read() as connection:
        row = await imports.get(connection, call.ctx.actor, call.id)
    return replies.response(replies.value(row, status=200 if row["undone_at"] else 202))


def _rows_operation(name: str) -> Operation:
    async def pieces(call: Call) -> AsyncIterator[bytes]:
        number = 0
        while True:
            async with call.ctx.read() as connection:  # a slow client holds no connection
                data = await import_files.chunk(connection, call.id, name, number)
            if not data:
                return
            yield data
            number += 1

    @operation(
        "GET",
        f"/imports/{{id}}/{name}.csv",
        name=f"download{name.title().replace('-', '')}",
        summary=f"Download the {name.replace('-', ' ')} of an import, each with its reason",
        tag="imports",
        needs=permissions.Permission.BULK,
        responses=(
            SuccessResponse(
                200,
                "The file.",
                media=_CSV_MEDIA,
                schema={"type": "string"},
                headers=("Content-Disposition", "X-Content-Type-Options"),
            ),
        ),
    )
    async def download_rows(call: Call) -> Response:
        async with call.ctx.read() as connection:
            row = await imports.get(connection, call.ctx.actor, call.id)
        if name not in row["files"]:
            hint = f"such a file is deleted after {import_files.KEPT_DAYS} days, and by an erasure"
            raise NotFound(f"this import has no file of {name.replace('-', ' ')}", hint=hint)
        call.ctx.audit_action("exported", "imports", call.id, file=name)
        headers = {"Content-Disposition": f'attachment; filename="{name}.csv"', "X-Content-Type-Options": "nosniff"}
        return StreamingResponse(pieces(call), headers=headers, media_type=_CSV_MEDIA)

    return download_rows


@operation(
    "POST",
    "/imports/{id}/cancel",
    name="cancelImport",
    summary="Cancel an import and delete its file",
    tag="imports",
    needs=permissions.Permission.BULK,
    responses=(SuccessResponse(200, "The import.", Import),),
    writes=True,
)
async def _cancel_import(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.value(await imports.cancel(tx, call.id))

    return replies.response(await call.ctx.write(work))


OPERATIONS: Final = (
    *(_upload_operation(RECORD_TYPES[name]) for name in file_kinds.IMPORTED),
    _list_imports,
    _get_import,
    _check_import,
    _start_import,
    _cancel_import,
    _undo_import,
    *(_rows_operation(name) for name in import_files.ROW_FILES.values()),
)
