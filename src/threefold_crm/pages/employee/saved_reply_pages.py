"""The page of saved replies and the signature, and the text of a saved reply for one case."""

from __future__ import annotations

from typing import Final

from fastapi import APIRouter, Request, Response
from fastapi.responses import PlainTextResponse

from threefold_crm.cases import saved_replies
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.pages import form_input
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import case_of, id_of, require_staff, version_of
from threefold_crm.readiness import text_gaps
from threefold_crm.readiness.plan import placeholders
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, Reply, Tx

router = APIRouter(include_in_schema=False)
_PLACEHOLDERS: Final = ("name", "first_name", "company", "product", "issue", "number", "my_name")
_NEW: Final = "new"


@router.get("/replies")
async def listing(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        replies = await saved_replies.names(connection)
        signature = await saved_replies.signature_of(connection, ctx.actor.user)
    return render(request, "employee/saved_replies.html", {"replies": replies, "signature": signature})


@router.post("/replies/signature")
async def sign(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    texts = await form_input.fields(request)

    async def work(tx: Tx) -> Reply:
        await saved_replies.set_signature(tx, texts)
        return redirect_reply("/replies", "Signature saved.")

    return to_response(await ctx.write(work))


@router.get("/replies/{reply}")
async def form(request: Request, ctx: CurrentContext, reply: str) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        row = None if reply == _NEW else await saved_replies.get(connection, id_of(reply))
    return render(request, "employee/saved_reply.html", {"reply": row, "placeholders": _PLACEHOLDERS})


@router.post("/replies/{reply}")
async def save(request: Request, ctx: CurrentContext, reply: str) -> Response:
    require_staff(ctx.actor)
    texts = await form_input.fields(request)
    id_, version = (None, 0) if reply == _NEW else (id_of(reply), version_of(texts.get("version", "")))
    if problem := placeholders.problem(texts.get("body", ""), _PLACEHOLDERS):
        raise Invalid("invalid fields", {"body": problem})

    async def work(tx: Tx) -> Reply:
        await saved_replies.save(tx, texts, id_, version)
        return redirect_reply("/replies", "Reply saved.")

    return to_response(await ctx.write(work))


@router.post("/replies/{reply}/delete")
async def delete(request: Request, ctx: CurrentContext, reply: str) -> Response:
    require_staff(ctx.actor)
    id_, version = id_of(reply), version_of((await form_input.fields(request)).get("version", ""))

    async def work(tx: Tx) -> Reply:
        await saved_replies.delete(tx, id_, version)
        return redirect_reply("/replies", "Saved reply deleted.")

    return to_response(await ctx.write(work))


@router.get("/records/{kind}/{record}/replies/{reply}")
async def filled(ctx: CurrentContext, kind: str, record: str, reply: str) -> Response:
    """The text of a saved reply for one case, with a gap for each missing value."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        case = await records.get(connection, ctx.actor, case_of(kind), id_of(record))
        contact = await related.contact_of(connection, ctx.actor, case) or {}
        account = case["account_id"] or contact.get("account_id")
        titles = await related.titles_in(connection, case_of(kind), [case | {"account_id": account}])
        text = (await saved_replies.get(connection, id_of(reply)))["body"]
    values = {
        **text_gaps.names_of(contact),
        "company": titles.get(account) if account else None,
        "product": titles.get(case["product_id"]),
        "issue": case["subject"],
        "number": f"#{case['number']}",
        "my_name": ctx.actor.public_name,
    }
    return PlainTextResponse(text_gaps.fill(text, values), headers={"Cache-Control": "no-store"})
