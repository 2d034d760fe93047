"""Attachments of a record: upload, delete and restore. pages/downloads.py serves them."""

from __future__ import annotations

from fastapi import Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.model import permissions
from threefold_crm.model.errors import Invalid
from threefold_crm.pages import forms
from threefold_crm.pages.employee.answering import run_change
from threefold_crm.pages.employee.record import record_response
from threefold_crm.pages.employee.tags_and_tasks import router
from threefold_crm.pages.rendering import redirect_reply, to_response
from threefold_crm.pages.staff import form_of, id_of, kind_of, require_staff, text_fields
from threefold_crm.records import attachments
from threefold_crm.request_context import CurrentContext, Reply, Row, Tx


@router.post("/records/{kind}/{record}/files")
async def put(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Attach files to a record. The outbox gets JSON, and any other client the card with the files."""
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.ATTACH, of.name)
    from_outbox = "x-outbox" in request.headers

    async def change(tx: Tx) -> Row:
        await attachments.put_all(tx, of, id_, files)
        return {}

    async def work(tx: Tx) -> Reply:
        await change(tx)
        return redirect_reply("", message)

    try:
        _, files = await forms.fields_and_files(request)
        if not files:
            raise Invalid("no file selected", {"file": "please choose a file"}, hint="choose a file first")
        message = "File uploaded." if len(files) == 1 else f"{len(files)} files uploaded."
        if from_outbox:
            return to_response(await ctx.write(work))
        return await run_change(request, ctx, of, id_, change, "record-files", message)
    except Invalid as error:
        if from_outbox:
            raise
        errors = {"file": sentence(error.fields.get("file", "") or str(error))}
        return await record_response(request, ctx, of, id_, part="record-files", status=422, errors=errors)


@router.post("/files/{attachment}/remove")
async def remove(request: Request, ctx: CurrentContext, attachment: str) -> Response:
    require_staff(ctx.actor)
    texts = text_fields(await form_of(request))
    of, id_ = kind_of(texts.get("kind", "")), id_of(texts.get("record", ""))
    permissions.check(ctx.actor, permissions.Permission.ATTACH, of.name)
    file = id_of(attachment)

    async def change(tx: Tx) -> Row:
        await attachments.delete(tx, file)
        return {}

    return await run_change(request, ctx, of, id_, change, "record-files", "File moved to the recycle bin.")


@router.post("/files/{attachment}/restore")
async def restore(request: Request, ctx: CurrentContext, attachment: str) -> Response:
    """Restore a file from its record's page, or from the recycle bin (`goto=bin`). The response shows the same page."""
    require_staff(ctx.actor)
    texts = text_fields(await form_of(request))
    file = id_of(attachment)

    async def change(tx: Tx) -> Row:
        await attachments.restore(tx, file)
        return {}

    if texts.get("goto") == "bin":

        async def work(tx: Tx) -> Reply:
            await change(tx)
            return redirect_reply("/bin/files", "File restored to its record.")

        return to_response(await ctx.write(work))
    of, id_ = kind_of(texts.get("kind", "")), id_of(texts.get("record", ""))
    return await run_change(request, ctx, of, id_, change, "record-files", "File restored.")
