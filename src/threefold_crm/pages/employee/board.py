"""Kanban boards: deals by stage, cases by status. Cards move by dragging, by their menu or by keys."""

from __future__ import annotations

import json
from typing import Any, Final

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases
from threefold_crm.clocks import case_states, policies
from threefold_crm.model import permissions
from threefold_crm.model.record_types import (
    CASES,
    QUERY_STATES,
    RECORD_TYPES,
    REQUEST_STATES,
    STAGES,
    RecordType,
    list_name,
)
from threefold_crm.notifications import unread
from threefold_crm.pages.clocks import database_now, next_clock
from threefold_crm.pages.query_parameters import Flag
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import form_of, id_of, require_staff, text_fields, version_of, with_message
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Tx

router = APIRouter(include_in_schema=False)
LANES: Final = {"deals": STAGES, "queries": QUERY_STATES, "requests": REQUEST_STATES}


@router.get("/board")
async def board(request: Request, ctx: CurrentContext, kind: str = "deals", mine: Flag = False) -> Response:
    return await _page(request, ctx, _record_type(kind), mine=mine)


@router.post("/board/{kind}/{record}/move")
async def move(request: Request, ctx: CurrentContext, kind: str, record: str, mine: Flag = False) -> Response:
    """Move a card. ``to``: the column. ``version``: the card's version, so that a deal changed by others stays."""
    of, id_ = _record_type(kind), id_of(record)
    require_staff(ctx.actor)
    texts = text_fields(await form_of(request))
    to = texts.get("to", "")

    async def work(tx: Tx) -> Reply:
        if of.name in CASES:
            row = await cases.set_status(tx, of, id_, to)
        else:
            row = await records.update(tx, of, id_, {"stage": to}, version_of(texts.get("version", "")))
        return Reply(200, json.dumps({"title": row[of.title]}).encode())

    reply = await ctx.write(work)
    return with_message(await _page(request, ctx, of, mine=mine), f"“{json.loads(reply.body)['title']}” moved to {to}.")


def _record_type(name: str) -> RecordType:
    if name not in LANES:
        raise NotFound("board not found", hint="the board shows deals and issues")
    return RECORD_TYPES[name]


async def _page(request: Request, ctx: RequestContext, kind: RecordType, *, mine: bool) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.READ, kind.name)
    async with ctx.read() as connection:
        context = await _context(connection, ctx, kind, mine=mine)
    return render(request, "employee/board.html", context)


async def _context(connection: Connection, ctx: RequestContext, kind: RecordType, *, mine: bool) -> dict[str, Any]:
    columns = [await related.board_column(connection, ctx.actor, kind, value, mine=mine) for value in LANES[kind.name]]
    rows = [row for column in columns for row in column.rows]
    now, offices = await database_now(connection), await policies.offices(connection)
    return {
        "kind": kind,
        "boards": [(name, list_name(name).capitalize()) for name in LANES],
        "lanes": columns,
        "marks": await unread.marks(connection, ctx.actor, [kind.name], [row["id"] for row in rows]),
        "mine": mine,
        "titles": await related.titles_in(connection, kind, rows),
        "clocks": {row["id"]: next_clock(kind.name, row, now, offices) for row in rows if not row["resolved_at"]}
        if kind.name in CASES
        else {},
        "moves": {value: _moves(kind, value) for value in LANES[kind.name]},
        "query": "?kind=" + kind.name + ("&mine=true" if mine else ""),
        "counted_most": related.MAX_COUNT,
    }


def _moves(kind: RecordType, value: str) -> list[str]:
    """The columns to which a card in that column may move."""
    if kind.name in CASES:
        return list(case_states.FOLLOWS[kind.name].get(value, ()))
    return [stage for stage in STAGES if stage != value]
