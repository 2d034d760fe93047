"""Create, edit and delete records in forms, and erase a person's data.

Two users may have the same form open. The second one to save sees the changes of the first next to their own and
chooses for each field, so that no change is overwritten by accident and no typed text is lost.

Before a form is sent, `reading` tells it how a typed date, time or number is read (typed.js).

A page asks before it deletes customers who have open issues or a login, and before it gives an issue to another
customer. The API asks nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse

from threefold.kernel.errors import NotFound
from threefold.kernel.output.words import sentence
from threefold_crm.crm_services import services_of
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid, InvalidValue, Stale
from threefold_crm.model.field_validation import Writing, parse_text
from threefold_crm.model.record_types import CASES, RECORD_TYPES, Field, FieldType, RecordType
from threefold_crm.pages import record_forms
from threefold_crm.pages.employee.record_page import record_response
from threefold_crm.pages.formatting import instant
from threefold_crm.pages.record_forms import writing_of
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import (
    choices,
    form_of,
    id_of,
    kind_of,
    require_staff,
    text_fields,
    version_of,
    with_message,
)
from threefold_crm.records import deleted_customers, related
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

router = APIRouter(include_in_schema=False)
_TYPES: Final = (FieldType.TIME, FieldType.DATE, FieldType.CENTS, FieldType.INTEGER)

_APPEND_TO_PAGE: Final = {"HX-Retarget": "#main", "HX-Reswap": "beforeend"}


@router.get("/typed/{name}")
async def reading(request: Request, ctx: CurrentContext, name: str, text: str = "", past: str = "") -> Response:
    """Answers with ``value`` (for programs) and ``shown`` (for people), or with ``error``."""
    require_staff(ctx.actor)
    if name not in _TYPES:
        raise NotFound("page not found")
    field = Field("value", FieldType(name), required=True, maximum=10**15)
    try:
        answer = _read(field, text, writing_of(request.query_params, past=past == "true"))
    except InvalidValue as error:
        answer = {"error": sentence(str(error))}
    return JSONResponse(answer, headers={"Cache-Control": "no-store"})


def _read(field: Field, text: str, writing: Writing) -> dict[str, str]:
    value = parse_text(field, text, writing)
    if field.type is FieldType.CENTS:
        return {"value": str(value), "shown": f"{value // 100:,}.{value % 100:02d}"}
    if field.type is FieldType.INTEGER:
        return {"value": str(value), "shown": f"{value:,}"}
    later = ", next year" if writing.now and value.year == writing.now.year + 1 else ""
    if not isinstance(value, datetime):
        return {"value": str(value), "shown": f"{value:%A, %-d %B %Y}{later}"}
    local = value.astimezone(writing.now.tzinfo) if writing.now else value
    gone = ", in the past" if writing.now and value < writing.now.replace(second=0) and not writing.past else ""
    return {"value": instant(value), "shown": f"{local:%A, %-d %B %Y, %H:%M} ({local.tzinfo}){gone or later}"}


@router.get("/records/{kind}/new")
async def new(request: Request, ctx: CurrentContext, kind: str) -> Response:
    """The form for a new record. The query string fills in fields, for example ``?account_id=...``."""
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CREATE, of.name)
    fields = record_forms.editable(of, new=True)
    given = {name: text for name, text in request.query_params.items() if of.field(name) is not None}
    texts = record_forms.texts_of(fields, {each.name: each.default for each in fields}) | given
    return await _new_form(request, ctx, of, texts)


@router.post("/records/{kind}")
async def create(request: Request, ctx: CurrentContext, kind: str) -> Response:
    """Create a record. The outbox sends this form with an id that the device generated. Errors are problem+json."""
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CREATE, of.name)
    texts = text_fields(await form_of(request))
    values = record_forms.values_of(record_forms.editable(of, new=True), texts, given=True)
    if texts.get("id"):
        values["id"] = texts["id"]

    async def work(tx: Tx) -> Reply:
        row = await records.create(tx, of, values)
        return redirect_reply(_page_after_create(of, row), f"{of.word.capitalize()} saved.")

    return to_response(await ctx.write(work))


def _page_after_create(kind: RecordType, row: Row) -> str:
    """The page to open. Prices, notes, affiliations and linked tasks are shown on the record they belong to."""
    if kind.name == "prices":
        return f"/records/products/{row['product_id']}"
    if kind.name == "notes":
        return f"/records/accounts/{row['account_id']}"
    if kind.name == "affiliations":
        return f"/records/contacts/{row['contact_id']}"
    if kind.name == "tasks" and row["record_id"]:
        return f"/records/{row['record_kind']}/{row['record_id']}"
    return f"/records/{kind.name}/{row['id']}"


async def _new_form(request: Request, ctx: RequestContext, kind: RecordType, texts: dict[str, str]) -> Response:
    fields = record_forms.editable(kind, new=True)
    async with ctx.read() as connection:
        titles = await _titles_of(connection, kind, texts)
        chosen = await choices(connection, kind, {})
        about = await _about(connection, texts)
    context = {
        "kind": kind,
        "fields": fields,
        "texts": texts,
        "titles": titles,
        "choices": chosen,
        "errors": {},
        "about": about,
    }
    return render(request, "employee/new.html", context)


async def _about(connection: Connection, texts: Mapping[str, str]) -> str:
    """The title of the record that a task is linked to."""
    kind = RECORD_TYPES.get(texts.get("record_kind", ""))
    if kind is None or not texts.get("record_id"):
        return ""
    id_ = id_of(texts["record_id"])
    return (await related.titles(connection, {kind.name: [id_]})).get(id_, "")


@router.get("/records/{kind}/{record}/edit")
async def edit(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CHANGE, of.name)
    async with ctx.read() as connection:
        row = await records.get(connection, ctx.actor, of, id_)
    was = record_forms.texts_of(record_forms.editable(of), row)
    return await _edit_form(request, ctx, of, row, was, was)


@router.get("/records/{kind}/{record}/facts")
async def facts(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """The details without the edit form, after Cancel."""
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, of.name)
    return await record_response(request, ctx, of, id_, part="record-facts", answered=True)


@router.post("/records/{kind}/{record}")
async def change(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CHANGE, of.name)
    form = text_fields(await form_of(request))
    fields = record_forms.editable(of)
    was = record_forms.unpacked(form.get("was", ""))
    typed = dict.fromkeys((each.name for each in fields), "") | form
    for each in fields:  # the choice between two versions, after a conflict
        if form.get(f"take.{each.name}") == "theirs":
            typed |= {each.name: was.get(each.name, ""), f"{each.name}.typed": ""}
    version = version_of(form.get("version", ""))
    mine = record_forms.changed(fields, typed, was)
    try:
        values = record_forms.values_of(mine, typed)
        if of.name in CASES and values.get("contact_id") and form.get("moves_to") != typed["contact_id"]:
            async with ctx.read() as connection:
                row = await records.get(connection, ctx.actor, of, id_)
            return await _edit_form(request, ctx, of, {**row, "version": version}, typed, was, moves=True)

        async def work(tx: Tx) -> Reply:
            row = await records.update(tx, of, id_, values, version)
            return Reply(200, str(row["version"]).encode(), "text/plain")

        await ctx.write(work)
    except Stale:
        return await _show_conflict(request, ctx, of, id_, typed, was)
    except (Invalid, Conflict) as error:
        async with ctx.read() as connection:
            row = await records.get(connection, ctx.actor, of, id_)
        return await _edit_form(request, ctx, of, {**row, "version": version}, typed, was, error=error)
    message = "Saved." if mine else "No changes."
    response = with_message(await record_response(request, ctx, of, id_, part="record-facts", answered=True), message)
    response.headers["HX-Trigger-After-Settle"] = "threefold:changed"
    return response


async def _show_conflict(
    request: Request, ctx: RequestContext, kind: RecordType, id_: UUID, typed: dict[str, str], was: dict[str, str]
) -> Response:
    """The form again, with the record's current version and both values of each field that both users changed."""
    fields = record_forms.editable(kind)
    async with ctx.read() as connection:
        row = await records.get(connection, ctx.actor, kind, id_)
        titles = await related.titles_in(connection, kind, [row])
    now = record_forms.texts_of(fields, row)
    mine = {each.name for each in record_forms.changed(fields, typed, was)}
    theirs = {each.name for each in record_forms.changed(fields, now, was)}
    texts = {name: typed[name] if name in mine else text for name, text in now.items()}
    texts |= {name: typed[name] for name in record_forms.TYPING_FIELDS if name in typed}
    conflict = {
        "who": titles.get(row["updated_by"], "Another user"),
        "at": row["updated_at"],
        "both": [each for each in fields if each.name in mine & theirs and now[each.name] != typed[each.name]],
        "only_theirs": [each for each in fields if each.name in theirs - mine],
        "now": now,
        "was": was,
    }
    return await _edit_form(request, ctx, kind, row, texts, now, conflict=conflict)


