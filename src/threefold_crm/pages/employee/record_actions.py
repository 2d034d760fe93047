"""The small actions on a record's page: tag it, mark a task as done, attach files, and add notes to an account.

pages/downloads.py serves the attached files. A note is a record, so editing.py edits and deletes it.
"""

from __future__ import annotations

import json
from typing import Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications import events
from threefold_crm.pages import form_input, record_forms
from threefold_crm.pages.employee.answering import run_change
from threefold_crm.pages.employee.record_page import record_response
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import form_of, id_of, kind_of, require_staff, text_fields
from threefold_crm.records import attachments, merging, related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, Reply, Row, Tx

router = APIRouter(include_in_schema=False)

_NOTES: Final = RECORD_TYPES["notes"]
_SHOWN: Final = 20


async def get_or_create_tag(tx: Tx, name: str) -> UUID:
    """The id of the tag with that name. A missing tag is created."""
    wanted = " ".join(name.split())
    if not wanted:
        raise Invalid("the tag has no name", {"name": "is required"}, hint="type a name, or choose a tag")
    tags = RECORD_TYPES["tags"]
    found = await related.find_tag(tx.connection, wanted)
    if found is not None:
        return found
    made: UUID = (await records.create(tx, tags, {"name": wanted}))["id"]
    return made


@router.post("/records/{kind}/{record}/tag")
async def tag(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CHANGE, of.name)
    name = text_fields(await form_of(request)).get("name", "")

    async def change(tx: Tx) -> Row:
        tag_id = await get_or_create_tag(tx, name)
        return await records.create(
            tx, RECORD_TYPES["taggings"], {"tag_id": tag_id, "record_kind": of.name, "record_id": id_}
        )

    try:
        return await run_change(request, ctx, of, id_, change, "record-tags", "Tagged.")
    except (Invalid, Conflict) as error:
        fields = error.fields if isinstance(error, Invalid) else {}
        errors = {"name": sentence(fields.get("name", "") or str(error))}
        return await record_response(request, ctx, of, id_, part="record-tags", status=422, errors=errors)


@router.post("/records/{kind}/{record}/untag")
async def untag(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CHANGE, of.name)
    tagging = id_of(text_fields(await form_of(request)).get("tagging", ""))

    async def change(tx: Tx) -> Row:
        tagging_query = ListQuery((Filter("record_id", "eq", id_), Filter("id", "eq", tagging)))
        rows = (await records.page(tx.connection, tx.actor, RECORD_TYPES["taggings"], tagging_query)).rows
        if rows:  # another user may have removed it already
            await records.delete(tx, RECORD_TYPES["taggings"], tagging, None)
        return {}

    return await run_change(request, ctx, of, id_, change, "record-tags", "Tag removed.")


@router.post("/records/tasks/{record}/done")
async def task_done(request: Request, ctx: CurrentContext, record: str) -> Response:
    tasks, id_ = RECORD_TYPES["tasks"], id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CHANGE, tasks.name)
    is_done = text_fields(await form_of(request)).get("done") == "true"

    async def change(tx: Tx) -> Row:
        return await records.update(tx, tasks, id_, {"done_at": tx.now if is_done else None}, None)

    return await run_change(
        request, ctx, tasks, id_, change, "record-facts", "Task done." if is_done else "Task reopened."
    )


@router.post("/records/{kind}/{record}/files")
async def put_file(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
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
        _, files = await form_input.fields_and_files(request)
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
async def remove_file(request: Request, ctx: CurrentContext, attachment: str) -> Response:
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
async def restore_file(request: Request, ctx: CurrentContext, attachment: str) -> Response:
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


@router.get("/records/accounts/{record}/notes")
async def newest_notes(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, _NOTES.name)
    id_ = id_of(record)
    async with ctx.read() as connection:
        query = ListQuery((Filter("account_id", "eq", id_),), limit=_SHOWN)
        found = await records.page(connection, ctx.actor, _NOTES, query)
        titles = await related.titles_in(connection, _NOTES, found.rows)
    context = {"account": id_, "notes": found.rows, "more": found.next is not None, "titles": titles}
    return render(request, "employee/note_list.html", context)


@router.post("/records/accounts/{record}/notes")
async def add_note(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CREATE, _NOTES.name)
    id_ = id_of(record)
    texts = text_fields(await form_of(request))
    values = record_forms.values_of(_NOTES.fields, {**texts, "account_id": str(id_)})
    if texts.get("id"):
        values["id"] = texts["id"]

    async def work(tx: Tx) -> Reply:
        account = await merging.successor(tx.connection, id_)
        note = await records.create(tx, _NOTES, {**values, "account_id": account})
        await events.mention(tx, "accounts", account, note["body"])
        return Reply(200, json.dumps({"message": "Note saved."}).encode())

    return to_response(await ctx.write(work))
