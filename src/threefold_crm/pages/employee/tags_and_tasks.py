"""Tags of a record, and the done mark of a task."""

from __future__ import annotations

from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import sentence
from threefold_crm.model import permissions
from threefold_crm.model.errors import Conflict, Invalid
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages.employee.answering import run_change
from threefold_crm.pages.employee.record import record_response
from threefold_crm.pages.staff import form_of, id_of, kind_of, require_staff, text_fields
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, Row, Tx

router = APIRouter(include_in_schema=False)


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
