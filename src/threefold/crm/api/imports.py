"""CSV imports: upload, dry run, import of all rows or none, and progress.

A small file is imported by the request that uploads it. A large file is uploaded with ``dry_run=true`` and started by a
second request, which returns immediately; the progress is read with GET.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold.crm.api import models, params, replies, uploads
from threefold.crm.api.models import RequestModel, ResponseModel
from threefold.crm.api.operations import Body, Call, Handler, Operation, Param, Raw, SuccessResponse, add
from threefold.crm.exchange import csv_reading, import_rules, imports
from threefold.crm.model import permissions
from threefold.crm.model.errors import Invalid
from threefold.crm.model.record_types import RECORD_TYPES, RecordType
from threefold.crm.request_context import Reply, Row, Tx

MAX_FILE_BYTES: Final = csv_reading.CsvLimits().size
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


class Fault(ResponseModel):
    """An error in one row; the header is row 1. It never contains the content of the cell."""

    row: int
    column: str
    what: str
    hint: str


class Listed(ResponseModel):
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


class Import(Listed):
    faults: Annotated[list[Fault], Constraint(description="The first thousand.")]


class Imports(ResponseModel):
    items: list[Listed]


def _import_error(row: Row) -> Invalid:
    problems: dict[str, str] = {}
    for fault in row["faults"][:_MAX_FAULTS_IN_ERROR]:
        place = f"row {fault['row']}" + (f", {fault['column']}" if fault["column"] else "")
        problems.setdefault(place, fault["what"])
    return Invalid(
        f"{row['faulty']} of {row['rows']} rows have errors, so no row was imported",
        problems,
        hint="correct them and send the file again; dry_run=true lists more of the errors",
    )


def _upload_handler(kind: RecordType) -> Handler:
    async def uploading(call: Call) -> Response:
        sent, query = await uploads.read(call.request, MAX_FILE_BYTES, also=("text/csv",)), call.query
        name = query["name"] or sent.name or f"{kind.name}.csv"

        async def work(tx: Tx) -> Reply:
            row = await imports.upload(
                tx,
                kind,
                name,
                sent.data,
                encoding=query["encoding"] or "",
                delimiter=_DELIMITERS.get(query["delimiter"], ""),
            )
            if query["dry_run"]:
                row = await imports.dry_run(tx, row["id"], duplicates=query["duplicates"])
            else:
                row = await imports.run(tx, row["id"], duplicates=query["duplicates"])
                if row["status"] == "refused":
                    raise _import_error(row)
            return replies.value(row, status=201, headers={"Location": f"{replies.PREFIX}/imports/{row['id']}"})

        return replies.response(await call.ctx.write(work))

    return uploading


async def _list_imports(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await imports.imports(connection, call.ctx.actor, call.query["limit"])
    return replies.response(replies.value({"items": rows}))


async def _get_import(call: Call) -> Response:
    async with call.ctx.read() as connection:
        row = await imports.get(connection, call.ctx.actor, call.id)
    return replies.response(replies.value(row))


async def _check_import(call: Call) -> Response:
    options = models.provided_fields(call.body) if call.body is not None else {}

    async def work(tx: Tx) -> Reply:
        row = await imports.dry_run(tx, call.id, options.get("mapping"), options.get("duplicates"))
        return replies.value(row)

    return replies.response(await call.ctx.write(work))


async def _start_import(call: Call) -> Response:
    run: Any = call.request.app.state.run_import
    async with call.ctx.read() as connection:
        row = await imports.get(connection, call.ctx.actor, call.id)
    permissions.check(call.ctx.actor, permissions.Permission.BULK, row["kind"])
    imports.start(run, call.ctx.actor, call.id)
    return replies.response(replies.value(row, status=202))


async def _cancel_import(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.value(await imports.cancel(tx, call.id))

    return replies.response(await call.ctx.write(work))


_UPLOAD_PARAMETERS: Final = (
    Param("dry_run", "Check the file without importing it.", params.YesNo, default=False),
    params.NAME,
    Param("encoding", "The encoding, if it cannot be detected.", params.choice(*csv_reading.ENCODINGS)),
    Param("delimiter", "The delimiter, if it cannot be detected.", params.choice(*_DELIMITERS)),
)
CSV: Final = Raw(
    {
        "text/csv": {"type": "string", "minLength": 1},
        "application/octet-stream": uploads.AS_BYTES,
        uploads.FORM: uploads.AS_FORM,
    },
    f"The file, of at most {MAX_FILE_BYTES // 2**20} MiB: either the body itself, or the part `file` of a form. "
    "The first row must have the column names.",
)


def _describe(kind: RecordType) -> None:
    # SKUs are unique, so "create" cannot add a second product with the same SKU.
    policies = [each for each in import_rules.POLICIES if (kind.name, each) != ("products", "create")]
    duplicates = Param("duplicates", "How to handle a row whose record already exists.", params.choice(*policies))
    add(
        Operation(
            "POST",
            f"/imports/{kind.name}",
            f"import{kind.one.capitalize()}",
            f"Import {kind.name} from a CSV file, all rows or none",
            tag="imports",
            kind=kind.name,
            handler=_upload_handler(kind),
            needs=permissions.Permission.BULK,
            request_body=CSV,
            params=(*_UPLOAD_PARAMETERS, duplicates),
            responses=(
                SuccessResponse(201, "The rows are imported, or checked by a dry run.", Import, headers=("Location",)),
            ),
            writes=True,
            about="If rows have errors, the status is 422 and `fields` lists them. With `dry_run=true` the file is "
            "stored: change the mapping with POST /imports/{id}/check, then import it with POST /imports/{id}/run.",
        )
    )


def describe() -> None:
    for name in import_rules.IMPORTED:
        _describe(RECORD_TYPES[name])
    common: dict[str, Any] = {"tag": "imports", "needs": permissions.Permission.BULK}
    one = (SuccessResponse(200, "The import.", Import),)
    listed = (SuccessResponse(200, "The imports, without their errors.", Imports),)
    limit = (params.LIMIT,)
    add(
        Operation(
            "GET",
            "/imports",
            "listImports",
            "List imports, newest first",
            handler=_list_imports,
            params=limit,
            responses=listed,
            **common,
        )
    )
    add(
        Operation(
            "GET",
            "/imports/{id}",
            "readImport",
            "Read the progress of an import",
            handler=_get_import,
            responses=one,
            **common,
        )
    )
    add(
        Operation(
            "POST",
            "/imports/{id}/check",
            "checkImport",
            "Check an uploaded file again, with another mapping",
            handler=_check_import,
            request_body=Body(Map, optional=True),
            responses=one,
            writes=True,
            **common,
        )
    )
    add(
        Operation(
            "POST",
            "/imports/{id}/run",
            "runImport",
            "Import an uploaded file, as last checked",
            handler=_start_import,
            responses=(SuccessResponse(202, "The import has started; read its progress with GET.", Import),),
            **common,
        )
    )
    add(
        Operation(
            "POST",
            "/imports/{id}/cancel",
            "cancelImport",
            "Cancel an import and delete its file",
            handler=_cancel_import,
            responses=one,
            writes=True,
            **common,
        )
    )
