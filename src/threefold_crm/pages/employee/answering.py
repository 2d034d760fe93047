"""Actions on a case's page: answer, change the Cc or the status, assign, watch and merge.

The same answer route also logs a conversation with a contact.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases, saved_replies
from threefold_crm.mail_out import case_cc, mail_queue
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.field_validation import parse_text
from threefold_crm.model.record_types import CASES, RECORD_TYPES, Field, FieldType, RecordType
from threefold_crm.pages import form_input
from threefold_crm.pages.employee.record_page import record_response
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import case_of, form_of, id_of, kind_of, require_staff, text_fields, with_message
from threefold_crm.records import attachments, related
from threefold_crm.records import service as records
from threefold_crm.records.attachments import NewFile
from threefold_crm.request_context import CurrentContext, Reply, RequestContext, Row, Tx, no_content

router = APIRouter(include_in_schema=False)
_MAX_CC_LENGTH: Final = 5000
_ADDRESS: Final = Field("address", FieldType.EMAIL, required=True, maximum=200)
_QUOTED_NAME: Final = re.compile(r'"[^"]*"\s*(?=<)')
_Change = Callable[[Tx], Awaitable[Row]]


async def run_change(  # noqa: PLR0917 - the arguments of `record_response`, the change and its message
    request: Request,
    ctx: RequestContext,
    kind: RecordType,
    id_: UUID,
    change: _Change,
    part: str,
    message: str,
) -> Response:
    """Run a change and return the part of the page that shows its result."""
    reply = await ctx.write(no_content(change))
    if reply.status >= 400:
        return to_response(reply)
    response = with_message(await record_response(request, ctx, kind, id_, part=part), message)
    response.headers["HX-Trigger-After-Settle"] = "threefold:changed"
    return response


@router.post("/records/{kind}/{record}/answer")
async def answer_it(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Answer a case, or log a conversation with a contact.

    The outbox sends this form and keeps it on the device while the CRM is not reachable. Errors are problem+json.
    """
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)  # customers answer on their own page (customer.py)
    texts, files = await form_input.fields_and_files(request)
    if of.name in CASES:
        permissions.check(ctx.actor, permissions.Permission.WORK, of.name)
        return await _answer(ctx, of, id_, texts, files)
    permissions.check(ctx.actor, permissions.Permission.CREATE, "interactions")
    return await _log_conversation(ctx, of, id_, texts, files)


async def _answer(
    ctx: RequestContext, kind: RecordType, id_: UUID, texts: dict[str, str], files: list[NewFile]
) -> Response:
    internal, status = texts.get("internal") == "true", texts.get("status") or None
    body = form_input.message_text(texts, files)
    channel = texts.get("channel") or "mail"
    is_mail = channel == "mail" and not internal
    added = _addresses(texts, "add_cc") if is_mail else []

    async def work(tx: Tx) -> Reply:
        signature = is_mail and texts.get("sign") and await saved_replies.signature_of(tx.connection, tx.actor.user)
        text = f"{body.rstrip()}\n\n{signature}" if signature else body
        message = await cases.answer(tx, kind, id_, text, channel=channel, internal=internal, status=status)
        await case_cc.send(tx, message["id"], shown=texts.get("cc", "")[:_MAX_CC_LENGTH].split(), added=added)
        await attachments.put_all(tx, kind, id_, files, interaction=message["id"])
        return redirect_reply("", await mail_queue.describe_answer(tx, message))

    return to_response(await ctx.write(work))


def _addresses(texts: dict[str, str], field: str) -> list[str]:
    """The addresses in a field, also as they are pasted from a mail program. Raises Invalid."""
    text, found = texts.get(field, ""), []
    if len(text) > _MAX_CC_LENGTH:
        raise Invalid("invalid fields", {field: f"is longer than {_MAX_CC_LENGTH} characters"})
    for entry in filter(None, map(str.strip, re.split("[,;]", _QUOTED_NAME.sub("", text)))):
        try:
            found.append(parse_text(_ADDRESS, entry))
        except ValueError as error:
            raise Invalid("invalid fields", {field: f"“{entry[:60]}” {error}"}) from None
    return found


