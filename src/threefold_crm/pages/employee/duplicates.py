"""Duplicates: find them, compare two records side by side, merge them field by field, and undo a merge."""

from __future__ import annotations

import json
from typing import Final

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import NotFound
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import MERGEABLE, RECORD_TYPES, RecordType
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import form_of, id_of, kind_of, require_staff, text_fields
from threefold_crm.records import merging, related
from threefold_crm.records import service as records
from threefold_crm.request_context import CurrentContext, Reply, Tx

router = APIRouter(include_in_schema=False)
_MAX_GROUPS: Final = 50


@router.get("/duplicates")
async def duplicates(request: Request, ctx: CurrentContext, kind: str = "contacts") -> Response:
    of = _record_type(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.MERGE, of.name)
    async with ctx.read() as connection:
        groups = await merging.duplicates(connection, of, _MAX_GROUPS)
        done = await merging.merges(connection, of, 20)
        titles = await related.titles_in(connection, of, [row for group in groups for row in group.rows])
    context = {
        "kind": of,
        "kinds": [RECORD_TYPES[name] for name in MERGEABLE],
        "groups": groups,
        "merges": done,
        "titles": titles,
        "full": len(groups) == _MAX_GROUPS,
    }
    return render(request, "employee/duplicates.html", context)


@router.get("/duplicates/{kind}/compare")
async def compare(request: Request, ctx: CurrentContext, kind: str, a: str = "", b: str = "") -> Response:
    of = _record_type(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.MERGE, of.name)
    if not a or not b or a == b:
        raise Invalid(
            f"choose two different {of.name}",
            {"b": f"choose another {of.word}"},
            hint="choose another record to compare",
        )
    async with ctx.read() as connection:
        rows = [await records.get(connection, ctx.actor, of, id_of(text)) for text in (a, b)]
        titles = await related.titles_in(connection, of, rows)
    for row in rows:
        ctx.audit_view(of.name, row["id"])
    fields = [field for field in of.fields if not field.kept and field.name != "other_phones"]  # all are kept
    context = {
        "kind": of,
        "rows": rows,
        "titles": titles,
        "same": [field for field in fields if rows[0][field.name] == rows[1][field.name]],
        "differing": [field for field in fields if rows[0][field.name] != rows[1][field.name]],
    }
    return render(request, "employee/compare.html", context)


@router.post("/duplicates/{kind}/merge")
async def merge_two(request: Request, ctx: CurrentContext, kind: str) -> Response:
    """Merge the records ``a`` and ``b``. ``keep``: the one that stays. ``use.<field>``: the one whose value is used."""
    of = _record_type(kind)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.MERGE, of.name)
    texts = text_fields(await form_of(request))
    kept = "b" if texts.get("keep") == "b" else "a"
    keep, drop = id_of(texts.get(kept, "")), id_of(texts.get("a" if kept == "b" else "b", ""))
    choices = {
        name.removeprefix("use."): "keep" if text == kept else "drop"
        for name, text in texts.items()
        if name.startswith("use.") and text in ("a", "b")
    }

    async def work(tx: Tx) -> Reply:
        merge_id = await merging.merge(tx, of, keep, drop, choices)
        return redirect_reply(
            f"/records/{of.name}/{keep}", f"The {of.name} were merged.", undo=f"/merges/{merge_id}/undo"
        )

    return to_response(await ctx.write(work))


@router.post("/merges/{merge_id}/undo")
async def undo(request: Request, ctx: CurrentContext, merge_id: str, goto: str = "") -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.WORK, "queries")
    id_ = id_of(merge_id)
    await request.body()

    async def work(tx: Tx) -> Reply:
        row = await merging.undo(tx, id_)
        message = "Merge undone."
        if goto == "list":
            return redirect_reply(f"/duplicates?kind={row['kind']}", message)
        return Reply(200, json.dumps({"message": message}).encode())

    return to_response(await ctx.write(work))


def _record_type(name: str) -> RecordType:
    kind = kind_of(name)
    if name not in MERGEABLE:
        raise NotFound(f"{name} cannot be merged", hint=f"only {' and '.join(MERGEABLE)} can be merged")
    return kind
