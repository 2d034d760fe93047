"""The page of one record of any type: details, conversation, related records and history; also at a past time.

The parts of the page are template blocks that htmx requests one by one (rendering.py). For each request, only the data
of that part is read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.crm.clocks import case_states, policies
from threefold.crm.datalog import timeline
from threefold.crm.model import permissions
from threefold.crm.model.errors import Invalid
from threefold.crm.model.record_types import CASES, CHANNELS, LINKABLE, MERGEABLE, RECORD_TYPES, RecordType
from threefold.crm.pages.clocks import clock_view, database_now
from threefold.crm.pages.query_parameters import OptionalNumber
from threefold.crm.pages.rendering import render
from threefold.crm.pages.staff import id_of, kind_of, require_staff
from threefold.crm.pages.visibility import readable, shown_fields
from threefold.crm.records import attachments, records, related
from threefold.crm.request_context import Connection, CurrentContext, RequestContext, Row
from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.time_text import read_moment

router = APIRouter(include_in_schema=False)
_HISTORY_PAGE: Final = 15
_MAX_MESSAGES: Final = {"queries": 200, "requests": 200, "contacts": 20}  # the newest messages
# The data that each part of the page needs. The whole page needs all of it.
_PART_DATA: Final[Mapping[str, frozenset[str]]] = {
    "record-top": frozenset({"clocks"}),
    "record-facts": frozenset(),
    "record-talk": frozenset({"talk"}),
    "record-words": frozenset({"talk"}),
    "record-work": frozenset({"people"}),
    "record-around": frozenset({"around"}),
    "record-tags": frozenset({"tags"}),
    "record-files": frozenset({"files"}),
    "record-timeline": frozenset({"timeline"}),
}
_ALL_DATA: Final = frozenset({"clocks", "talk", "people", "around", "tags", "files", "timeline"})


@router.get("/records/{kind}/{record}")
async def record_page(
    request: Request, ctx: CurrentContext, kind: str, record: str, at: str = "", before: OptionalNumber = None
) -> Response:
    """The record now or at a past time (``at``). ``before``: the history starts below this version."""
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, of.name)
    if at:
        return await _past(request, ctx, of, id_, _moment(at))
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
    block = part.replace("-", "_") if part in _PART_DATA else ""
    return render(request, "employee/record.html", context | more, status=status, block=block)


async def context_of(
    connection: Connection, ctx: RequestContext, kind: RecordType, row: Row, want: Iterable[str], before: int | None
) -> dict[str, Any]:
    editable = not row["deleted_at"] and not row.get("merged_into_id")  # a merged record is read-only
    context: dict[str, Any] = {
        **_frame(kind, row),
        "past": None,
        "can_change": permissions.allows(ctx.actor, permissions.Permission.CHANGE, kind.name) and editable,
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
    if "talk" in want:
        talked = kind.name in CASES or kind.name == "contacts"
        context |= {
            "talk": await related.conversation(connection, kind, id_, _MAX_MESSAGES[kind.name]) if talked else None,
            "channels": CHANNELS,
        }
        if kind.name == "contacts":
            wanted.setdefault("contacts", set()).add(id_)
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
        context |= await _timeline(connection, ctx, kind, id_, before)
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


async def _clocks(connection: Connection, kind: RecordType, row: Row) -> list[Any]:
    if kind.name not in CASES:
        return []
    now = await database_now(connection)
    readings = await policies.clocks(connection, kind.name, row)
    names = {"first_response": "Answer", "resolution": "Resolution"}
    return [clock_view(names[name], reading, now) for name, reading in readings.items()]


async def _timeline(
    connection: Connection, ctx: RequestContext, kind: RecordType, id_: UUID, before: int | None
) -> dict[str, Any]:
    """One page of the record's history, with titles for ids and labels for fields."""
    entries = await timeline.timeline(connection, ctx.actor, kind, id_, after=before, limit=_HISTORY_PAGE)
    wanted: dict[str, set[UUID]] = {}
    for entry in entries:
        for position in (0, 1):
            sides = {name: change[position] for name, change in (entry["changes"] or {}).items()}
            for name, ids in related.referred(kind, [{**sides, "record_kind": sides.get("record_kind")}]).items():
                wanted.setdefault(name, set()).update(UUID(str(one)) for one in ids)
    titles = await related.titles(connection, wanted)
    return {
        "entries": [_history_entry(kind, entry, titles) for entry in entries],
        "before": entries[-1]["version"] if entries and entries[-1]["version"] > 1 else None,
        "from_newest": before is None,
    }


def _history_entry(kind: RecordType, entry: Row, titles: related.Titles) -> dict[str, Any]:
    changes = entry["changes"] or {}
    what = {"create": "created it", "delete": "deleted it permanently"}.get(entry["op"], "changed it")
    deleted = changes.get("deleted_at")
    if deleted is not None:
        what = "moved it to the recycle bin" if deleted[1] else "restored it from the recycle bin"
    if entry["erased"]:
        what += "; the content was erased"
    lines = []
    for name, (old, new) in changes.items():
        field = kind.field(name)
        if field is None or name in ("deleted_at", "paused_seconds"):
            continue
        is_time = field.type == "time"
        shown_old, shown_new = (readable(kind, name, value, titles) for value in (old, new))
        if is_time:
            shown_old, shown_new = (datetime.fromisoformat(value) if value else "" for value in (old, new))
        lines.append((field.title, shown_old, shown_new, is_time))
    return {
        **entry,
        "who": entry["actor_name"] or ("Unknown user" if entry["actor"] else _system_actor(entry)),
        "what": what,
        "lines": lines,
    }


def _system_actor(entry: Row) -> str:
    """The actor of a change without a user. The CRM's own changes have a reason; direct SQL changes have none."""
    return "The system" if entry["reason"] else "Direct database change"


async def _past(request: Request, ctx: RequestContext, kind: RecordType, id_: UUID, moment: datetime) -> Response:
    """The record at a past time, without any controls to change it."""
    permissions.check(ctx.actor, permissions.Permission.HISTORY, kind.name)
    async with ctx.read() as connection:
        now = await records.get(connection, ctx.actor, kind, id_, deleted=True)
        missing = ""
        try:
            row = await records.as_of(connection, ctx.actor, kind, id_, moment)
        except NotFound as error:
            row, missing = now, str(error)
        titles = await related.titles_in(connection, kind, [row])
    ctx.audit_view(kind.name, id_)
    differs = [field.name for field in kind.fields if row[field.name] != now[field.name]]
    context = {
        **_frame(kind, row),
        "past": moment,
        "missing": missing,
        "now": now,
        "differs": differs,
        "titles": titles,
        "shown_kinds": [field for field in kind.fields if field.name != "watchers"],
    }
    return render(request, "employee/past.html", context)


def _moment(text: str) -> datetime:
    try:
        return read_moment(text)
    except BadInput:
        raise Invalid(
            "invalid time", {"at": "must be a time like 2026-11-24T15:00:00Z"}, hint="choose a day and a time"
        ) from None
