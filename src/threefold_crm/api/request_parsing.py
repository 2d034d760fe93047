"""Reads and validates requests: their bodies, uploaded files, query strings and path ids.

Every error names the reason and, if possible, the field. Malformed input never causes a status 500.

An uploaded file is the request body itself, or one part of a multipart form. The whole body is read before a
transaction begins, so that a slow client does not hold a database connection.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import IO, Any, Final
from urllib.parse import unquote_to_bytes
from uuid import UUID

from fastapi import Request
from pydantic import BaseModel, ValidationError
from starlette.datastructures import FormData, UploadFile
from starlette.exceptions import HTTPException
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import ClientDisconnect

from threefold.kernel.errors import BadInput, NotFound
from threefold_crm.api.operation_types import Body, Pairs, Param
from threefold_crm.model.crm_errors import Forbidden, Invalid
from threefold_crm.model.permissions import Actor

_MAX_QUERY_BYTES: Final = 16_384  # enough for filters with 200 ids

FORM: Final = "multipart/form-data"
_FORM_OVERHEAD: Final = 64 * 1024  # additional bytes for the parts of a form around its file
AS_FORM: Final[dict[str, Any]] = {
    "type": "object",
    "required": ["file"],
    "additionalProperties": False,
    "properties": {"file": {"type": "string", "format": "binary", "minLength": 1}},
}
AS_BYTES: Final[dict[str, Any]] = {"type": "string", "format": "binary", "minLength": 1}


async def body(request: Request, max_bytes: int) -> bytes:
    """Read the body as a stream, so that the process never holds much more than ``max_bytes``."""
    declared = request.headers.get("content-length", "")
    if declared.isascii() and declared.isdigit() and int(declared[:20]) > max_bytes:
        raise HTTPException(413, f"the body is larger than {max_bytes} bytes")
    received = bytearray()
    try:
        async for part in request.stream():
            received += part
            if len(received) > max_bytes:
                raise HTTPException(413, f"the body is larger than {max_bytes} bytes")
    except ClientDisconnect:  # an error of the client, not of the server
        raise BadInput("the body is incomplete: the client closed the connection", hint="send it again") from None
    return bytes(received)


def media_type_of(request: Request) -> str:
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()


async def json_body(request: Request, request_body: Body, actor: Actor) -> BaseModel | None:
    """Parse a JSON body into its model. Returns None for an empty body if the body is optional."""
    content = await body(request, request_body.max_bytes)
    if not content and request_body.optional:
        return None
    if media_type_of(request) != "application/json":
        raise HTTPException(415, "the Content-Type must be application/json")
    model = (
        request_body.customer_model
        if actor.is_customer and request_body.customer_model is not None
        else request_body.model
    )
    try:
        return model.__pydantic_validator__.validate_json(content)  # type: ignore[no-any-return]  # of its own class
    except ValidationError as error:
        employee_model = request_body.model if model is not request_body.model else None
        raise _validation_error(error, employee_model=employee_model) from None


def _validation_error(error: ValidationError, *, employee_model: type[BaseModel] | None) -> Exception:
    """Convert an error of pydantic.

    ``employee_model``: set if the body was validated with the model for customers. If the only errors are fields that
    employees can set, the result is Forbidden instead of Invalid.
    """
    errors = error.errors(include_url=False, include_context=False, include_input=False)
    if errors[0]["type"] == "json_invalid":
        reason = errors[0]["msg"].removeprefix("Invalid JSON: ")
        return BadInput(f"the body is not valid JSON: {reason}", hint="send one JSON object in UTF-8")
    fields: dict[str, str] = {}
    for each in errors[:50]:
        path = ".".join(str(part) for part in each["loc"]) or "body"
        fields.setdefault(path[:200], _message(each["type"], each["msg"]))
    if employee_model is not None and all(each["type"] == "extra_forbidden" for each in errors):
        names = [str(each["loc"][-1]) for each in errors]
        if all(name in employee_model.model_fields for name in names):
            return Forbidden(f"customers cannot set these fields: {', '.join(names)}", hint="omit them")
    return Invalid("invalid fields", fields, hint="see `fields` for each field")


def _message(error_type: str, message: str) -> str:
    """Convert a message of pydantic to the style of the CRM's messages."""
    known = {"extra_forbidden": "unknown field", "missing": "is required"}
    message = known.get(error_type, message.removeprefix("Value error, "))
    return (message[0].lower() + message[1:]).encode("utf-8", "replace").decode()


