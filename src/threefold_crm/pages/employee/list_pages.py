"""List pages of all record types: search, filters, sorting, paging, saved views and bulk changes.

A saved view is the filters, sort order and columns of a list under a name, private or shared.
"""

from __future__ import annotations

import json
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import plural, sentence
from threefold_crm.model import list_query, opt_outs, permissions
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.record_types import CASES, COMMON_FIELDS, LINKABLE, RECORD_TYPES, RecordType
from threefold_crm.notifications import unread
from threefold_crm.pages import list_urls, record_forms
from threefold_crm.pages.employee import editing
from threefold_crm.pages.employee.record_actions import get_or_create_tag
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import (
    choices,
    error_alert,
    form_of,
    id_of,
    kind_of,
    require_staff,
    text_fields,
    version_of,
    with_message,
)
from threefold_crm.records import batches, callers, related, views
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

router = APIRouter(include_in_schema=False)

_MAX_REASONS: Final = 10


@router.post("/views/{kind}")
async def save_view(request: Request, ctx: CurrentContext, kind: str) -> Response:
    """Save a view. ``asked``: the URL of the list, whose query string is saved."""
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.VIEW)
    form = await form_of(request)
    texts = text_fields(form)
    pairs = list_urls.pairs_of(parse_qsl(urlsplit(texts.get("asked", "")).query, keep_blank_values=True))
    columns = [str(name) for name in form.getlist("column")]
    asked = urlsplit(list_urls.address("/", pairs)).query

    async def work(tx: Tx) -> Reply:
        row = await views.save(tx, of, texts.get("name", ""), asked, columns, shared=texts.get("shared") == "true")
        to = list_urls.address(f"/records/{of.name}", [*pairs, ("view", str(row["id"]))])
        return redirect_reply(to, f"“{row['name']}” saved.")

    return to_response(await ctx.write(work))


@router.post("/views/{kind}/{view}/remove")
async def remove_view(request: Request, ctx: CurrentContext, kind: str, view: str) -> Response:
    of, id_ = kind_of(kind), id_of(view)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.VIEW)
    await request.body()

    async def work(tx: Tx) -> Reply:
        await views.remove(tx, id_)
        return redirect_reply(f"/records/{of.name}", "View removed.")

    return to_response(await ctx.write(work))


@router.get("/records/{kind}")
async def list_page(request: Request, ctx: CurrentContext, kind: str) -> Response:
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, of.name)
    return await _page(request, ctx, of)


async def _page(request: Request, ctx: RequestContext, kind: RecordType, wrong: Exception | None = None) -> Response:
    async with ctx.read() as connection:
        context = await _context(connection, ctx, kind, request)
    if wrong is not None:
        context["wrong"] = _bulk_error(kind, wrong, context["rows"])
    return render(request, "employee/list.html", context)


def _bulk_error(kind: RecordType, error: Exception, rows: list[Row]) -> dict[str, Any]:
    """The alert for a refused bulk change. Its reasons name a field, or a record by its title."""
    fields: dict[str, str] = getattr(error, "fields", {})
    records_named = {str(row["id"]): str(row[kind.title]) for row in rows if str(row["id"]) in fields}
    names = {field.name: field.title for field in kind.fields} | records_named
    reasons = [(names.get(name, kind.word.capitalize()), why) for name, why in list(fields.items())[:_MAX_REASONS]]
    hint = {"hint": "Leave out these records and try again."} if records_named else {}
    return error_alert(error) | hint | {"reasons": reasons}


async def _context(connection: Connection, ctx: RequestContext, kind: RecordType, request: Request) -> dict[str, Any]:
    given = request.query_params.multi_items()
    texts, path = dict(given), f"/records/{kind.name}"
    pairs = list_urls.pairs_of(given)
    saved = await views.views(connection, ctx.actor, kind)
    view = next((row for row in saved if str(row["id"]) == texts.get("view")), None)
    wrong = None
    turned = [(name, texts[name]) for name in ("after", "before") if texts.get(name)]
    try:
        pairs = list_urls.with_typed_value(kind, pairs, texts)
        query = list_query.parse(kind, [*pairs, *turned])
        found = await records.page(connection, ctx.actor, kind, query)
    except BadInput as error:
        wrong = _filter_error(error)
        pairs = list_urls.pairs_of([pair for pair in given if pair[0] != "ff"])
        query = list_query.parse(kind, [])
        found = await records.page(connection, ctx.actor, kind, query)
    columns = _columns(kind, texts.get("columns", ""), view)
    kept = [*pairs, *([("view", str(view["id"]))] if view is not None else []), *_own_columns(texts)]
    wanted = related.referred(kind, found.rows)
    for one in query.filters:
        field = kind.field(one.field)
        if field is not None and field.refers in RECORD_TYPES and one.op in ("eq", "in"):
            values = one.value if isinstance(one.value, tuple) else (one.value,)
            wanted.setdefault(field.refers, set()).update(value for value in values if isinstance(value, UUID))
    titles = await related.titles(connection, wanted)
    return {
        "kind": kind,
        "fields": [field for field in map(kind.field, columns) if field is not None],
        "columns": columns,
        "cell_class": list_urls.cell_class,
        "rows": found.rows,
        "marks": await unread.marks(connection, ctx.actor, [kind.name], [row["id"] for row in found.rows]),
        "titles": titles,
        "choices": await choices(connection, kind, titles),
        "all_tags": await related.small(connection, RECORD_TYPES["tags"]) if kind.name in LINKABLE else [],
        "asked_text": query.text,
        "numbered": await callers.numbered_issue(connection, query.text) if kind.name in CASES else None,
        "sort": query.sort or kind.sort,
        "chips": list_urls.chips(kind, path, kept, titles),
        "pairs": pairs,
        "picked": dict(pairs),
        "sortable": [column for column in columns if list_urls.sortable(kind, column)],
        "settable": list_urls.settable(kind),
        "filterable": list_urls.filterable(kind),
        "filtered_names": {field.name for field in list_urls.filterable(kind)},
        "choice_pairs": lambda field: [(one, one.capitalize()) for one in field.choices],
        "comparable": list_urls.comparable(kind),
        "ops": list_urls.OPS,
        "all_fields": [*kind.fields, *(field for field in COMMON_FIELDS if field.name in ("created_at", "updated_at"))],
        "saved": [(row, list_urls.address(path, [*_saved_query(row), ("view", str(row["id"]))])) for row in saved],
        "view": view,
        "presets": [
            (name, list_urls.address(path, wanted_pairs), sorted(wanted_pairs) == sorted(pairs) and view is None)
            for name, wanted_pairs in list_urls.presets(kind, ctx.actor.user)
        ],
        "address": list_urls.address(path, kept),
        "bulk_address": list_urls.address(f"{path}/bulk", [*kept, *turned]),
        "export_address": list_urls.address(
            f"/api/v1/exports/{kind.name}.csv",
            [*pairs, ("bom", "true"), *_own_columns(texts, *filter(kind.field, opt_outs.LABELS))],
        ),
        "clear": path,
        "sort_link": lambda by: list_urls.address(path, [pair for pair in kept if pair[0] != "sort"], sort=by),
        **list_urls.pager(path, kept, found.prev, found.next),
        "live_address": list_urls.address(path, [*kept, *turned]),
        "can_create": permissions.allows(ctx.actor, permissions.Permission.CREATE, kind.name),
        "can_bulk": permissions.allows(ctx.actor, permissions.Permission.BULK, kind.name),
        "can_export": permissions.allows(ctx.actor, permissions.Permission.EXPORT, kind.name),
        "wrong": wrong,
    }


