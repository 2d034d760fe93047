"""The live stream (server-sent events): sends the ids of changed records to open pages.

The events hold no record data. A page that receives one requests the affected part again, through its usual route and
with its usual permissions. The hub (datalog/change_hub.py) filters the events by the reader's permissions. The stream
also carries the state of the site. An employee's page shows it as unknown if no heartbeat arrives for a few seconds.

The stream of an employee's page of a case is also its visit (datalog/change_hub.py): colleagues see the employee for
as long as the stream is open, and the stream sends their names.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Annotated, Any
from uuid import UUID

from fastapi import APIRouter, Depends, Request
from fastapi.responses import StreamingResponse

from threefold_crm.crm_services import edge_services_of, services_of
from threefold_crm.datalog.change_hub import EVERYTHING, REPEAT_INTERVAL_S, CaseVisit, ChangeHub
from threefold_crm.model.permissions import Actor
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.request_context import RequestContext, request_context

router = APIRouter()

HEARTBEAT_SECONDS = 1.5  # sse.js waits 4 s for the next one
CUSTOMER_HEARTBEAT_SECONDS = 15.0
SITE_CHECK_SECONDS = 0.5  # how often the site's state is compared, so that an outage shows without a heartbeat
_RETRY = b"retry: 3000\n\n"


@router.get("/live")
async def live(
    request: Request, ctx: Annotated[RequestContext, Depends(request_context)], viewing: str = ""
) -> StreamingResponse:
    """Stream the events about changed records to an open page. ``viewing`` is the id of the case that it shows."""
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    return StreamingResponse(
        _events(request, ctx, id_or_none(viewing)), media_type="text/event-stream", headers=headers
    )


class _Viewer:
    """The visit of one stream. Customers have none, and see none."""

    def __init__(self, hub: ChangeHub, actor: Actor, case: UUID | None) -> None:
        self._hub, self._actor = hub, actor
        user = None if actor.is_customer else actor.user
        self._visit = CaseVisit(case, user, actor.name, hub.clock.new_id()) if case and user else None
        self._repeat_at = hub.clock.monotonic()
        self._sent: list[tuple[str, bool]] | None = None

    def refresh(self) -> bytes:
        """Repeat the visit when that is due. Returns an event if the other visitors have changed."""
        if self._visit is None:
            return b""
        if self._hub.clock.monotonic() >= self._repeat_at:
            self._repeat_at = self._hub.clock.monotonic() + REPEAT_INTERVAL_S
            self._hub.announce(self._visit, present=True)
        others = self._hub.others(self._visit.case, self._actor)
        if others == self._sent:
            return b""
        self._sent = others
        people = [{"name": name, "writing": writing} for name, writing in others]
        return b"event: presence\ndata: " + json.dumps(people).encode() + b"\n\n"

    def leave(self) -> None:
        if self._visit is not None:
            self._hub.announce(self._visit, present=False)


async def _events(request: Request, ctx: RequestContext, case: UUID | None) -> AsyncIterator[bytes]:
    """Changes as they happen, with heartbeats between them.

    One task at a time waits for the next change. It is cancelled when the reader disconnects.
    """
    last_sent = _site(request, ctx)
    yield _RETRY + _event(last_sent)
    clock = services_of(request).live.clock
    sent_at, heartbeat_s = clock.monotonic(), CUSTOMER_HEARTBEAT_SECONDS if ctx.actor.is_customer else HEARTBEAT_SECONDS
    changes = services_of(request).live.subscribe(ctx.actor)
    viewer = _Viewer(services_of(request).live, ctx.actor, case)
    next_change: asyncio.Task[Any] | None = None
    try:
        while True:
            if presence := viewer.refresh():
                yield presence
            next_change = next_change or asyncio.ensure_future(anext(changes))
            done, _ = await asyncio.wait([next_change], timeout=SITE_CHECK_SECONDS)
            now = _site(request, ctx)  # also after a change: on a busy day the wait never times out
            if clock.monotonic() - sent_at >= heartbeat_s or _state(now) != _state(last_sent):
                sent_at, last_sent = clock.monotonic(), now
                yield _event(now)
            if not done:
                continue
            try:
                kind, record = next_change.result()
            except StopAsyncIteration:
                return
            next_change = None
            if kind == EVERYTHING[0]:
                yield b"event: all\ndata: {}\n\n"
                continue
            yield b"data: " + json.dumps({"kind": kind, "id": str(record)}).encode() + b"\n\n"
    finally:
        viewer.leave()
        if next_change is not None:
            next_change.cancel()
            with suppress(asyncio.CancelledError, StopAsyncIteration):
                await next_change
        await changes.aclose()


def _site(request: Request, ctx: RequestContext) -> dict[str, Any]:
    """An administrator's page reloads the bell when ``alerts`` changes."""
    site = edge_services_of(request).site()
    alerts = {"alerts": [each.id for each in site.protection.alerts]} if ctx.actor.is_administrator else {}
    return site.as_event(customer=ctx.actor.is_customer) | alerts


def _event(site: dict[str, Any]) -> bytes:
    return b"event: site\ndata: " + json.dumps(site).encode() + b"\n\n"


def _state(site: dict[str, Any]) -> dict[str, Any]:
    """The parts of the site's state whose change is sent immediately. The data's age waits for the heartbeat."""
    return {name: value for name, value in site.items() if name not in {"words", "line"}}
