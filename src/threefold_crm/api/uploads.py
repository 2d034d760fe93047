"""Reads uploaded files: the request body itself, or one part of a multipart form.

The whole body is read before a transaction begins, so that a slow client does not hold a database connection.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import IO, Any, Final

from fastapi import Request
from starlette.datastructures import FormData, UploadFile
from starlette.exceptions import HTTPException
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import ClientDisconnect

from threefold.kernel.errors import BadInput
from threefold_crm.api import request_parsing
from threefold_crm.model.errors import Invalid

FORM: Final = "multipart/form-data"
_FORM_OVERHEAD: Final = 64 * 1024  # additional bytes for the parts of a form around its file
AS_FORM: Final[dict[str, Any]] = {
    "type": "object",
    "required": ["file"],
    "additionalProperties": False,
    "properties": {"file": {"type": "string", "format": "binary", "minLength": 1}},
}
AS_BYTES: Final[dict[str, Any]] = {"type": "string", "format": "binary", "minLength": 1}


@dataclass(frozen=True, slots=True)
class UploadedFile:
    """An uploaded file. ``name`` and ``media_type`` are as declared by the client; empty if missing."""

    name: str
    media_type: str
    data: bytes


async def read(request: Request, max_bytes: int, *, also: tuple[str, ...] = ()) -> UploadedFile:
    """Read an uploaded file. ``also``: accepted media types of the body, besides application/octet-stream."""
    media_type = request_parsing.media_type(request)
    if media_type == FORM:
        return await _read_form(request, await request_parsing.body(request, max_bytes + _FORM_OVERHEAD), max_bytes)
    if media_type not in ("application/octet-stream", *also):
        raise HTTPException(415, f"send the file as application/octet-stream or in a form ({FORM})")
    return UploadedFile("", media_type, await request_parsing.body(request, max_bytes))


@asynccontextmanager
async def spooled(
    request: Request, max_bytes: int, *, also: tuple[str, ...] = ()
) -> AsyncIterator[tuple[str, IO[bytes]]]:
    """Read a large upload as `read` does, and yield its declared name and a temporary file without a path."""
    media_type = request_parsing.media_type(request)
    if media_type not in (FORM, "application/octet-stream", *also):
        raise HTTPException(415, f"send the file as application/octet-stream or in a form ({FORM})")
    if media_type != FORM:
        with tempfile.TemporaryFile() as file:
            async for part in _limited(request, max_bytes, 0):
                await asyncio.to_thread(file.write, part)
            yield "", file
        return
    form = await _parse_form(request, _limited(request, max_bytes, _FORM_OVERHEAD))
    try:
        sent = _file_of(form)
        if (sent.size or 0) > max_bytes:
            raise _too_large(max_bytes)
        yield sent.filename or "", sent.file
    finally:
        await form.close()


async def _limited(request: Request, max_bytes: int, overhead: int) -> AsyncGenerator[bytes, None]:
    """Yield the parts of the request's body, and refuse it (413) beyond ``max_bytes`` plus ``overhead``."""
    declared, left = request.headers.get("content-length", ""), max_bytes + overhead
    if declared.isascii() and declared.isdigit() and int(declared[:20]) > left:
        raise _too_large(max_bytes)
    try:
        async for part in request.stream():
            left -= len(part)
            if left < 0:
                raise _too_large(max_bytes)
            yield part
    except ClientDisconnect:
        raise BadInput("the body is incomplete: the client closed the connection", hint="send it again") from None


def _too_large(max_bytes: int) -> HTTPException:
    return HTTPException(413, f"the file is larger than {max_bytes // 2**20} MiB")


async def _parse_form(request: Request, stream: AsyncGenerator[bytes, None]) -> FormData:
    try:
        return await MultiPartParser(request.headers, stream, max_files=1, max_fields=1).parse()
    except (MultiPartException, KeyError, UnicodeDecodeError) as error:
        raise BadInput("invalid form", hint=str(getattr(error, "message", "")).lower()) from None


def _file_of(form: FormData) -> UploadFile:
    file = form.get("file")
    if not isinstance(file, UploadFile):
        raise Invalid("the form contains no file", {"file": "is required"}, hint="name the part 'file'")
    return file


async def _read_form(request: Request, content: bytes, max_bytes: int) -> UploadedFile:
    async def stream() -> AsyncGenerator[bytes, None]:
        yield content

    form = await _parse_form(request, stream())
    try:
        file = _file_of(form)
        data = await file.read()
    finally:
        await form.close()
    if len(data) > max_bytes:
        raise HTTPException(413, f"the file is larger than {max_bytes} bytes")
    return UploadedFile(file.filename or "", file.content_type or "", data)