def _filter_error(error: BadInput) -> dict[str, str]:
    fields = error.fields if isinstance(error, Invalid) else {}
    why = "; ".join(f"{name}: {what}" for name, what in fields.items())
    return {"text": "Invalid filter: the whole list is shown.", "hint": sentence(why or str(error))}


def _columns(kind: RecordType, text: str, view: Row | None) -> list[str]:
    chosen = [name for name in text.split(",") if kind.field(name)] or list(view["columns"] if view else ())
    return [kind.title, *(name for name in chosen if name != kind.title)] if chosen else list(kind.columns)


def _own_columns(texts: dict[str, str], *always: str) -> list_urls.Pairs:
    """The columns that the user has chosen, if any, and those that must ``always`` go with them."""
    if not texts.get("columns"):
        return []
    names = [*texts["columns"].split(","), *always]
    return [("columns", ",".join(dict.fromkeys(names)))]


def _saved_query(row: Row) -> list_urls.Pairs:
    found = parse_qsl(row["asked"], keep_blank_values=True)
    return list(found)


@router.post("/records/{kind}/bulk")
async def bulk(request: Request, ctx: CurrentContext, kind: str) -> Response:
    """Change the selected records. ``do``: set:<field>, tag, untag or delete. ``item``: id:version for each record."""
    of = kind_of(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.BULK, of.name)
    form = await form_of(request)
    texts = text_fields(form)
    items = [_item(str(text)) for text in form.getlist("item")]
    action = texts.get("do", "")
    ids = [id_ for id_, _ in items]
    if action == "delete" and (
        question := await editing.ask_before_deleting(request, ctx, of, ids, target="#list-rows")
    ):
        return question
    try:
        reply = await ctx.write(_batch(of, action, items, texts))
    except (Invalid, Conflict, Stale) as error:
        return await _page(request, ctx, of, error)
    batch = json.loads(reply.body)
    many = plural(batch["records"], of.word, of.plural)
    message = {
        "delete": f"{many} moved to the recycle bin.",
        "tag": f"{many} tagged.",
        "untag": f"Tag removed from {many}.",
    }
    return with_message(
        await _page(request, ctx, of), message.get(action, f"{many} changed."), f"/batches/{batch['id']}/undo"
    )


def _batch(kind: RecordType, action: str, items: list[tuple[UUID, int]], texts: dict[str, str]) -> Any:
    async def work(tx: Tx) -> Reply:
        if not items:
            raise Invalid("no records selected", hint="select some records first")
        if action == "delete":
            row = await batches.delete(tx, kind, items)
        elif action in ("tag", "untag"):
            tag = await get_or_create_tag(tx, texts.get("tag", ""))
            row = await batches.tag(tx, kind, items, tag, remove=action == "untag")
        else:
            field = next((each for each in list_urls.settable(kind) if f"set:{each.name}" == action), None)
            if field is None:
                raise Invalid("no action selected", hint="choose an action")
            value = record_forms.values_of([field], {**texts, field.name: texts.get(action, "")})
            row = await batches.apply(tx, kind, items, value)
        body = json.dumps({"id": str(row["id"]), "records": row["records"]}).encode()
        return Reply(200, body)

    return work


def _item(text: str) -> tuple[UUID, int]:
    record, _, version = text.partition(":")
    return id_of(record), version_of(version)


@router.post("/batches/{batch}/undo")
async def undo(request: Request, ctx: CurrentContext, batch: str) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.BULK)
    id_ = id_of(batch)
    await request.body()

    async def work(tx: Tx) -> Reply:
        row = await batches.undo(tx, id_)
        left = len(row["left_over"] or ())
        message = f"Undone, except for {plural(left, 'record')} that changed since." if left else "Undone."
        return Reply(200, json.dumps({"message": message}).encode())

    return to_response(await ctx.write(work))