@router.get("/records/{kind}/{record}/cc")
async def recipients(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    require_staff(ctx.actor)
    case, id_ = case_of(kind), id_of(record)
    async with ctx.read() as connection:
        found = await cases.recipients(connection, await records.get(connection, ctx.actor, case, id_, deleted=True))
    context = {"recipients": found, "record_path": f"/records/{kind}/{id_}", "live": f"{kind}:{id_}"}
    return render(request, "employee/recipients.html", context)


@router.post("/records/{kind}/{record}/cc")
async def change_cc(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    require_staff(ctx.actor)
    case, id_, texts = case_of(kind), id_of(record), await form_input.fields(request)
    add, remove = _addresses(texts, "add"), [texts.get("remove", "")[: _ADDRESS.maximum]]
    reply = await ctx.write(no_content(lambda tx: cases.change_cc(tx, case, id_, add, remove)))
    return to_response(reply) if reply.status >= 400 else await recipients(request, ctx, kind, record)


async def _log_conversation(
    ctx: RequestContext, kind: RecordType, id_: UUID, texts: dict[str, str], files: list[NewFile]
) -> Response:
    if kind.name != "contacts":
        raise NotFound("this record has no conversation", hint="log it on the contact, or answer the issue")
    details = {name: texts[name] for name in ("channel", "direction") if texts.get(name)}
    body = form_input.message_text(texts, files)

    async def work(tx: Tx) -> Reply:
        message = await records.create(tx, RECORD_TYPES["interactions"], {"body": body, "contact_id": id_, **details})
        await attachments.put_all(tx, kind, id_, files, interaction=message["id"])
        return redirect_reply("", "Saved.")

    return to_response(await ctx.write(work))


@router.post("/records/{kind}/{record}/status")
async def status(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    case, id_ = case_of(kind), id_of(record)
    wanted = text_fields(await form_of(request)).get("status", "")

    async def change(tx: Tx) -> Row:
        return await cases.set_status(tx, case, id_, wanted)

    return await run_change(request, ctx, case, id_, change, "record-work", f"Status changed to {wanted}.")


@router.post("/records/{kind}/{record}/assign")
async def assign(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    case, id_ = case_of(kind), id_of(record)
    texts = text_fields(await form_of(request))
    given: dict[str, Any] = {
        name: id_of(texts[name]) if texts[name] else None for name in ("assignee_id", "team_id") if name in texts
    }

    async def change(tx: Tx) -> Row:
        return await cases.assign(tx, case, id_, **given)

    return await run_change(
        request, ctx, case, id_, change, "record-work", "Assigned." if any(given.values()) else "Assignment removed."
    )


@router.post("/records/{kind}/{record}/watch")
async def watch(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    case, id_ = case_of(kind), id_of(record)
    watching = text_fields(await form_of(request)).get("watching") == "true"

    async def change(tx: Tx) -> Row:
        return await cases.watch(tx, case, id_, watching=watching)

    message = "You are watching this issue." if watching else "You stopped watching this issue."
    return await run_change(request, ctx, case, id_, change, "record-work", message)


@router.post("/records/{kind}/{record}/absorb")
async def absorb(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Merge another case into this one."""
    case, id_ = case_of(kind), id_of(record)
    permissions.check(ctx.actor, permissions.Permission.WORK, case.name)
    other = id_of(text_fields(await form_of(request)).get("other", ""))

    async def work(tx: Tx) -> Reply:
        await cases.merge_cases(tx, case, id_, other)
        merge_id = await related.last_merge(tx.connection, id_, other)
        undo = f"/merges/{merge_id}/undo" if merge_id else ""
        return redirect_reply(
            f"/records/{case.name}/{id_}", f"The other {case.word} was merged into this one.", undo=undo
        )

    return to_response(await ctx.write(work))
