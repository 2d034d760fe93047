"""The operations that every record type has: list, create, read, change, delete, restore and timeline.

PostgreSQL generates the JSON of lists; the handler only adds the surrounding object.
"""

from __future__ import annotations

from functools import partial
from typing import Final
from uuid import UUID

from fastapi import Response

from threefold_crm.api import intake_operations, models, params, replies
from threefold_crm.api.operation_types import Body, Call, Operation, SuccessResponse, operation
from threefold_crm.model import list_query, permissions
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.records import service as records
from threefold_crm.request_context import Reply, Tx

# The edge accepts new records of these types while the database is not available (edge/deferrable.py).
_DEFERRABLE_KINDS: Final = ("queries", "requests", "interactions")


def _list_operation(kind: RecordType) -> Operation:
    @operation(
        "GET",
        f"/{kind.name}",
        name=f"list{kind.one.capitalize()}",
        summary=f"List {kind.name}",
        about="Customers see only their own records." if kind.owner else "",
        tag=kind.name,
        needs=permissions.Permission.READ,
        kind=kind.name,
        params=params.of_list(kind),
        own_query=True,
        responses=(
            SuccessResponse(
                200, f"One page of {kind.name}, with cursors to the next and the previous page.", models.PAGE[kind.name]
            ),
        ),
    )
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


def _create_operation(kind: RecordType) -> Operation:
    links = tuple(f"{what}{kind.one.capitalize()}" for what in ("read", "change", "delete", "timelineOf"))
    deferred = (intake_operations.DEFERRED,) if kind.name in _DEFERRABLE_KINDS else ()

    @operation(
        "POST",
        f"/{kind.name}",
        name=f"create{kind.one.capitalize()}",
        summary=f"Create a new {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.CREATE,
        kind=kind.name,
        request_body=Body(models.CREATE[kind.name], models.REPORT.get(kind.name)),
        responses=(
            SuccessResponse(
                201, f"The new {kind.one}.", models.READ[kind.name], headers=("ETag", "Location"), links=links
            ),
            *deferred,
        ),
        writes=True,
    )
    async def create_record(call: Call) -> Response:
        values = models.provided_fields(call.body)

        async def work(tx: Tx) -> Reply:
            row = await records.create(tx, kind, values)
            return replies.record(row, status=201, kind=kind.name)

        return replies.response(await call.ctx.write(work))

    return create_record


def _get_operation(kind: RecordType) -> Operation:
    @operation(
        "GET",
        f"/{kind.name}/{{id}}",
        name=f"read{kind.one.capitalize()}",
        summary=f"Read one {kind.one}, in its current or an earlier state",
        tag=kind.name,
        needs=permissions.Permission.READ,
        kind=kind.name,
        params=(params.AS_OF, params.DELETED),
        headers=("If-None-Match",),
        responses=(
            SuccessResponse(200, f"The {kind.one}.", models.READ[kind.name], headers=("ETag",)),
            SuccessResponse(304, f"The {kind.one} has not changed.", headers=("ETag",)),
        ),
    )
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
        if replies.unchanged(call.request, etag):
            return Response(status_code=304, headers={"ETag": etag})
        return replies.response(replies.record(row))

    return get_record


async def _version(tx: Tx, kind: RecordType, id_: UUID) -> int:
    """Read the current version of a record, for an If-Match header that allows several versions."""
    version: int = (await records.get(tx.connection, tx.actor, kind, id_))["version"]
    return version


def _update_operation(kind: RecordType) -> Operation:
    @operation(
        "PATCH",
        f"/{kind.name}/{{id}}",
        name=f"change{kind.one.capitalize()}",
        summary=f"Change fields of one {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.CHANGE,
        kind=kind.name,
        headers=("If-Match",),
        request_body=Body(models.CHANGE[kind.name]),
        responses=(SuccessResponse(200, f"The updated {kind.one}.", models.READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def update_record(call: Call) -> Response:
        expected = replies.require_if_match(call.request)
        changes = models.provided_fields(call.body)

        async def work(tx: Tx) -> Reply:
            version = await expected.version(partial(_version, tx, kind, call.id))
            return replies.record(await records.update(tx, kind, call.id, changes, version))

        return replies.response(await call.ctx.write(work))

    return update_record


def _delete_operation(kind: RecordType) -> Operation:
    @operation(
        "DELETE",
        f"/{kind.name}/{{id}}",
        name=f"delete{kind.one.capitalize()}",
        summary=f"Move one {kind.one} to the recycle bin",
        tag=kind.name,
        needs=permissions.Permission.DELETE,
        kind=kind.name,
        headers=("If-Match",),
        responses=(SuccessResponse(204, f"The {kind.one} is in the recycle bin."),),
        writes=True,
    )
    async def delete_record(call: Call) -> Response:
        expected = replies.require_if_match(call.request)

        async def work(tx: Tx) -> Reply:
            version = await expected.version(partial(_version, tx, kind, call.id))
            await records.delete(tx, kind, call.id, version)
            return replies.NOTHING

        return replies.response(await call.ctx.write(work))

    return delete_record


def _restore_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/restore",
        name=f"restore{kind.one.capitalize()}",
        summary=f"Restore one {kind.one} and all records that were deleted with it",
        tag=kind.name,
        needs=permissions.Permission.DELETE,
        kind=kind.name,
        responses=(SuccessResponse(200, f"The updated {kind.one}.", models.READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def restore_record(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await records.restore(tx, kind, call.id))

        return replies.response(await call.ctx.write(work))

    return restore_record


def _timeline_operation(kind: RecordType) -> Operation:
    @operation(
        "GET",
        f"/{kind.name}/{{id}}/timeline",
        name=f"timelineOf{kind.one.capitalize()}",
        summary=f"List all changes of one {kind.one}, newest first",
        tag=kind.name,
        needs=permissions.Permission.HISTORY,
        kind=kind.name,
        params=(params.LIMIT, params.AFTER_VERSION),
        responses=(SuccessResponse(200, "The changes, with the time and the user of each.", models.Timeline),),
    )
    async def list_changes(call: Call) -> Response:
        limit, after = call.query["limit"], call.query["after"]
        async with call.ctx.read() as connection:
            entries = await records.timeline(connection, call.ctx.actor, kind, call.id, after=after, limit=limit)
        following = entries[-1]["version"] if len(entries) == limit and entries[-1]["version"] > 1 else None
        return replies.response(replies.value({"items": entries, "next": following}))

    return list_changes


def _operations_of(kind: RecordType) -> list[Operation]:
    """Return the operations of one record type, in the order of the OpenAPI document."""
    return [
        _list_operation(kind),
        _create_operation(kind),
        _get_operation(kind),
        _update_operation(kind),
        _delete_operation(kind),
        _restore_operation(kind),
        _timeline_operation(kind),
    ]


OPERATIONS: Final = tuple(each for kind in RECORD_TYPES.values() for each in _operations_of(kind))
