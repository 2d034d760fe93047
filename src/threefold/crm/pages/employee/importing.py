"""The CSV import in four steps: upload a file, map its columns, check it without writing, import all rows or none."""

from __future__ import annotations

import asyncio
from typing import Final
from uuid import UUID

from fastapi import APIRouter, Request, Response
from starlette.datastructures import UploadFile

from threefold.crm.exchange import csv_reading, import_rules, imports
from threefold.crm.model import permissions
from threefold.crm.model.errors import Conflict, Invalid
from threefold.crm.model.record_types import RECORD_TYPES
from threefold.crm.pages.rendering import redirect_reply, render, to_response
from threefold.crm.pages.staff import error_alert, form_of, id_of, kind_of, require_staff, text_fields
from threefold.crm.records import related
from threefold.crm.request_context import CurrentContext, Reply, RequestContext, Row, Tx
from threefold.kernel.errors import ThreefoldError

router = APIRouter(include_in_schema=False)
_MAX_FAULTS: Final = 200
_DUPLICATE_OPTIONS: Final = {
    "skip": ("Skip the row", "The existing record stays as it is."),
    "update": ("Update the record", "The values of the row replace the existing ones."),
    "refuse": ("Report an error", "Nothing is imported until the row is removed from the file."),
    "create": ("Create a duplicate", "Duplicates can be found and merged later."),
}
_SETTLED: Final = ("done", "refused", "failed", "cancelled")


@router.get("/import")
async def start(request: Request, ctx: CurrentContext, kind: str = "contacts") -> Response:
    return await _start(request, ctx, kind)


async def _start(request: Request, ctx: RequestContext, kind: str, error: ThreefoldError | None = None) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.BULK)
    async with ctx.read() as connection:
        recent = await imports.imports(connection, ctx.actor, 20)
        people = await related.titles(connection, {"users": {row["created_by"] for row in recent if row["created_by"]}})
    context = {
        "kinds": [RECORD_TYPES[name] for name in import_rules.IMPORTED],
        "chosen": kind,
        "recent": recent,
        "people": people,
        "encodings": csv_reading.ENCODINGS,
        "megabytes": csv_reading.CsvLimits().size // 2**20,
        "wrong": error_alert(error) if error else None,
    }
    return render(request, "employee/import_start.html", context, status=422 if error else 200)


@router.post("/import")
async def upload(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    form = await form_of(request)
    texts, file = text_fields(form), form.get("file")
    kind = kind_of(texts.get("kind", ""))
    permissions.check(ctx.actor, permissions.Permission.BULK, kind.name)
    try:
        if not isinstance(file, UploadFile) or not file.filename:
            raise Invalid("no file selected", hint="choose a CSV file first")
        data = await file.read(csv_reading.CsvLimits().size + 1)
        name = file.filename

        async def work(tx: Tx) -> Reply:
            row = await imports.upload(tx, kind, name, data, encoding=texts.get("encoding", ""))
            return redirect_reply(f"/import/{row['id']}")

        return to_response(await ctx.write(work))
    except Invalid as error:
        return await _start(request, ctx, kind.name, error)


@router.get("/import/{record}")
async def import_page(request: Request, ctx: CurrentContext, record: str, started: int = 0) -> Response:
    require_staff(ctx.actor)
    return await _import_page(request, ctx, id_of(record), started=started)


async def _import_page(
    request: Request, ctx: RequestContext, id_: UUID, *, started: int = 0, error: ThreefoldError | None = None
) -> Response:
    async with ctx.read() as connection:
        row = await imports.get(connection, ctx.actor, id_)
        over = row["status"] in ("done", "cancelled")
        sample = [] if over else await imports.preview(connection, ctx.actor, id_, 4)
    kind = RECORD_TYPES[row["kind"]]
    running = row["status"] == "running" or (started > 0 and row["status"] not in _SETTLED)
    context = {
        "row": row,
        "kind": kind,
        "columns": [
            (at, name, [cells[at] if at < len(cells) else "" for cells in sample])
            for at, name in enumerate(row["header"])
        ],
        "targets": [(name, field.title) for name, field in import_rules.targets(kind).items()],
        "required": [
            field.title for field in import_rules.targets(kind).values() if field.name in import_rules.required(kind)
        ],
        "policies": _DUPLICATE_OPTIONS,
        "running": running,
        "started": started + 1,
        "faults": row["faults"][:_MAX_FAULTS],
        "step": 4
        if row["status"] == "done" or running
        else 3
        if row["status"] in ("checked", "refused", "failed")
        else 2,
        "wrong": error_alert(error) if error else None,
    }
    return render(
        request,
        "employee/import.html",
        context,
        status=422 if error else 200,
        block="import_body" if request.method == "POST" else "",
    )


@router.post("/import/{record}/check")
async def check(request: Request, ctx: CurrentContext, record: str) -> Response:
    """Check the file without writing. ``map.<number>``: the field for a column; an empty value skips the column."""
    id_ = id_of(record)
    require_staff(ctx.actor)
    texts = text_fields(await form_of(request))
    async with ctx.read() as connection:
        row = await imports.get(connection, ctx.actor, id_)
    mapping = {name: texts.get(f"map.{at}", "") for at, name in enumerate(row["header"])}

    async def work(tx: Tx) -> Reply:
        await imports.dry_run(tx, id_, mapping, texts.get("duplicates") or None)
        return Reply(204)

    try:
        reply = await ctx.write(work)
    except (Invalid, Conflict) as error:
        return await _import_page(request, ctx, id_, error=error)
    return to_response(reply) if reply.status >= 400 else await _import_page(request, ctx, id_)


@router.post("/import/{record}/run")
async def run(request: Request, ctx: CurrentContext, record: str) -> Response:
    id_ = id_of(record)
    require_staff(ctx.actor)
    await form_of(request)
    async with ctx.read() as connection:
        row: Row = await imports.get(connection, ctx.actor, id_)
    permissions.check(ctx.actor, permissions.Permission.BULK, row["kind"])
    if row["status"] not in ("done", "running"):
        task = imports.start(request.app.state.run_import, ctx.actor, id_)
        await asyncio.wait({task}, timeout=1.5)  # a small file is imported by then, and the response shows the result
    return await _import_page(request, ctx, id_, started=1)


@router.post("/import/{record}/cancel")
async def cancel(request: Request, ctx: CurrentContext, record: str) -> Response:
    id_ = id_of(record)
    require_staff(ctx.actor)
    await form_of(request)

    async def work(tx: Tx) -> Reply:
        await imports.cancel(tx, id_)
        return redirect_reply("/import", "Import cancelled. The file was deleted.")

    return to_response(await ctx.write(work))
