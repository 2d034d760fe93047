"""The page of one record of any type: details, conversation, related records and history.

The parts of the page are template blocks that htmx requests one by one (rendering.py). For each request, only the data
of that part is read.

Employees see the messages of the conversation with their files, and with the state of their e-mail.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold_crm.cases import cases, saved_replies
from threefold_crm.clocks import case_states, policies
from threefold_crm.exchange import imports
from threefold_crm.mail_in import stored_mail
from threefold_crm.model import permissions
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, CHANNELS, LINKABLE, MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.notifications import unread
from threefold_crm.pages.clocks import clock_view, database_now
from threefold_crm.pages.employee import history_pages
from threefold_crm.pages.formatting import shown_fields
from threefold_crm.pages.query_parameters import OptionalNumber
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import id_of, kind_of, require_staff
from threefold_crm.records import attachments, conversations, deleted_customers, related
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, RequestContext, Row

router = APIRouter(include_in_schema=False)
_MAX_MESSAGES: Final = {"queries": 200, "requests": 200, "contacts": 20}  # the newest messages
# The data that each part of the page needs. The whole page needs all of it.
_PART_DATA: Final[Mapping[str, frozenset[str]]] = {
    "record-top": frozenset({"clocks", "duplicate"}),
    "record-facts": frozenset(),
    "record-talk": frozenset({"talk", "answer"}),
    "record-words": frozenset({"talk"}),
    "record-customer": frozenset({"customer"}),
    "record-work": frozenset({"people"}),
    "record-around": frozenset({"around"}),
    "record-tags": frozenset({"tags"}),
    "record-files": frozenset({"files"}),
    "record-timeline": frozenset({"timeline"}),
}
_ALL_DATA: Final = frozenset[str]().union(*_PART_DATA.values())


async def messages_with_details(connection: Connection, actor: Actor, messages: list[Row]) -> list[Row]:
    """Add to each message its ``files``, the e-mails that were ``sent`` for it, and the ``mail`` it came from.

    ``as_html``: the mail has HTML, and the text of the message was not edited since.
    """
    if not messages:
        return []
    ids = [message["id"] for message in messages]
    files = await attachments.of_messages(connection, actor, ids)
    sent = await cases.mail_sent_for(connection, ids)
    received = await stored_mail.details_of(connection, ids)
    return [
        message
        | {"files": files.get(id_, []), "sent": sent.get(id_, []), "mail": received.get(id_)}
        | {"as_html": id_ in received and received[id_]["html_digest"] == stored_mail.digest_of(message["body"])}
        for id_, message in zip(ids, messages, strict=True)
    ]


async def first_message(connection: Connection, actor: Actor, case: Row) -> Row | None:
    """The text and the files with which a case was opened, as a message. None if it has neither."""
    message = {name: case[name] for name in ("id", "body", "created_at", "contact_id")}
    author = (await related.titles(connection, {"users": {case["created_by"]}})).get(case["created_by"])
    (first,) = await messages_with_details(connection, actor, [message | {"author": author, "direction": "in"}])
    if not (first["body"] or first["files"] or first["mail"]):
        return None
    return first | {"internal": False, "channel": "mail" if first["mail"] else ""}


@router.get("/records/{kind}/{record}")
async def record_page(
    request: Request, ctx: CurrentContext, kind: str, record: str, at: str = "", before: OptionalNumber = None
) -> Response:
    """The record now or at a past time (``at``). ``before``: the history starts below this version."""
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, of.name)
    if at:
        return await history_pages.past_response(request, ctx, of, id_, at)
    return await record_response(request, ctx, of, id_, before=before)


async def record_response(
    request: Request,
    ctx: RequestContext,
    kind: RecordType,
    id_: UUID,
    *,
    part: str = "",
    before: int | None = None,
    status: int = 200,
    **more: Any,
) -> Response:
    """The page, or the requested part of it. A change responds with the part that it affects."""
    part = part or (request.headers.get("hx-target", "") if request.headers.get("hx-request") == "true" else "")
    async with ctx.read() as connection:
        row = await records.get(connection, ctx.actor, kind, id_, deleted=True)
        context = await context_of(connection, ctx, kind, row, _PART_DATA.get(part, _ALL_DATA), before)
    if part not in _PART_DATA:
        ctx.audit_view(kind.name, id_)
        if context.get("customer"):  # the page shows the contact's numbers and opt-outs
            ctx.audit_view("contacts", row["contact_id"])
    block = part.replace("-", "_") if part in _PART_DATA else ""
    return render(request, "employee/record.html", context | more, status=status, block=block)


async def context_of(  # noqa: C901, PLR0912 - one branch for each part of the page
    connection: Connection, ctx: RequestContext, kind: RecordType, row: Row, want: Iterable[str], before: int | None
) -> dict[str, Any]:
    context: dict[str, Any] = {
        **_frame(kind, row),
        "past": None,
        "can_change": history_pages.can_change(ctx, kind, row),
        "can_delete": permissions.allows(ctx.actor, permissions.Permission.DELETE, kind.name) and not row["deleted_at"],
        "can_erase": kind.name == "contacts" and permissions.allows(ctx.actor, permissions.Permission.ERASE),
    }
    id_, wanted = row["id"], related.referred(kind, [row])
    if "around" in want:
        groups = await related.related_records(connection, ctx.actor, kind, id_)
        for group in groups:
            for name, ids in related.referred(group.kind, group.rows).items():
                wanted.setdefault(name, set()).update(ids)
        context |= {"groups": groups, "other_end": related.other_end(kind)}
    if "clocks" in want:
        context["clocks"] = await _clocks(connection, kind, row)
        context["former_id"] = await imports.former_id(connection, id_) if kind.name == "queries" else None
    if "duplicate" in want and kind.name == "contacts":
        context["duplicate"] = await deleted_customers.duplicate_of(connection, row)
    if "talk" in want:
        context |= await _talk(connection, ctx, kind, row)
        if kind.name == "contacts":
            wanted.setdefault("contacts", set()).add(id_)
    if "answer" in want and kind.name in CASES:
        context |= {
            "recipients": await cases.recipients(connection, row),
            "saved_replies": await saved_replies.names(connection),
            "signature": await saved_replies.signature_of(connection, ctx.actor.user),
        }
    if "customer" in want and kind.name in CASES:
        context["customer"] = customer = await related.customer_of(connection, ctx.actor, row)
        if customer and customer.contact["account_id"]:
            wanted.setdefault("accounts", set()).add(customer.contact["account_id"])
    if "people" in want and kind.name in CASES:
        context |= {
            "people": await related.staff(connection),
            "teams": await related.small(connection, RECORD_TYPES["teams"]),
        }
    if "tags" in want and kind.name in LINKABLE:
        tags, every = await related.tags_of(connection, id_)
        context |= {"tags": tags, "all_tags": every}
    if "files" in want and kind.name in LINKABLE:
        context |= {
            "files": await attachments.of(connection, ctx.actor, kind, id_, deleted=True),
            "deleted_files": await attachments.deleted_of(connection, ctx.actor, kind, id_),
        }
    if "timeline" in want:
        context |= await history_pages.history_page(connection, ctx, kind, row, before)
    return context | {"titles": await related.titles(connection, wanted)}


def _frame(kind: RecordType, row: Row) -> dict[str, Any]:
    case = kind.name in CASES
    next_states = case_states.FOLLOWS[kind.name].get(row["status"], ()) if case else ()
    return {
        "kind": kind,
        "row": row,
        "record_path": f"/records/{kind.name}/{row['id']}",
        "live": f"{kind.name}:{row['id']}",
        "fields": shown_fields(kind),
        "is_case": case,
        "linked": kind.name in LINKABLE,
        "mergeable": kind.name in MERGEABLE,
        "next_states": next_states,
        "errors": {},
        "texts": {},
        "answered": False,
    }


async def _talk(connection: Connection, ctx: RequestContext, kind: RecordType, row: Row) -> dict[str, Any]:
    """The conversation. The read marker is read first, so that it covers only messages that the page shows."""
    context: dict[str, Any] = {"talk": None, "channels": CHANNELS}
    if kind.name in CASES:
        context["reading"] = await unread.reading(connection, ctx.actor, row["id"])
        context["first_message"] = await first_message(connection, ctx.actor, row)
    if kind.name in _MAX_MESSAGES:
        messages = await related.conversation(connection, kind, row["id"], _MAX_MESSAGES[kind.name])
        if kind.name in CASES:
            messages = await conversations.with_merged(connection, kind, row["id"], messages)
        context["talk"] = await messages_with_details(connection, ctx.actor, messages)
    return context


async def _clocks(connection: Connection, kind: RecordType, row: Row) -> list[Any]:
    if kind.name not in CASES:
        return []
    now = await database_now(connection)
    readings = await policies.clocks(connection, kind.name, row)
    names = {"first_response": "Answer", "resolution": "Resolution"}
    return [clock_view(names[name], reading, now) for name, reading in readings.items()]
