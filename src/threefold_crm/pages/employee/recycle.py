"""The recycle bin: deleted records and files, and restoring them."""

from __future__ import annotations

import json
from typing import Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import plural
from threefold_crm.mail_in import set_aside
from threefold_crm.model import permissions
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.record_types import LINKABLE, RECORD_TYPES, RecordType
from threefold_crm.pages import list_urls
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import id_of, kind_of, require_staff
from threefold_crm.records import attachments, related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Tx

router = APIRouter(include_in_schema=False)
_MAX_TEXT: Final = 200
_FOR_EMPLOYEES: Final = (
    "contacts",
    "accounts",
    "notes",
    "queries",
    "requests",
    "deals",
    "tasks",
    "products",
    "interactions",
    "affiliations",
)
_FOR_ADMINISTRATORS: Final = ("users", "teams", "policies")


@router.get("/bin")
async def recycle_bin(
    request: Request,
    ctx: CurrentContext,
    kind: str = "contacts",
    q: str = "",
    after: str | None = None,
    before: str | None = None,
) -> Response:
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.HISTORY, of.name)
    text = q.replace("\0", " ").strip()[:_MAX_TEXT] if of.searched else ""
    pairs = [("kind", of.name), ("q", text)] if text else [("kind", of.name)]
    async with ctx.read() as connection:
        query = ListQuery(sort="-deleted_at", after=after, before=before, deleted=True, text=text)
        found = await records.page(connection, ctx.actor, of, query)
        titles = await related.titles_in(connection, of, found.rows)
    context = {
        "kind": of,
        "kinds": _kinds(ctx),
        "rows": found.rows,
        "titles": titles,
        "can_restore": permissions.allows(ctx.actor, permissions.Permission.DELETE, of.name),
        "text": text,
        "address": list_urls.address("/bin", pairs),
        **list_urls.pager("/bin", pairs, found.prev, found.next),
    }
    return render(request, "employee/bin.html", context)


@router.get("/bin/files")
async def deleted_files(
    request: Request, ctx: CurrentContext, after: str | None = None, before: str | None = None
) -> Response:
    """Deleted files, each with its record, which may be deleted as well."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        rows, prev, following = await attachments.deleted(connection, ctx.actor, after, before)
        wanted: dict[str, set[UUID]] = {}
        for row in rows:
            wanted.setdefault(row["record_kind"], set()).add(row["record_id"])
        titles = await related.titles(connection, wanted)
    context = {
        "kind": None,
        "kinds": _kinds(ctx),
        "rows": rows,
        "titles": titles,
        "can_restore": {name: permissions.allows(ctx.actor, permissions.Permission.ATTACH, name) for name in LINKABLE},
        **list_urls.pager("/bin/files", [], prev, following),
    }
    return render(request, "employee/bin_files.html", context)


def _kinds(ctx: RequestContext) -> list[RecordType]:
    return [RECORD_TYPES[name] for name in _FOR_EMPLOYEES + (_FOR_ADMINISTRATORS if ctx.actor.is_administrator else ())]


@router.post("/bin/{kind}/{record}/restore")
async def restore(request: Request, ctx: CurrentContext, kind: str, record: str, goto: str = "") -> Response:
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.DELETE, of.name)
    await request.body()
    to = f"/records/{of.name}/{id_}"

    async def work(tx: Tx) -> Reply:
        message = f"{of.word.capitalize()} restored, with everything that was deleted with it."
        if of.name != "contacts":
            await records.restore(tx, of, id_)
        elif filed := await set_aside.restore_customer(tx, id_):
            message += f" Filed {plural(filed, 'e-mail')} that arrived in the meantime."
        return (
            redirect_reply(to, message)
            if goto == "record"
            else Reply(200, json.dumps({"message": message, "goto": to}).encode())
        )

    reply = await ctx.write(work)
    if goto == "list" and reply.status < 400:
        return to_response(redirect_reply(f"/bin?kind={of.name}", json.loads(reply.body)["message"]))
    return to_response(reply)
