"""Files attached to records.

A download always has ``Content-Disposition: attachment`` and ``nosniff``, because the content is untrusted.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final
from urllib.parse import quote
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import intake_operations, params, replies, request_parsing
from threefold_crm.api.models import Next, Prev, ResponseModel
from threefold_crm.api.operation_types import Call, Operation, Raw, SuccessResponse, operation
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import LINKABLE, RECORD_TYPES, RecordType
from threefold_crm.records import attachments
from threefold_crm.request_context import Reply, Tx

FILE: Final = Raw(
    {"application/octet-stream": request_parsing.AS_BYTES, request_parsing.FORM: request_parsing.AS_FORM},
    "The file, of at most 25 MiB: either the body itself, or the part `file` of a form.",
)


class _File(ResponseModel):
    id: UUID
    record_kind: str
    record_id: UUID
    name: str
    media_type: Annotated[str, Constraint(description="As the sender declared it; not verified.")]
    size: int
    sha256: Annotated[str, Constraint(pattern="^[0-9a-f]{64}$")]
    version: int
    created_at: datetime
    created_by: UUID | None
    interaction_id: Annotated[UUID | None, Constraint(description="The message that the file came with, if any.")]


class Attachment(_File):
    customer_sees: Annotated[bool, Constraint(description="Whether the customer of the issue can see the file.")]


class Attachments(ResponseModel):
    items: list[Attachment]


class Deleted(_File):
    """A file in the recycle bin, with the time of its deletion and the user who deleted it."""

    deleted_at: datetime
    deleted_by: UUID | None
    who: str | None


class DeletedPage(ResponseModel):
    items: list[Deleted]
    next: Next
    prev: Prev


@operation(
    "GET",
    "/attachments/deleted",
    name="listDeletedFiles",
    summary="List the files in the recycle bin, last deleted first",
    about="The files that are not deleted are listed at their records.",
    tag="attachments",
    needs=permissions.Permission.HISTORY,
    params=(params.LIMIT, params.AFTER, params.BEFORE),
    responses=(SuccessResponse(200, "One page of files, without their content.", DeletedPage),),
)
async def _list_deleted_files(call: Call) -> Response:
    query = call.query
    async with call.ctx.read() as connection:
        rows, before, following = await attachments.deleted(
            connection, call.ctx.actor, query["after"], query["before"], query["limit"]
        )
    return replies.response(replies.value({"items": rows, "next": following, "prev": before}))


def _list_operation(kind: RecordType) -> Operation:
    @operation(
        "GET",
        f"/{kind.name}/{{id}}/attachments",
        name=f"filesOf{kind.one.capitalize()}",
        summary=f"List the files of one {kind.one}, oldest first",
        tag=kind.name,
        needs=permissions.Permission.ATTACH,
        kind=kind.name,
        responses=(SuccessResponse(200, "The files, without their content.", Attachments),),
    )
    async def list_files(call: Call) -> Response:
        async with call.ctx.read() as connection:
            rows = await attachments.of(connection, call.ctx.actor, kind, call.id)
        return replies.response(replies.value({"items": rows}))

    return list_files


def _upload_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/attachments",
        name=f"attachTo{kind.one.capitalize()}",
        summary=f"Attach a file to one {kind.one}",
        about="The number and total size of a customer's files are limited (`/settings`); 422 above the limits.",
        tag=kind.name,
        needs=permissions.Permission.ATTACH,
        kind=kind.name,
        params=(params.NAME,),
        request_body=FILE,
        responses=(
            SuccessResponse(201, "The file is saved.", Attachment, headers=("Location",)),
            intake_operations.DEFERRED,
        ),
        writes=True,
    )
    async def upload_file(call: Call) -> Response:
        sent = await request_parsing.read_upload(call.request, attachments.MAX_SIZE)
        if not sent.data:
            raise Invalid("the file is empty", {"file": "is empty"}, hint="send a file with content")
        name = call.query["name"] or sent.name or "file"

        async def work(tx: Tx) -> Reply:
            row = await attachments.put(tx, kind, call.id, name, sent.media_type, sent.data)
            return replies.value(row, status=201, headers={"Location": f"{replies.PREFIX}/attachments/{row['id']}"})

        return replies.response(await call.ctx.write(work))

    return upload_file


@operation(
    "GET",
    "/attachments/{id}",
    name="readFile",
    summary="Download a file",
    tag="attachments",
    needs=permissions.Permission.ATTACH,
    headers=("If-None-Match",),
    responses=(
        SuccessResponse(
            200,
            "The content, with the sender's media type.",
            media="*/*",
            schema={"type": "string", "format": "binary"},
            headers=("ETag", "Content-Disposition", "X-Content-Type-Options"),
        ),
        SuccessResponse(304, "The file has not changed.", headers=("ETag",)),
    ),
)
async def _download_file(call: Call) -> Response:
    async with call.ctx.read() as connection:
        row, data = await attachments.get(connection, call.ctx.actor, call.id)
    call.ctx.audit_view(row["record_kind"], row["record_id"])
    headers = {"ETag": f'"{row["sha256"]}"', "X-Content-Type-Options": "nosniff"}
    if replies.unchanged(call.request, headers["ETag"]):
        return Response(status_code=304, headers=headers)
    ascii_name = "".join(each if " " <= each <= "~" and each not in '"\\' else "_" for each in row["name"])
    utf8_name = quote(row["name"], safe="")
    headers["Content-Disposition"] = f"attachment; filename=\"{ascii_name}\"; filename*=UTF-8''{utf8_name}"
    headers["Content-Security-Policy"] = "sandbox; default-src 'none'"
    return Response(data, headers=headers, media_type=row["media_type"])


@operation(
    "DELETE",
    "/attachments/{id}",
    name="deleteFile",
    summary="Move a file to the recycle bin",
    tag="attachments",
    needs=permissions.Permission.ATTACH,
    responses=(SuccessResponse(204, "Done."),),
    writes=True,
)
async def _delete_file(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        await attachments.delete(tx, call.id)
        return replies.NOTHING

    return replies.response(await call.ctx.write(work))


@operation(
    "POST",
    "/attachments/{id}/restore",
    name="restoreFile",
    summary="Restore a file from the recycle bin",
    tag="attachments",
    needs=permissions.Permission.ATTACH,
    responses=(SuccessResponse(204, "Done."),),
    writes=True,
)
async def _restore_file(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        await attachments.restore(tx, call.id)
        return replies.NOTHING

    return replies.response(await call.ctx.write(work))


def _operations_of(kind: RecordType) -> list[Operation]:
    """Return the operations on the files of one record type."""
    return [_list_operation(kind), _upload_operation(kind)]


OPERATIONS: Final = (
    *(each for name in LINKABLE for each in _operations_of(RECORD_TYPES[name])),
    _download_file,
    _list_deleted_files,
    _delete_file,
    _restore_file,
)
