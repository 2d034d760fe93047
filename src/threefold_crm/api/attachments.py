"""Files attached to records.

A download always has ``Content-Disposition: attachment`` and ``nosniff``, because the content is untrusted.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final
from urllib.parse import quote
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import params, preconditions, replies, uploads
from threefold_crm.api.models import ResponseModel
from threefold_crm.api.operations import Call, Handler, Operation, Raw, SuccessResponse, add
from threefold_crm.api.shapes import Next, Prev
from threefold_crm.model import permissions
from threefold_crm.model.errors import Invalid
from threefold_crm.model.record_types import LINKABLE, RECORD_TYPES, RecordType
from threefold_crm.records import attachments
from threefold_crm.request_context import Reply, Tx

FILE: Final = Raw(
    {"application/octet-stream": uploads.AS_BYTES, uploads.FORM: uploads.AS_FORM},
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


async def _deleted(call: Call) -> Response:
    query = call.query
    async with call.ctx.read() as connection:
        rows, before, following = await attachments.deleted(
            connection, call.ctx.actor, query["after"], query["before"], query["limit"]
        )
    return replies.response(replies.value({"items": rows, "next": following, "prev": before}))


def _list_handler(kind: RecordType) -> Handler:
    async def listing(call: Call) -> Response:
        async with call.ctx.read() as connection:
            rows = await attachments.of(connection, call.ctx.actor, kind, call.id)
        return replies.response(replies.value({"items": rows}))

    return listing


def _upload_handler(kind: RecordType) -> Handler:
    async def uploading(call: Call) -> Response:
        sent = await uploads.read(call.request, attachments.MAX_SIZE)
        if not sent.data:
            raise Invalid("the file is empty", {"file": "is empty"}, hint="send a file with content")
        name = call.query["name"] or sent.name or "file"

        async def work(tx: Tx) -> Reply:
            row = await attachments.put(tx, kind, call.id, name, sent.media_type, sent.data)
            return replies.value(row, status=201, headers={"Location": f"{replies.PREFIX}/attachments/{row['id']}"})

        return replies.response(await call.ctx.write(work))

    return uploading


async def _download_file(call: Call) -> Response:
    async with call.ctx.read() as connection:
        row, data = await attachments.get(connection, call.ctx.actor, call.id)
    call.ctx.audit_view(row["record_kind"], row["record_id"])
    headers = {"ETag": f'"{row["sha256"]}"', "X-Content-Type-Options": "nosniff"}
    if preconditions.unchanged(call.request, headers["ETag"]):
        return Response(status_code=304, headers=headers)
    ascii_name = "".join(each if " " <= each <= "~" and each not in '"\\' else "_" for each in row["name"])
    utf8_name = quote(row["name"], safe="")
    headers["Content-Disposition"] = f"attachment; filename=\"{ascii_name}\"; filename*=UTF-8''{utf8_name}"
    headers["Content-Security-Policy"] = "sandbox; default-src 'none'"
    return Response(data, headers=headers, media_type=row["media_type"])


async def _delete_file(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        await attachments.delete(tx, call.id)
        return replies.NOTHING

    return replies.response(await call.ctx.write(work))


async def _restore_file(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        await attachments.restore(tx, call.id)
        return replies.NOTHING

    return replies.response(await call.ctx.write(work))


def _describe(kind: RecordType) -> None:
    title = kind.one.capitalize()
    common: dict[str, Any] = {"tag": kind.name, "kind": kind.name, "needs": permissions.Permission.ATTACH}
    add(
        Operation(
            "GET",
            f"/{kind.name}/{{id}}/attachments",
            f"filesOf{title}",
            f"List the files of one {kind.one}, oldest first",
            handler=_list_handler(kind),
            responses=(SuccessResponse(200, "The files, without their content.", Attachments),),
            **common,
        )
    )
    add(
        Operation(
            "POST",
            f"/{kind.name}/{{id}}/attachments",
            f"attachTo{title}",
            f"Attach a file to one {kind.one}",
            handler=_upload_handler(kind),
            request_body=FILE,
            params=(params.NAME,),
            responses=(SuccessResponse(201, "The file is saved.", Attachment, headers=("Location",)),),
            writes=True,
            about="The number and total size of a customer's files are limited (`/settings`); 422 above the limits.",
            **common,
        )
    )


def describe() -> None:
    for name in LINKABLE:
        _describe(RECORD_TYPES[name])
    common: dict[str, Any] = {"tag": "attachments", "needs": permissions.Permission.ATTACH}
    anything = {"type": "string", "format": "binary"}
    as_file = ("ETag", "Content-Disposition", "X-Content-Type-Options")
    add(
        Operation(
            "GET",
            "/attachments/{id}",
            "readFile",
            "Download a file",
            handler=_download_file,
            headers=("If-None-Match",),
            responses=(
                SuccessResponse(
                    200, "The content, with the sender's media type.", media="*/*", schema=anything, headers=as_file
                ),
                SuccessResponse(304, "The file has not changed.", headers=("ETag",)),
            ),
            **common,
        )
    )
    add(
        Operation(
            "GET",
            "/attachments/deleted",
            "listDeletedFiles",
            "List the files in the recycle bin, last deleted first",
            handler=_deleted,
            needs=permissions.Permission.HISTORY,
            tag="attachments",
            params=(params.LIMIT, params.AFTER, params.BEFORE),
            responses=(SuccessResponse(200, "One page of files, without their content.", DeletedPage),),
            about="The files that are not deleted are listed at their records.",
        )
    )
    done = (SuccessResponse(204, "Done."),)
    add(
        Operation(
            "DELETE",
            "/attachments/{id}",
            "deleteFile",
            "Move a file to the recycle bin",
            handler=_delete_file,
            responses=done,
            writes=True,
            **common,
        )
    )
    add(
        Operation(
            "POST",
            "/attachments/{id}/restore",
            "restoreFile",
            "Restore a file from the recycle bin",
            handler=_restore_file,
            responses=done,
            writes=True,
            **common,
        )
    )
