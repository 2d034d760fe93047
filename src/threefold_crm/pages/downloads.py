"""Downloads and previews of files, for customers and employees.

The content of a file is untrusted. It is always a download, never a page, and its response forbids scripts.
"""

from __future__ import annotations

import asyncio
from typing import Final
from urllib.parse import quote
from weakref import WeakKeyDictionary

from fastapi import APIRouter, Request, Response

from threefold.kernel.errors import NotFound
from threefold_crm.crm_services import edge_services_of
from threefold_crm.pages.form_input import id_in_path
from threefold_crm.records import attachments, previews
from threefold_crm.request_context import CurrentContext, Row

router = APIRouter(include_in_schema=False)

_SANDBOX: Final = {
    "Content-Security-Policy": "sandbox; default-src 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
_PREVIEW_LOCKS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Lock]] = WeakKeyDictionary()


def picture_lock() -> asyncio.Lock:
    """The lock that keeps one picture at a time in memory, however many a page requests."""
    return _PREVIEW_LOCKS.setdefault(asyncio.get_running_loop(), asyncio.Lock())


@router.get("/files/{attachment}")
async def download(ctx: CurrentContext, attachment: str) -> Response:
    async with ctx.read() as connection:
        row, data = await attachments.get(connection, ctx.actor, id_in_path(attachment))
    ctx.audit_view(row["record_kind"], row["record_id"])
    return _as_download(row, data)


@router.get("/files/{attachment}/preview")
async def preview(ctx: CurrentContext, attachment: str, size: str = "") -> Response:
    async with ctx.read() as connection:
        row = await attachments.find(connection, ctx.actor, id_in_path(attachment))
    async with picture_lock():
        async with ctx.read() as connection:
            data = await attachments.content(connection, row)
        picture = await asyncio.to_thread(previews.preview, data, previews.LARGE if size == "large" else previews.SMALL)
    if picture is None:
        raise NotFound("this file has no preview", hint="download the file")
    if size == "large":
        ctx.audit_view(row["record_kind"], row["record_id"])
    return Response(picture, media_type=previews.MEDIA_TYPE, headers=_SANDBOX)


@router.get("/intake/files/{file}")
async def download_rejected(request: Request, ctx: CurrentContext, file: str) -> Response:
    """A file that was received while the database was down, and could not be filed."""
    row = await edge_services_of(request).intake.file(ctx.actor, id_in_path(file))
    return _as_download(row, row["bytes"])


def _as_download(file: Row, data: bytes) -> Response:
    disposition = f"attachment; filename*=UTF-8''{quote(file['name'], safe='')}"
    return Response(data, media_type=file["media_type"], headers={**_SANDBOX, "Content-Disposition": disposition})
