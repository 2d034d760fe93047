"""The queue, the employees' start page: open cases, the most urgent first."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response

from threefold_crm.cases import cases
from threefold_crm.clocks import policies
from threefold_crm.mail_in import stored_mail
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.record_types import CASES, RECORD_TYPES
from threefold_crm.notifications import unread
from threefold_crm.pages.clocks import database_now, next_clock
from threefold_crm.pages.formatting import capped
from threefold_crm.pages.query_parameters import one_of
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import case_of, error_alert, form_of, id_of, with_message
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Tx

router = APIRouter(include_in_schema=False)
_SHOWS: Final = {"mine": "Mine", "team": "My team", "unassigned": "Unassigned", "all": "Everyone"}
_ONLY: Final = {"": "All", "unread": "Unread", "replied": "Customer replied"}
_MAX_CASES: Final = 100
_Show = Annotated[str, one_of(_SHOWS, "all")]
_Only = Annotated[str, one_of(_ONLY)]


@router.get("/queue")
async def queue(request: Request, ctx: CurrentContext, show: _Show = "all", only: _Only = "") -> Response:
    return await _page(request, ctx, show, only)


@router.post("/queue/{kind}/{record}/take")
async def take(
    request: Request, ctx: CurrentContext, kind: str, record: str, show: _Show = "all", only: _Only = ""
) -> Response:
    """Assign a case to the current user. If a colleague has just taken it, the page shows that instead."""
    case, id_ = case_of(kind), id_of(record)
    permissions.check(ctx.actor, permissions.Permission.WORK, case.name)
    await form_of(request)

    async def work(tx: Tx) -> Reply:
        row = await cases.take(tx, case, id_)
        return Reply(200, row["subject"].encode(), "text/plain")

    try:
        reply = await ctx.write(work)
    except Conflict as error:
        return with_message(await _page(request, ctx, show, only), " ".join(error_alert(error).values()))
    return with_message(await _page(request, ctx, show, only), f"“{reply.body.decode()}” is assigned to you.")


async def _page(request: Request, ctx: RequestContext, show: str, only: str) -> Response:
    permissions.check(ctx.actor, permissions.Permission.WORK, "queries")
    async with ctx.read() as connection:
        context = await _context(connection, ctx, show, only)
    return render(request, "employee/queue.html", context)


async def _context(connection: Connection, ctx: RequestContext, show: str, only: str) -> dict[str, Any]:
    team = await _team(connection, ctx.actor.user)
    if show == "team" and team is None:
        show = "all"
    find = partial(unread.marked_queue, replied=only == "replied") if only else partial(cases.list_queue)
    rows = await find(
        connection,
        ctx.actor,
        mine=show == "mine",
        team=team if show == "team" else None,
        unassigned=show == "unassigned",
        limit=_MAX_CASES,
    )
    now, offices = await database_now(connection), await policies.offices(connection)
    return {
        "shows": [(key, text) for key, text in _SHOWS.items() if key != "team" or team is not None],
        "show": show,
        "filters": _ONLY,
        "only": only,
        "marks": await unread.marks(connection, ctx.actor, CASES, [row["id"] for row in rows]),
        "rows": [(row, RECORD_TYPES[row["kind"]], next_clock(row["kind"], row, now, offices)) for row in rows],
        "full": len(rows) == _MAX_CASES,
        "set_aside": capped(await stored_mail.count_set_aside(connection), stored_mail.MAX_COUNT),
    }


async def _team(connection: Connection, user: UUID | None) -> UUID | None:
    people = await related.staff(connection)
    return next((row["team_id"] for row in people if row["id"] == user), None)