async def _edit_form(  # noqa: PLR0913 - one argument for each reason to show the form again
    request: Request,
    ctx: RequestContext,
    kind: RecordType,
    row: Row,
    texts: dict[str, str],
    was: dict[str, str],
    *,
    error: Invalid | Conflict | None = None,
    conflict: Mapping[str, Any] | None = None,
    moves: bool = False,
) -> Response:
    async with ctx.read() as connection:
        named = await related.titles_in(connection, kind, [row])
        titles = {str(id_): title for id_, title in named.items()} | await _titles_of(connection, kind, texts)
        chosen = await choices(connection, kind, {})
    context = {
        "kind": kind,
        "row": row,
        "record_path": f"/records/{kind.name}/{row['id']}",
        "fields": record_forms.editable(kind),
        "texts": texts,
        "was": record_forms.packed(was),
        "titles": titles,
        "choices": chosen,
        "errors": _errors(error),
        "conflict": conflict,
        "moves": moves,
    }
    return render(request, "employee/edit.html", context, status=422 if error or conflict or moves else 200)


async def _titles_of(connection: Connection, kind: RecordType, texts: Mapping[str, str]) -> dict[str, str]:
    """The titles of the records that the form's fields refer to, by id."""
    wanted: dict[str, set[UUID]] = {}
    for field in kind.fields:
        text = texts.get(field.name, "")
        if field.refers in RECORD_TYPES and len(text) == 36:
            wanted.setdefault(field.refers, set()).add(id_of(text))
    found = await related.titles(connection, wanted)
    return {str(id_): title for id_, title in found.items()}


