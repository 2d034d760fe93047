"""The operations that every record type has: list, create, read, change, delete, restore and timeline.

PostgreSQL generates the JSON of lists; the handler only adds the surrounding object.
"""

from __future__ import annotations

from functools import partial
from typing import Any
from uuid import UUID

from fastapi import Response

from threefold_crm.api import models, params, preconditions, replies, shapes
from threefold_crm.api.operations import Body, Call, Handler, Operation, SuccessResponse, add
from threefold_crm.model import list_query, permissions
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.records import service as records
from threefold_crm.request_context import Reply, Tx


def _list_handler(kind: RecordType) -> Handler:
    async def list_records(call: Call) -> Response:
        query = list_query.parse(kind, call.pairs)
        if query.deleted:
            permissions.check(call.ctx.actor, permissions.Permission.HISTORY, kind.name)
        async with call.ctx.read() as connection:
            items, before, following = await records.page_json(connection, call.ctx.actor, kind, query)
        ends = (b',"next":', replies.encoded(following), b',"prev":', replies.encoded(before), b"}")
        body = b"".join((b'{"items":', items, *ends))
        return Response(body, media_type="application/json")

    return list_records


def _create_handler(kind: RecordType) -> Handler:
    async def create_record(call: Call) -> Response:
        values = models.provided_fields(call.body)

        async def work(tx: Tx) -> Reply:
            row = await records.create(tx, kind, values)
            return replies.record(row, status=201, kind=kind.name)

        return replies.response(await call.ctx.write(work))

    return create_record


def _get_handler(kind: RecordType) -> Handler:
    async def get_record(call: Call) -> Response:
        ctx, query = call.ctx, call.query
        as_of = query["as_of"]
        if query["deleted"] or as_of is not None:
            permissions.check(ctx.actor, permissions.Permission.HISTORY, kind.name)
        async with ctx.read() as connection:
            if as_of is not None:
                row = await records.as_of(connection, ctx.actor, kind, call.id, as_of)
            else:
                row = await records.get(connection, ctx.actor, kind, call.id, deleted=query["deleted"])
        ctx.audit_view(kind.name, call.id)
        if as_of is not None:
            return replies.response(replies.value(row))  # without an ETag: a change cannot be based on an earlier state
        etag = replies.tag(row["version"])
        if preconditions.unchanged(call.request, etag):
            return Response(status_code=304, headers={"ETag": etag})
        return replies.response(replies.record(row))

    return get_record


async def _version(tx: Tx, kind: RecordType, id_: UUID) -> int:
    version: int = (await records.get(tx.connection, tx.actor, kind, id_))["version"]
    return version


def _update_handler(kind: RecordType) -> Handler:
    async def update_record(call: Call) -> Response:
        expected = preconditions.require_if_match(call.request)
        changes = models.provided_fields(call.body)

        async def work(tx: Tx) -> Reply:
            version = await expected.version(partial(_version, tx, kind, call.id))
            return replies.record(await records.update(tx, kind, call.id, changes, version))

        return replies.response(await call.ctx.write(work))

    return update_record


def _delete_handler(kind: RecordType) -> Handler:
    async def delete_record(call: Call) -> Response:
        expected = preconditions.require_if_match(call.request)

        async def work(tx: Tx) -> Reply:
            version = await expected.version(partial(_version, tx, kind, call.id))
            await records.delete(tx, kind, call.id, version)
            return replies.NOTHING

        return replies.response(await call.ctx.write(work))

    return delete_record


def _restore_handler(kind: RecordType) -> Handler:
    async def restore_record(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await records.restore(tx, kind, call.id))

        return replies.response(await call.ctx.write(work))

    return restore_record


def _timeline(kind: RecordType) -> Handler:
    async def timeline(call: Call) -> Response:
        limit, after = call.query["limit"], call.query["after"]
        async with call.ctx.read() as connection:
            entries = await records.timeline(connection, call.ctx.actor, kind, call.id, after=after, limit=limit)
        following = entries[-1]["version"] if len(entries) == limit and entries[-1]["version"] > 1 else None
        return replies.response(replies.value({"items": entries, "next": following}))

    return timeline


def _describe(kind: RecordType) -> None:
    name, one = kind.name, kind.one
    title = one.capitalize()
    given = models.READ[name]
    about = "Customers see only their own records." if kind.owner else ""
    common: dict[str, Any] = {"tag": name, "kind": name}
    links = tuple(f"{what}{title}" for what in ("read", "change", "delete", "timelineOf"))
    add(
        Operation(
            "GET",
            f"/{name}",
            f"list{title}",
            f"List {name}",
            handler=_list_handler(kind),
            needs=permissions.Permission.READ,
            responses=(
                SuccessResponse(
                    200, f"One page of {name}, with cursors to the next and the previous page.", shapes.PAGE[name]
                ),
            ),
            params=params.of_list(kind),
            own_query=True,
            about=about,
            **common,
        )
    )
    add(
        Operation(
            "POST",
            f"/{name}",
            f"create{title}",
            f"Create a new {one}",
            handler=_create_handler(kind),
            needs=permissions.Permission.CREATE,
            request_body=Body(models.CREATE[name], models.REPORT.get(name)),
            responses=(SuccessResponse(201, f"The new {one}.", given, headers=("ETag", "Location"), links=links),),
            writes=True,
            **common,
        )
    )
    add(
        Operation(
            "GET",
            f"/{name}/{{id}}",
            f"read{title}",
            f"Read one {one}, in its current or an earlier state",
            handler=_get_handler(kind),
            needs=permissions.Permission.READ,
            params=(params.AS_OF, params.DELETED),
            headers=("If-None-Match",),
            responses=(
                SuccessResponse(200, f"The {one}.", given, headers=("ETag",)),
                SuccessResponse(304, f"The {one} has not changed.", headers=("ETag",)),
            ),
            **common,
        )
    )
    add(
        Operation(
            "PATCH",
            f"/{name}/{{id}}",
            f"change{title}",
            f"Change fields of one {one}",
            handler=_update_handler(kind),
            needs=permissions.Permission.CHANGE,
            request_body=Body(models.CHANGE[name]),
            responses=(SuccessResponse(200, f"The updated {one}.", given, headers=("ETag",)),),
            headers=("If-Match",),
            writes=True,
            **common,
        )
    )
    add(
        Operation(
            "DELETE",
            f"/{name}/{{id}}",
            f"delete{title}",
            f"Move one {one} to the recycle bin",
            handler=_delete_handler(kind),
            needs=permissions.Permission.DELETE,
            responses=(SuccessResponse(204, f"The {one} is in the recycle bin."),),
            headers=("If-Match",),
            writes=True,
            **common,
        )
    )
    add(
        Operation(
            "POST",
            f"/{name}/{{id}}/restore",
            f"restore{title}",
            f"Restore one {one} and all records that were deleted with it",
            handler=_restore_handler(kind),
            needs=permissions.Permission.DELETE,
            responses=(SuccessResponse(200, f"The updated {one}.", given, headers=("ETag",)),),
            writes=True,
            **common,
        )
    )
    add(
        Operation(
            "GET",
            f"/{name}/{{id}}/timeline",
            f"timelineOf{title}",
            f"List all changes of one {one}, newest first",
            handler=_timeline(kind),
            needs=permissions.Permission.HISTORY,
            params=(params.LIMIT, params.AFTER_VERSION),
            responses=(SuccessResponse(200, "The changes, with the time and the user of each.", shapes.Timeline),),
            **common,
        )
    )


def describe() -> None:
    for kind in RECORD_TYPES.values():
        _describe(kind)
