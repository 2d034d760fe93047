"""Permanently erases the data of a person who has asked for it."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Final
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import replies
from threefold_crm.api.models import LINE, RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, SuccessResponse, operation
from threefold_crm.crm_services import services_of
from threefold_crm.model import permissions
from threefold_crm.request_context import Reply, Tx


class Erase(RequestModel):
    reason: Annotated[
        str,
        Constraint(
            max_length=200,
            pattern=LINE,
            description="A reference to the request of the person. It is stored, so it must not name the person.",
            examples=["letter of 24 November"],
        ),
    ] = ""


class RemainingPlace(ResponseModel):
    place: Annotated[str, Constraint(description="The table with the text; `log` is the history of a record.")]
    kind: Annotated[str | None, Constraint(description="With `id`, the record that the text belongs to.")]
    id: UUID | None
    complete: Annotated[bool, Constraint(description="False: the table may have more places than are listed.")]


class Erasure(ResponseModel):
    contact_id: UUID
    at: datetime
    by: UUID | None
    reason: str
    records: Annotated[int, Constraint(description="The number of records from which data was erased.")]
    remaining: Annotated[
        list[RemainingPlace] | None,
        Constraint(description="Unchanged texts that may name the person or somebody else. Null: not searched."),
    ]


@operation(
    "POST",
    "/contacts/{id}/erasure",
    name="eraseContact",
    summary="Permanently erase a person",
    about="The records stay, without the personal data. The hash chains of the data log stay verifiable. After "
    "a recovery, the erasure is repeated from the ledger. It cannot be undone.",
    tag="contacts",
    needs=permissions.Permission.ERASE,
    kind="contacts",
    request_body=Body(Erase, optional=True),
    responses=(SuccessResponse(200, "The person is erased and recorded in the erasure ledger.", Erasure),),
    writes=True,
)
async def _erase_contact(call: Call) -> Response:
    reason = call.body.reason if call.body is not None else ""

    async def work(tx: Tx) -> Reply:
        return replies.value(await services_of(call.request).erase(tx, call.id, reason))

    reply = await call.ctx.write(work)
    call.ctx.audit_action("erased", "contacts", call.id)
    return replies.response(reply)


OPERATIONS: Final = (_erase_contact,)
