"""The list of bulk changes, and the page of one of them. Both offer the undo, which lists.py runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import plural
from threefold_crm.datalog import timeline
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.pages.query_parameters import OptionalId, id_or_none
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import id_of, require_staff
from threefold_crm.pages.visibility import Titles, readable
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Row

router = APIRouter(include_in_schema=False)
_PAGE: Final = 50


@router.get("/batches")
async def list_page(request: Request, ctx: CurrentContext, before: OptionalId = None) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        found = await timeline.recent_bulk_changes(connection, _PAGE + 1, before)
        rows = await with_summaries(connection, found[:_PAGE])
    context = {
        "rows": rows,
        "next_page": f"/batches?before={rows[-1]['id']}" if len(found) > _PAGE else "",
        "first_page": "/batches" if before else "",
    }
    return render(request, "employee/bulk_changes.html", context)


@router.get("/batches/{batch}")
async def batch_page(request: Request, ctx: CurrentContext, batch: str) -> Response:
    require_staff(ctx.actor)
    id_ = id_of(batch)
    async with ctx.read() as connection:
        (row,) = await with_summaries(connection, [await timeline.bulk_change(connection, id_)])
        changed = await timeline.changed_records(connection, id_)
        titles = await related.titles(connection, {row["kind"]: [each["id"] for each in changed]})
    reasons = {UUID(each["id"]): each["why"] for each in row["left_over"] or ()}
    records = [{**each, "title": titles.get(each["id"], ""), "why": reasons.get(each["item"], "")} for each in changed]
    records.sort(key=lambda each: (not each["why"], each["title"].casefold()))
    return render(request, "employee/bulk_change.html", {"batch": row, "records": records})


async def with_summaries(connection: Connection, batches: Sequence[Row]) -> list[Row]:
    """Add ``summary`` to each bulk change, such as "Set priority to “high” for 3 queries"."""
    wanted: dict[str, set[UUID]] = {}
    for batch in batches:
        changed = RECORD_TYPES[batch["kind"] if batch["what"] == "set" else "taggings"]
        for name, ids in related.referred(changed, [batch["changes"]]).items():
            wanted.setdefault(name, set()).update(filter(None, (id_or_none(str(each)) for each in ids)))
    titles = await related.titles(connection, wanted)
    return [{**batch, "summary": _summary(batch, titles)} for batch in batches]


def _summary(batch: Row, titles: Titles) -> str:
    kind, changes = RECORD_TYPES[batch["kind"]], batch["changes"]
    many = plural(batch["records"], kind.word, kind.plural)
    if batch["what"] == "delete":
        return f"Moved {many} to the recycle bin"
    if batch["what"] == "set":
        parts = [_assignment(batch["kind"], name, value, titles) for name, value in changes.items()]
        return f"Set {' and '.join(parts)} for {many}" if parts else f"Changed {many}"
    name = titles.get(UUID(changes["tag_id"])) if changes else None  # an erasure empties the changes
    tag = f"the tag “{name}”" if name else "a tag"
    return f"Added {tag} to {many}" if batch["what"] == "tag" else f"Removed {tag} from {many}"


def _assignment(kind_name: str, name: str, value: object, titles: Titles) -> str:
    """Describe the change of one field, such as ``priority to “high”``.

    A bulk change stores its values as the client sent them, so any text is possible.
    """
    kind = RECORD_TYPES[kind_name]
    field = kind.field(name)
    try:
        text = str(readable(kind, name, value, titles))
    except ValueError:
        text = str(value)
    return f"{field.title.lower() if field else name} to “{text[:60] or 'none'}”"
