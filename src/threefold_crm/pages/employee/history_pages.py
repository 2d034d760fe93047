"""The pages of past changes: the history of a record, its view at a past time, and bulk changes.

An earlier value can be restored from the history and from the past view. A restored value is a normal change: it is
validated, needs the record's current version, and appears in the history. The value is read from the data log, so the
form sends only the field and the version that had the value.

The list of bulk changes and the page of one of them both offer the undo, which list_pages.py runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from urllib.parse import urlencode
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import read_moment
from threefold_crm.clocks import case_states
from threefold_crm.datalog import record_history
from threefold_crm.datalog.record_versions import python_values
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.record_types import CASES, LINKABLE, RECORD_TYPES, Field, FieldType, RecordType
from threefold_crm.pages.formatting import Titles, author_without_name, readable
from threefold_crm.pages.query_parameters import OptionalId, id_or_none
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import form_of, id_of, kind_of, require_staff, text_fields, version_of, with_message
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

router = APIRouter(include_in_schema=False)
_PAGE: Final = 50

_HISTORY_PAGE: Final = 15
# The customer sets the rating, and each user decides what to watch. `record_kind` is restored with `record_id`.
_NOT_RESTORABLE: Final = ("satisfaction", "watchers", "record_kind")


@router.get("/batches")
async def bulk_changes_page(request: Request, ctx: CurrentContext, before: OptionalId = None) -> Response:
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        found = await record_history.recent_bulk_changes(connection, _PAGE + 1, before)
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
        (row,) = await with_summaries(connection, [await record_history.bulk_change(connection, id_)])
        changed = await record_history.changed_records(connection, id_)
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


@dataclass(frozen=True, slots=True)
class _ChangedValue:
    """One line of a history entry. ``old`` and ``new`` are texts or times; an empty value is ""."""

    field: Field
    old: Any
    new: Any
    restorable: bool


def can_change(ctx: RequestContext, kind: RecordType, row: Row) -> bool:
    """Whether the user may change the record. Deleted and merged records are read-only."""
    editable = not row["deleted_at"] and not row.get("merged_into_id")
    return editable and permissions.allows(ctx.actor, permissions.Permission.CHANGE, kind.name)


async def history_page(
    connection: Connection, ctx: RequestContext, kind: RecordType, row: Row, below: int | None
) -> dict[str, Any]:
    """The context of history.html: one page of the record's history, which starts below the version ``below``."""
    found = await record_history.timeline(connection, ctx.actor, kind, row["id"], after=below, limit=_HISTORY_PAGE)
    titles = await related.titles(connection, _referred(kind, found))
    entries = [_history_entry(kind, row, entry, titles) for entry in found]
    has_older = bool(found) and found[-1]["version"] > 1
    tagged: list[Row] = []
    if found and kind.name in LINKABLE:
        tagged = await record_history.tagging_times(
            connection, row["id"], found[-1]["at"] if has_older else None, below
        )
    return {
        "entries": await _with_bulk_changes(connection, entries, tagged),
        "before": found[-1]["version"] if has_older else None,
        "below": below,
    }


def _referred(kind: RecordType, entries: Sequence[Row]) -> dict[str, set[UUID]]:
    """The records that the old and new values refer to."""
    changes = [entry["changes"] or {} for entry in entries]
    sides = [{name: pair[side] for name, pair in each.items()} for each in changes for side in (0, 1)]
    return {name: {UUID(str(one)) for one in ids} for name, ids in related.referred(kind, sides).items()}


async def _with_bulk_changes(connection: Connection, entries: list[Row], tagged: Sequence[Row]) -> list[Row]:
    """Add its ``batch`` to each entry. Tags are records of their own, so their bulk changes get additional entries."""
    times = [each["at"] for each in (*entries, *tagged) if each.get("op") != "create"]
    found = await record_history.bulk_changes_at(connection, times) if times else []
    batches = {(batch["at"], batch["by"]): batch for batch in await with_summaries(connection, found)}
    merged = [{**entry, "batch": batches.pop((entry["at"], entry["actor"]), None)} for entry in entries]
    for each in tagged:
        batch = batches.pop((each["at"], each["actor"]), None)
        if batch is not None and batch["what"] in ("tag", "untag"):
            what = "added a tag" if batch["what"] == "tag" else "removed a tag"
            entry = {"who": batch["who"] or "The system", "what": what, "at": batch["at"], "reason": "", "lines": []}
            merged.insert(sum(other["at"] > batch["at"] for other in merged), {**entry, "batch": batch})
    return merged


def _history_entry(kind: RecordType, row: Row, entry: Row, titles: related.Titles) -> Row:
    changes = entry["changes"] or {}
    what = {"create": "created it", "delete": "deleted it permanently"}.get(entry["op"], "changed it")
    deleted = changes.get("deleted_at")
    if deleted is not None:
        what = "moved it to the recycle bin" if deleted[1] else "restored it from the recycle bin"
    if entry["erased"]:
        what += "; the content was erased"
    earlier = python_values(kind, {name: old for name, (old, _) in changes.items()})
    lines = [
        _ChangedValue(
            field,
            _shown(kind, field, old, titles),
            _shown(kind, field, new, titles),
            restorable=entry["op"] == "update" and _can_return(kind, field, row, earlier[name]),
        )
        for name, (old, new) in changes.items()
        if (field := kind.field(name)) is not None and name not in ("deleted_at", "paused_seconds")
    ]
    who = entry["actor_name"] or author_without_name(entry)
    return {**entry, "who": who, "what": what, "lines": lines}