def pairs(raw: bytes) -> Pairs:
    """Decode a query string into (name, value) pairs, in order. Invalid UTF-8 and NUL characters are errors."""
    if len(raw) > _MAX_QUERY_BYTES:
        raise HTTPException(414, f"the query string is longer than {_MAX_QUERY_BYTES} bytes")
    found: list[tuple[str, str]] = []
    for part in raw.split(b"&"):
        if not part:
            continue
        name, _, value = part.replace(b"+", b" ").partition(b"=")
        try:
            found.append((unquote_to_bytes(name).decode(), unquote_to_bytes(value).decode()))
        except UnicodeDecodeError:
            raise BadInput("the query string is not valid UTF-8", hint="percent-encode its UTF-8 bytes") from None
        if "\0" in found[-1][0] or "\0" in found[-1][1]:
            raise Invalid("invalid parameters", {_printable(found[-1][0]): "contains a NUL character"})
    return found


def query(pairs: Pairs, params: Sequence[Param]) -> dict[str, Any]:
    """Return the values of an operation's query parameters, with the defaults of missing ones.

    Unknown, repeated and invalid parameters are errors.
    """
    known = {param.name: param for param in params}
    values: dict[str, Any] = {}
    problems: dict[str, str] = {}
    for name, text in pairs:
        if (param := known.get(name)) is None:
            problems[_printable(name)] = f"unknown parameter; the supported ones are: {', '.join(known) or 'none'}"
        elif name in values:
            problems[name] = "is given twice"
        else:
            try:
                values[name] = param.adapter.validate_python(text)
            except ValidationError as error:
                reason = error.errors(include_url=False, include_context=False, include_input=False)[0]
                problems[name] = _message(reason["type"], reason["msg"])
    for param in params:
        if param.required and param.name not in values:
            problems.setdefault(param.name, "is required")
    if problems:
        raise Invalid("invalid parameters", problems, hint="see `fields` for each parameter")
    return {param.name: param.default for param in params} | values


def _printable(name: str) -> str:
    return name[:60].replace("\0", "\\0") or "(empty)"


def record_id(text: str) -> UUID:
    """Parse a record id of a path. An invalid id is an unknown record (404)."""
    if len(text) == 36 and text.count("-") == 4:
        try:
            return UUID(text)
        except ValueError:
            pass
    raise NotFound("record not found", hint="ids look like 0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11")


@dataclass(frozen=True, slots=True)
class UploadedFile:
    """An uploaded file. ``name`` and ``media_type`` are as declared by the client; empty if missing."""

    name: str
    media_type: str
    data: bytes


async def read_upload(request: Request, max_bytes: int) -> UploadedFile:
    """Read an uploaded file: the body as application/octet-stream, or the file of a form."""
    media_type = media_type_of(request)
    if media_type == FORM:
        return await _read_form(request, await body(request, max_bytes + _FORM_OVERHEAD), max_bytes)
    if media_type != "application/octet-stream":
        raise HTTPException(415, f"send the file as application/octet-stream or in a form ({FORM})")
    return UploadedFile("", media_type, await body(request, max_bytes))


@asynccontextmanager
async def spooled_upload(
    request: Request, max_bytes: int, *, also: tuple[str, ...] = ()
) -> AsyncIterator[tuple[str, IO[bytes]]]:
    """Read a large upload as `read_upload` does, and yield its declared name and a temporary file without a path.

    ``also``: accepted media types of the body, besides application/octet-stream.
    """
    media_type = media_type_of(request)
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
