"""The e-mail of a case: the addresses of its messages, and its Cc. For employees only."""

from __future__ import annotations

from typing import Annotated
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint

from threefold_crm.api import replies
from threefold_crm.api.models import PATTERNS, RequestModel, ResponseModel
from threefold_crm.api.operations import Body, Call, Operation, SuccessResponse, operation
from threefold_crm.cases import case_mail
from threefold_crm.mail_in import stored
from threefold_crm.mail_out import copies
from threefold_crm.model import permissions
from threefold_crm.model.record_types import FieldType, RecordType
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import Reply, Row, Tx

_Address = Annotated[
    str, Constraint(max_length=200, pattern=PATTERNS[FieldType.EMAIL, True], examples=["ada@example.com"])
]
Addresses = Annotated[list[_Address], Constraint(max_length=copies.MAX_COPIES)]


class CcChange(RequestModel):
    add: Addresses = Constraint(default_factory=list)
    remove: Addresses = Constraint(default_factory=list)


class Recipients(ResponseModel):
    to: Annotated[str, Constraint(description="The customer's address; empty if there is none.")]
    cc: Annotated[list[str], Constraint(description="Pass it as `cc` of an answer to reply to all.")]
    opted_out: Annotated[list[str], Constraint(description="The addresses in `cc` that get no copy.")]
    suggested: Annotated[list[str], Constraint(description="Addresses of the conversation that are not in `cc`.")]


class ReceivedMail(ResponseModel):
    id: Annotated[UUID, Constraint(description="The interaction; for the first message, the issue.")]
    sender: str
    mailer: Annotated[str, Constraint(description="The address in From, if `sender` is taken from Reply-To.")]
    reply_to: list[str]
    cc: Annotated[list[str], Constraint(description="The further addresses in To and Cc.")]


class SentMail(ResponseModel):
    interaction_id: UUID
    to_address: str
    state: Annotated[str, Constraint(description="waiting, sending, sent, failed or cancelled.")]
    error: str
    in_doubt: Annotated[bool, Constraint(description="An attempt ended without an answer of the mail server.")]


class CaseMail(Recipients):
    """The recipients of the next answer, and the e-mails of the newest 200 messages."""

    received: list[ReceivedMail]
    sent: list[SentMail]


def _shown(model: type[ResponseModel], row: Row) -> Row:
    """Reduce a row to the fields of a response model."""
    return {name: row[name] for name in model.model_fields}


def operations_of(kind: RecordType) -> list[Operation]:
    """Return the e-mail operations of one type of case. cases.py lists them with its own."""

    @operation(
        "GET",
        f"/{kind.name}/{{id}}/mail",
        name=f"read{kind.one.capitalize()}Mail",
        summary=f"Read the recipients and the e-mails of a {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.WORK,
        kind=kind.name,
        responses=(SuccessResponse(200, "The recipients and the e-mails.", CaseMail),),
    )
    async def read_mail(call: Call) -> Response:
        async with call.ctx.read() as connection:
            case = await records.get(connection, call.ctx.actor, kind, call.id)
            ids = [call.id, *(each["id"] for each in await related.conversation(connection, kind, call.id))]
            received, sent = await stored.details_of(connection, ids), await case_mail.sent_for(connection, ids)
            found = await case_mail.recipients(connection, case)
        found["received"] = [_shown(ReceivedMail, received[id_]) for id_ in ids if id_ in received]
        found["sent"] = [_shown(SentMail, each) for id_ in ids for each in sent.get(id_, ())]
        return replies.response(replies.value(found))

    @operation(
        "POST",
        f"/{kind.name}/{{id}}/cc",
        name=f"change{kind.one.capitalize()}Cc",
        summary=f"Add or remove addresses in the Cc of a {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.WORK,
        kind=kind.name,
        request_body=Body(CcChange),
        responses=(SuccessResponse(200, "The recipients of the next answer.", Recipients),),
        writes=True,
    )
    async def change_cc(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.value(await case_mail.change_cc(tx, kind, call.id, call.body.add, call.body.remove))

        return replies.response(await call.ctx.write(work))

    return [read_mail, change_cc]