def _shown(kind: RecordType, field: Field, value: Any, titles: related.Titles) -> Any:
    if field.type is FieldType.TIME and value:
        return datetime.fromisoformat(value)
    return readable(kind, field.name, value, titles)


def _is_restorable(field: Field) -> bool:
    return not field.kept and field.name not in _NOT_RESTORABLE


def _can_return(kind: RecordType, field: Field, row: Row, earlier: Any) -> bool:
    """Whether to offer the earlier value of a field. A case cannot return to every status."""
    if kind.name in CASES and field.name == "status":
        return earlier in case_states.FOLLOWS[kind.name][row["status"]]
    return _is_restorable(field) and earlier != row[field.name]


async def past_response(request: Request, ctx: RequestContext, kind: RecordType, id_: UUID, at: str) -> Response:
    """The record at a past time. The values that differ from today's can be restored."""
    permissions.check(ctx.actor, permissions.Permission.HISTORY, kind.name)
    moment = _moment(at)
    async with ctx.read() as connection:
        now = await records.get(connection, ctx.actor, kind, id_, deleted=True)
        missing = ""
        try:
            row = await records.as_of(connection, ctx.actor, kind, id_, moment)
        except NotFound as error:
            row, missing = now, str(error)
        titles = await related.titles_in(connection, kind, [row, now])
    ctx.audit_view(kind.name, id_)
    fields = [field for field in kind.fields if field.name not in ("watchers", "paused_seconds")]
    differs = [field for field in fields if row[field.name] != now[field.name]]
    restorable = [field for field in differs if _can_return(kind, field, now, row[field.name])]
    context = {
        "kind": kind,
        "row": row,
        "now": now,
        "record_path": f"/records/{kind.name}/{id_}",
        "past": moment,
        "missing": missing,
        "fields": fields,
        "differs": differs,
        "restorable": restorable if can_change(ctx, kind, now) else [],
        "titles": titles,
    }
    return render(request, "employee/past.html", context)


def _moment(text: str) -> datetime:
    try:
        return read_moment(text)
    except BadInput:
        raise Invalid(
            "invalid time", {"at": "must be a time like 2026-11-24T15:00:00Z"}, hint="choose a day and a time"
        ) from None


@router.post("/records/{kind}/{record}/restore-value")
async def restore_value(request: Request, ctx: CurrentContext, kind: str, record: str) -> Response:
    """Set ``field`` to its value in the version ``source``. ``at``: the time of the past view to return to."""
    of, id_ = kind_of(kind), id_of(record)
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.CHANGE, of.name)
    form = text_fields(await form_of(request))
    source, version = version_of(form.get("source", "")), version_of(form.get("version", ""))
    field = of.field(form.get("field", ""))
    if field is None or not _is_restorable(field) or not 0 < source < version:
        raise Invalid("this value cannot be restored", hint="choose a value in the record's history")
    is_money = "currency" in of.inseparable(field.name)
    message = "Amount and currency restored." if is_money else f"{field.title} restored."

    async def work(tx: Tx) -> Reply:
        await _restore(tx, of, id_, field, source, version)
        if form.get("at"):
            return redirect_reply(f"/records/{of.name}/{id_}?{urlencode({'at': form['at'][:40]})}", message)
        return Reply(204, headers={"HX-Trigger": "threefold:changed"})

    reply = await ctx.write(work)
    return with_message(to_response(reply), message) if reply.status == 204 else to_response(reply)


async def _restore(tx: Tx, kind: RecordType, id_: UUID, field: Field, source: int, version: int) -> None:
    failed = f"{field.title} was not restored"
    row = await records.get(tx.connection, tx.actor, kind, id_, deleted=True)
    if row["deleted_at"]:
        raise Conflict(
            f"{failed}, because the {kind.word} is in the recycle bin", hint=f"restore the {kind.word} first"
        )
    try:
        earlier = await record_history.state(tx.connection, kind, id_, source)
        await tx.connection.execute("SELECT set_config('crm.reason', 'restored an earlier value', true)")
        await records.update(tx, kind, id_, {name: earlier[name] for name in kind.inseparable(field.name)}, version)
    except Stale:
        raise Stale(
            f"{failed}, because the {kind.word} has changed in the meantime", hint="reload the page and try again"
        ) from None
    except Invalid as error:
        raise Invalid(f"{failed}, because {_why_invalid(error)}", hint=f"edit the {kind.word} instead") from None
    except (Conflict, NotFound) as error:
        raise Conflict(f"{failed}, because {error.message}", hint=error.hint) from None


def _why_invalid(error: Invalid) -> str:
    reasons = "; ".join(error.fields.values()) or error.message
    if reasons == "record not found":
        return "the record that it refers to was deleted or merged"
    return f"the earlier value is no longer valid ({reasons})"
