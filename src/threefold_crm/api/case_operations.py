"""Operations on cases (queries and requests): answer, change the status, assign, watch, rate, merge; and the queue.

None of them needs If-Match. Each describes one action instead of the new state of the record, so concurrent actions do
not overwrite each other. A status change that the current status does not allow is a conflict (409).

The operations on the e-mail of a case (the addresses of its messages, and its Cc) are for employees only.
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import ConfigDict, create_model
from pydantic import Field as Constraint

from threefold_crm.api import intake_operations, models, params, replies
from threefold_crm.api.models import PATTERNS, READ, WHOLE, Id, RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, Operation, Param, SuccessResponse, operation
from threefold_crm.cases import cases
from threefold_crm.mail_in import stored_mail
from threefold_crm.mail_out import case_cc, queue_overview
from threefold_crm.model import permissions
from threefold_crm.model.record_types import (
    CASES,
    CHANNELS,
    QUERY_STATES,
    RECORD_TYPES,
    REQUEST_STATES,
    FieldType,
    RecordType,
)
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import Reply, Row, Tx

_Address = Annotated[
    str, Constraint(max_length=200, pattern=PATTERNS[FieldType.EMAIL, True], examples=["ada@example.com"])
]
Addresses = Annotated[list[_Address], Constraint(max_length=case_cc.MAX_COPIES)]

STATES: Final = {"queries": QUERY_STATES, "requests": REQUEST_STATES}
_ABOUT_STATUS: Final = "The new status. With a mail server, one that stops the clocks waits for an unsent e-mail."
_ABOUT_CC: Final = (
    "Only these addresses get a copy, and they enter the Cc of the issue. Ignored for notes and other channels."
)
_Text = Annotated[
    str,
    Constraint(min_length=1, max_length=20_000, pattern=PATTERNS[FieldType.LONG, True], examples=["It is on its way."]),
]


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


def _mail_operations_of(kind: RecordType) -> list[Operation]:
    """Return the e-mail operations of one type of case."""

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
            received, sent = await stored_mail.details_of(connection, ids), await cases.mail_sent_for(connection, ids)
            found = await cases.recipients(connection, case)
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
            return replies.value(await cases.change_cc(tx, kind, call.id, call.body.add, call.body.remove))

        return replies.response(await call.ctx.write(work))

    return [read_mail, change_cc]


class CustomersAnswer(RequestModel):
    """A message of a customer in its own issue."""

    body: _Text


class Assign(RequestModel):
    """Null removes the assignment. An omitted field stays unchanged. At least one field is required."""

    model_config = ConfigDict(json_schema_extra={"minProperties": 1})

    assignee_id: Annotated[Id | None, Constraint(default=None, description="An employee.")]
    team_id: Annotated[Id | None, Constraint(default=None, description="A team.")]


class WatchRequest(RequestModel):
    watching: Annotated[bool, Constraint(default=True, description="False: stop watching.")]


class Rating(RequestModel):
    satisfaction: Annotated[
        int, Constraint(ge=1, le=5, description="From 1 (very dissatisfied) to 5 (very satisfied)."), WHOLE
    ]


class Absorb(RequestModel):
    other: Annotated[Id, Constraint(description="The issue to merge into this one.")]


class Queued(ResponseModel):
    """An issue in the queue, with the state of its clocks."""

    id: UUID
    kind: Literal["queries", "requests"]
    number: int
    version: int
    subject: str
    status: str
    priority: int
    contact_id: UUID | None
    contact: str | None
    account_id: UUID | None
    account: str | None
    assignee_id: UUID | None
    assignee: str | None
    team_id: UUID | None
    due_at: datetime | None
    first_response_due_at: datetime | None
    first_responded_at: datetime | None
    resolution_due_at: datetime | None
    resolved_at: datetime | None
    paused_at: datetime | None
    paused_seconds: int
    escalated_at: datetime | None
    created_at: datetime
    updated_at: datetime
    is_waiting: Annotated[bool, Constraint(description="It waits for the customer, so its clock is paused.")]


class CaseQueue(ResponseModel):
    items: list[Queued]


def _states(kind: RecordType) -> Any:
    """Return the type that accepts the statuses of this type of case."""
    return Literal[STATES[kind.name]]


def _answer_model(kind: RecordType) -> type[RequestModel]:
    fields: dict[str, Any] = {
        "body": (_Text, ...),
        "channel": (Literal[CHANNELS], Constraint(default="mail")),
        "internal": (bool, Constraint(default=False, description="For employees only.")),
        "cc": (Addresses, Constraint(default_factory=list, description=_ABOUT_CC)),
        "status": (_states(kind) | None, Constraint(default=None, description=_ABOUT_STATUS)),
    }
    return create_model(f"{kind.one.capitalize()}Answer", __base__=RequestModel, **fields)


def _status_model(kind: RecordType) -> type[RequestModel]:
    fields: dict[str, Any] = {"status": (_states(kind), ...)}
    return create_model(f"{kind.one.capitalize()}Status", __base__=RequestModel, **fields)


def _answer_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/answers",
        name=f"answer{kind.one.capitalize()}",
        summary=f"Answer a {kind.one}, or add an internal note",
        about="The first answer of an employee that is not internal stops the first-response clock; "
        "an e-mail does so when it is sent. A message of the customer reopens the issue.",
        tag=kind.name,
        needs=permissions.Permission.ANSWER,
        kind=kind.name,
        request_body=Body(_answer_model(kind), CustomersAnswer),
        responses=(
            SuccessResponse(201, "The new interaction.", READ["interactions"], headers=("ETag", "Location")),
            intake_operations.DEFERRED,
        ),
        writes=True,
    )
    async def answer_case(call: Call) -> Response:
        values = models.provided_fields(call.body)
        options: dict[str, Any] = {
            "channel": values.get("channel", "chat" if call.ctx.actor.is_customer else "mail"),
            "internal": values.get("internal", False),
        }
        status = values.get("status")

        async def work(tx: Tx) -> Reply:
            # Without a mail server the status would wait forever, and a program sees no notice of that.
            separately = status is not None and not (await queue_overview.server_state(tx.connection))["configured"]
            row = await cases.answer(
                tx, kind, call.id, values["body"], status=None if separately else status, **options
            )
            if status is not None and separately:
                await cases.set_status(tx, kind, row[f"{kind.one}_id"], status)
            await case_cc.send(tx, row["id"], added=values.get("cc", ()))
            return replies.record(row, status=201, kind="interactions")

        return replies.response(await call.ctx.write(work))

    return answer_case


def _status_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/status",
        name=f"move{kind.one.capitalize()}",
        summary=f"Change the status of a {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.WORK,
        kind=kind.name,
        request_body=Body(_status_model(kind)),
        responses=(SuccessResponse(200, "The updated issue.", READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def set_status(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.set_status(tx, kind, call.id, call.body.status))

        return replies.response(await call.ctx.write(work))

    return set_status


def _assign_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/assign",
        name=f"assign{kind.one.capitalize()}",
        summary=f"Assign a {kind.one} to an employee or a team",
        tag=kind.name,
        needs=permissions.Permission.WORK,
        kind=kind.name,
        request_body=Body(Assign),
        responses=(SuccessResponse(200, "The updated issue.", READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def assign_case(call: Call) -> Response:
        assignment = models.provided_fields(call.body)

        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.assign(tx, kind, call.id, **assignment))

        return replies.response(await call.ctx.write(work))

    return assign_case


def _watch_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/watch",
        name=f"watch{kind.one.capitalize()}",
        summary=f"Start or stop watching a {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.WORK,
        kind=kind.name,
        request_body=Body(WatchRequest),
        responses=(SuccessResponse(200, "The updated issue.", READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def watch_case(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.watch(tx, kind, call.id, watching=call.body.watching))

        return replies.response(await call.ctx.write(work))

    return watch_case


def _rating_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/rating",
        name=f"rate{kind.one.capitalize()}",
        summary=f"Rate the resolution of a {kind.one}",
        tag=kind.name,
        needs=permissions.Permission.RATE,
        kind=kind.name,
        request_body=Body(Rating),
        responses=(SuccessResponse(200, "The updated issue.", READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def rate_case(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.rate(tx, kind, call.id, call.body.satisfaction))

        return replies.response(await call.ctx.write(work))

    return rate_case


def _merge_operation(kind: RecordType) -> Operation:
    @operation(
        "POST",
        f"/{kind.name}/{{id}}/merge",
        name=f"absorb{kind.one.capitalize()}",
        summary=f"Merge another {kind.one} into this one",
        tag=kind.name,
        needs=permissions.Permission.WORK,
        kind=kind.name,
        request_body=Body(Absorb),
        responses=(SuccessResponse(200, "The updated issue.", READ[kind.name], headers=("ETag",)),),
        writes=True,
    )
    async def merge_cases(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.merge_cases(tx, kind, call.id, call.body.other))

        return replies.response(await call.ctx.write(work))

    return merge_cases


@operation(
    "GET",
    "/queue",
    name="queue",
    summary="List the open issues, most urgent first",
    tag="cases",
    needs=permissions.Permission.WORK,
    params=(
        Param("mine", "Only issues that are assigned to the user.", params.YesNo, default=False),
        Param("team", "Only issues of this team.", Id),
        params.LIMIT,
    ),
    responses=(SuccessResponse(200, "The queue.", CaseQueue),),
)
async def _list_queue(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await cases.list_queue(connection, call.ctx.actor, **call.query)
    return replies.response(replies.value({"items": rows}))


def _operations_of(kind: RecordType) -> list[Operation]:
    """Return the operations of one type of case, in the order of the OpenAPI document."""
    return [
        _answer_operation(kind),
        _status_operation(kind),
        _assign_operation(kind),
        _watch_operation(kind),
        _merge_operation(kind),
        _rating_operation(kind),
        *_mail_operations_of(kind),
    ]


OPERATIONS: Final = (*(each for name in CASES for each in _operations_of(RECORD_TYPES[name])), _list_queue)
