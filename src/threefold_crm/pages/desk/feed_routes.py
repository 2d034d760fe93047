"""The three routes of the desk's site. Its key opens nothing else, and no answer has a customer's data."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request

from threefold.kernel.protocols import desk_protocol
from threefold.kernel.protocols.desk_protocol import SendingSite, SiteHeartbeat
from threefold_crm.crm_services import desk_of


async def _check_key(request: Request) -> None:
    desk_of(request).check_key(request.headers.get("authorization", ""))


async def _sender(system: str, epoch: int, *, replaces: bool = False) -> SendingSite:
    return SendingSite(system, epoch, replaces)


router = APIRouter(dependencies=[Depends(_check_key)])
_Sender = Annotated[SendingSite, Depends(_sender)]


@router.get(desk_protocol.STATE_PATH)
async def state(request: Request) -> dict[str, Any]:
    return {"desk": asdict(desk_of(request).state) | {desk_protocol.KNOWS_MARKS: True}}


@router.post(desk_protocol.HEARTBEAT_PATH)
async def heartbeat(request: Request, sender: _Sender, sent: SiteHeartbeat) -> dict[str, Any]:
    return {"desk": asdict(await desk_of(request).hear(sender, sent))}


@router.post(desk_protocol.ROWS_PATH)
async def rows(
    request: Request, sender: _Sender, digest: str, *, is_agreed: bool = False, failure: str = ""
) -> dict[str, Any]:
    result = await desk_of(request).take_feed(
        sender, digest, await request.body(), is_agreed=is_agreed, failure=failure
    )
    return {"desk": {"needs_rows": True} if result is None else asdict(result)}
