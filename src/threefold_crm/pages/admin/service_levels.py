"""Service levels: the response and resolution times for each priority, and the office hours.

Each row of the table is edited in place. A row without a policy shows the default times.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import time
from typing import Any, Final

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.output.words import exact_duration, sentence
from threefold.kernel.parsing.time_text import read_clock
from threefold_crm.clocks import policies
from threefold_crm.clocks.sla import Office
from threefold_crm.model.crm_errors import Conflict, Invalid, Stale
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.record_types import CASES, PRIORITIES, RECORD_TYPES, list_name
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import (
    error_alert,
    form_of,
    id_of,
    require_administrator,
    text_fields,
    version_of,
    with_message,
)
from threefold_crm.pages.typed_durations import minutes_of
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx, no_content

router = APIRouter(include_in_schema=False)
_POLICIES: Final = RECORD_TYPES["policies"]
_DAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_TIMES: Final = ("first_response_minutes", "resolution_minutes")


@router.get("/admin/policies")
async def service_levels(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    return await _page(request, ctx)


async def _page(
    request: Request, ctx: RequestContext, error: Exception | None = None, typed: dict[str, Any] | None = None
) -> Response:
    """The page. After a rejected change of the office hours it keeps the typed values and uses the current version."""
    async with ctx.read() as connection:
        made = await _policies(connection, ctx)
        hours = await policies.office_hours(connection)
        teams = await related.small(connection, RECORD_TYPES["teams"])
    office = hours.office
    fields = error.fields if isinstance(error, Invalid) else {}
    shown: dict[str, Any] = {
        "zone": office.zone,
        "opens": f"{office.opens:%H:%M}",
        "closes": f"{office.closes:%H:%M}",
        "days": list(office.days),
    }
    context = {
        "tables": [(kind, [_line(kind, number, made) for number in PRIORITIES]) for kind in CASES],
        "teams": teams,
        "editing": False,
        "answered": False,
        "office": typed or shown,
        "office_version": hours.version,
        "office_wrong": error_alert(error) if error is not None and not fields else None,
        "days": list(enumerate(_DAYS)),
        "errors": {name: sentence(what) for name, what in fields.items()},
    }
    block = "office_form" if request.method == "POST" else ""
    return render(request, "admin/policies.html", context, status=422 if error else 200, block=block)


async def _policies(connection: Connection, ctx: RequestContext) -> dict[tuple[str, int], Row]:
    found = await records.page(connection, ctx.actor, _POLICIES, ListQuery(sort="name", limit=200))
    return {(row["record_kind"], row["priority"]): row for row in found.rows}


def _line(kind: str, number: int, made: Mapping[tuple[str, int], Row]) -> dict[str, Any]:
    policy = made.get((kind, number))
    times = (policy[_TIMES[0]], policy[_TIMES[1]]) if policy else policies.DEFAULTS[number]
    return {
        "id": f"policy-{kind}-{number}",
        "path": f"/admin/policies/{kind}/{number}",
        "kind": kind,
        "number": number,
        "policy": policy,
        "texts": {name: exact_duration(60 * minutes) for name, minutes in zip(_TIMES, times, strict=True)},
        "office": bool(policy and policy["office_hours"]),
        "team": policy["escalate_to_id"] if policy else None,
    }


@router.get("/admin/policies/{kind}/{number}")
async def line(request: Request, ctx: CurrentContext, kind: str, number: str, edit: str = "") -> Response:
    """One row of the table, for reading or with its edit form."""
    require_administrator(ctx.actor)
    return await _one(request, ctx, *_parse_policy_id(kind, number), editing=bool(edit))


async def _one(
    request: Request,
    ctx: RequestContext,
    kind: str,
    number: int,
    *,
    editing: bool = False,
    error: Exception | None = None,
    typed: Mapping[str, Any] | None = None,
) -> Response:
    async with ctx.read() as connection:
        line = _line(kind, number, await _policies(connection, ctx)) | dict(typed or {})
        teams = await related.small(connection, RECORD_TYPES["teams"])
    fields = error.fields if isinstance(error, Invalid) else {}
    context = {
        "line": line,
        "teams": teams,
        "editing": editing,
        "answered": not editing,
        "errors": {name: sentence(what) for name, what in fields.items()},
        "wrong": error_alert(error) if error is not None and not fields else None,
    }
    return render(request, "admin/policy.html", context, status=422 if error else 200)


@router.post("/admin/policies/{kind}/{number}")
async def change(request: Request, ctx: CurrentContext, kind: str, number: str) -> Response:
    require_administrator(ctx.actor)
    kind, priority = _parse_policy_id(kind, number)
    texts = text_fields(await form_of(request))
    typed = {
        "texts": {name: texts.get(name, "") for name in _TIMES},
        "office": texts.get("office_hours") == "true",
        "team": id_of(texts["escalate_to_id"]) if texts.get("escalate_to_id") else None,
    }
    try:
        values = _values(typed)

        async def work(tx: Tx) -> Reply:
            if texts.get("policy"):
                based_on = version_of(texts.get("version", ""))
                await records.update(tx, _POLICIES, id_of(texts["policy"]), values, based_on)
            else:
                name = f"{list_name(kind).capitalize()}, {PRIORITIES[priority]}"
                own = {"name": name, "record_kind": kind, "priority": priority}
                await records.create(tx, _POLICIES, own | values)
            return Reply(204)

        await ctx.write(work)
    except (Invalid, Conflict, Stale, NotFound) as error:
        return await _one(request, ctx, kind, priority, editing=True, error=error, typed=typed)
    return with_message(await _one(request, ctx, kind, priority), "Saved. It applies to new issues.")


@router.post("/admin/policies/{kind}/{number}/default")
async def back_to_default(request: Request, ctx: CurrentContext, kind: str, number: str) -> Response:
    require_administrator(ctx.actor)
    kind, priority = _parse_policy_id(kind, number)
    policy = id_of(text_fields(await form_of(request)).get("policy", ""))
    await ctx.write(no_content(lambda tx: records.delete(tx, _POLICIES, policy, None)))
    return with_message(await _one(request, ctx, kind, priority), "Reset to the default.")


def _values(typed: Mapping[str, Any]) -> dict[str, Any]:
    """Parse the form of one row. Raises Invalid for an invalid duration."""
    first, resolution = (minutes_of(typed["texts"][name]) for name in _TIMES)
    message = "must be a duration like 4 h, and at most one year"
    wrong = {name: message for name, found in zip(_TIMES, (first, resolution), strict=True) if found is None}
    if first is not None and resolution is not None and resolution < first:
        wrong["resolution_minutes"] = "must not be shorter than the time to the first answer"
    if wrong:
        raise Invalid("invalid service level", wrong)
    values = {"first_response_minutes": first, "resolution_minutes": resolution}
    return {**values, "office_hours": typed["office"], "escalate_to_id": typed["team"]}


def _parse_policy_id(kind: str, number: str) -> tuple[str, int]:
    if kind not in CASES or number not in {str(each) for each in PRIORITIES}:
        raise NotFound("service level not found", hint="issues have one for each priority")
    return kind, int(number)


@router.post("/admin/office")
async def office(request: Request, ctx: CurrentContext) -> Response:
    require_administrator(ctx.actor)
    form = await form_of(request)
    days = sorted({int(str(text)) for text in form.getlist("day") if str(text) in set("0123456")})
    typed = {name: str(form.get(name, "")) for name in ("zone", "opens", "closes")} | {"days": days}
    try:
        hours = Office(str(typed["zone"]).strip(), _time(typed, "opens"), _time(typed, "closes"), tuple(days))
        await ctx.write(no_content(lambda tx: policies.set_office(tx, hours, version_of(str(form.get("version", ""))))))
    except (Invalid, Stale) as error:
        return await _page(request, ctx, error, typed)
    return with_message(await _page(request, ctx), "Office hours saved.")


def _time(typed: dict[str, Any], name: str) -> time:
    text = typed[name].strip()
    try:
        return read_clock(f"{text}:00" if text.isdigit() and len(text) < 3 else text)
    except BadInput:
        raise Invalid("invalid time of day", {name: "must be a time like 09:00"}) from None
