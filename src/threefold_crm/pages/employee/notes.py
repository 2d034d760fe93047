"""The notes on the page of an account. A note is a record, so editing.py edits and deletes it."""

from __future__ import annotations

import json
from typing import Final

from fastapi import Request, Response

from threefold_crm.model import permissions
from threefold_crm.model.list_query import Filter, ListQuery
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications import events
from threefold_crm.pages import record_forms
from threefold_crm.pages.employee.files import router  # type: ignore[attr-defined]
from threefold_crm.pages.rendering import render, to_response
from threefold_crm.pages.staff import form_of, id_of, require_staff, text_fields
from threefold_crm.records import merge, related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, Reply, Tx

_NOTES: Final = RECORD_TYPES["notes"]
_SHOWN: Final = 20


@router.get("/records/accounts/{record}/notes")
async def newest(request: Request, ctx: CurrentContext, record: str) -> Response:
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
async def add(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CREATE, _NOTES.name)
    id_ = id_of(record)
    texts = text_fields(await form_of(request))
    values = record_forms.values_of(_NOTES.fields, {**texts, "account_id": str(id_)})
    if texts.get("id"):
        values["id"] = texts["id"]

    async def work(tx: Tx) -> Reply:
        account = await merge.successor(tx.connection, id_)
        note = await records.create(tx, _NOTES, {**values, "account_id": account})
        await events.mention(tx, "accounts", account, note["body"])
        return Reply(200, json.dumps({"message": "Note saved."}).encode())

    return to_response(await ctx.write(work))