def _errors(error: Invalid | Conflict | None) -> dict[str, str]:
    """The error messages by field. The key "" holds an error that belongs to no field."""
    if error is None:
        return {}
    fields = error.fields if isinstance(error, Invalid) else {}
    if fields:
        return {name: sentence(what) for name, what in fields.items()}
    return {"": " ".join(filter(None, (sentence(str(error)), sentence(error.hint))))}


@router.post("/records/{kind}/{record}/delete")
async def delete(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.DELETE, of.name)
    version = version_of(text_fields(await form_of(request)).get("version", ""))
    if question := await ask_before_deleting(request, ctx, of, [id_]):
        return question

    async def work(tx: Tx) -> Reply:
        back = f"/records/{of.name}"
        if of.name == "notes":
            back = _page_after_create(of, await records.get(tx.connection, tx.actor, of, id_))
        await records.delete(tx, of, id_, version)
        undo = f"/bin/{of.name}/{id_}/restore"
        return redirect_reply(back, f"{of.word.capitalize()} moved to the recycle bin.", undo=undo)

    return to_response(await ctx.write(work))


@router.post("/records/contacts/{record}/erase")
async def erase(request: Request, ctx: CurrentContext, record: str) -> Response:
    id_ = id_of(record)
    permissions.check(ctx.actor, permissions.Permission.ERASE)
    texts = text_fields(await form_of(request))
    kind = RECORD_TYPES["contacts"]
    async with ctx.read() as connection:
        row = await records.get(connection, ctx.actor, kind, id_, deleted=True)
    if texts.get("name", "").strip() != row["full_name"]:
        raise Invalid(
            "the name does not match",
            {"name": "must match the contact's name"},
            hint="type the name exactly as the page shows it",
        )

    async def work(tx: Tx) -> Reply:
        erased = await services_of(request).erase(tx, id_, texts.get("reason", "").strip()[:200])
        left = " Check the listed places, which may still name them." if erased["remaining"] else ""
        return redirect_reply("/admin/audit/erasures", f"The person was erased.{left}")

    reply = await ctx.write(work)
    if reply.status < 400:
        ctx.audit_action("erased", "contacts", id_)
    return to_response(reply)


async def ask_before_deleting(
    request: Request, ctx: RequestContext, kind: RecordType, ids: Sequence[UUID], *, target: str = ""
) -> Response | None:
    """Return a dialog that repeats the request with a confirmation, or None if the deletion can go on.

    ``target``: the selector of the element that the response to the repeated request replaces.
    """
    form = await form_of(request)
    if form.get("confirmed") == "true":
        return None
    async with ctx.read() as connection:
        active = await deleted_customers.still_active(connection, kind, ids)
    if not active:
        return None
    context = {"kind": kind, "count": len(ids), "active": active, "sent": form.multi_items(), "target": target}
    return render(request, "employee/delete_question.html", context, status=422, headers=_APPEND_TO_PAGE)
