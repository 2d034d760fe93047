"""The live stream (server-sent events): sends the ids of changed records to open pages.

The events hold no record data. A page that receives one requests the affected part again, through its usual route and
with its usual permissions. The hub (datalog/change_hub.py) filters the events by the reader's permissions. A heartbeat
also carries the state of the site, so that a reader sees within seconds that the page comes from a standby.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request
from fastapi.responses import StreamingResponse

from threefold.crm.datalog.change_hub import EVERYTHING
from threefold.crm.pages.rendering import site_of
from threefold.crm.request_context import RequestContext, request_context

router = APIRouter()

HEARTBEAT_SECONDS = 15.0
SITE_CHECK_SECONDS = 1.0  # how often the site's state is compared, so that an outage shows without a heartbeat
_RETRY = b"retry: 3000\n\n"


@router.get("/live")
async def live(request: Request, ctx: Annotated[RequestContext, Depends(request_context)]) -> StreamingResponse:
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
    return StreamingResponse(_events(request, ctx), media_type="text/event-stream", headers=headers)


async def _events(request: Request, ctx: RequestContext) -> AsyncIterator[bytes]:
    """Changes as they happen, with heartbeats between them.

    One task at a time waits for the next change. It is cancelled when the reader disconnects.
    """
    last_sent = _site(request, ctx)
    yield _RETRY + _event(last_sent)
    quiet_seconds = 0.0
    changes = request.app.state.live.subscribe(ctx.actor)
    next_change: asyncio.Task[Any] | None = None
    try:
        while True:
            next_change = next_change or asyncio.ensure_future(anext(changes))
            done, _ = await asyncio.wait([next_change], timeout=SITE_CHECK_SECONDS)
            if not done:
                quiet_seconds += SITE_CHECK_SECONDS
                now = _site(request, ctx)
                if quiet_seconds >= HEARTBEAT_SECONDS or _state(now) != _state(last_sent):
                    quiet_seconds, last_sent = 0.0, now
                    yield _event(now)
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
        if next_change is not None:
            next_change.cancel()
            with suppress(asyncio.CancelledError, StopAsyncIteration):
                await next_change
        await changes.aclose()


def _site(request: Request, ctx: RequestContext) -> dict[str, Any]:
    return site_of(request).as_event(customer=ctx.actor.is_customer)


def _event(site: dict[str, Any]) -> bytes:
    return b"event: site\ndata: " + json.dumps(site).encode() + b"\n\n"


def _state(site: dict[str, Any]) -> tuple[Any, ...]:
    """The parts of the site's state whose change is sent immediately. The data's age waits for the heartbeat."""
    return site["state"], site["writes"], site.get("lacking")
