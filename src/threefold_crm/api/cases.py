"""Operations on cases (queries and requests): answer, change the status, assign, watch, rate, merge; and the queue.

None of them needs If-Match. Each describes one action instead of the new state of the record, so concurrent actions do
not overwrite each other. A status change that the current status does not allow is a conflict (409).
"""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import ConfigDict, create_model
from pydantic import Field as Constraint

from threefold_crm.api import case_mail, models, params, replies
from threefold_crm.api.models import PATTERNS, READ, WHOLE, Id, RequestModel, ResponseModel
from threefold_crm.api.operations import Body, Call, Handler, Operation, Param, SuccessResponse, add
from threefold_crm.cases import cases
from threefold_crm.mail_out import copies, overview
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
from threefold_crm.request_context import Reply, Tx

STATES: Final = {"queries": QUERY_STATES, "requests": REQUEST_STATES}
_ABOUT_STATUS: Final = "The new status. With a mail server, one that stops the clocks waits for an unsent e-mail."
_ABOUT_CC: Final = (
    "Only these addresses get a copy, and they enter the Cc of the issue. Ignored for notes and other channels."
)
_Text = Annotated[
    str,
    Constraint(min_length=1, max_length=20_000, pattern=PATTERNS[FieldType.LONG, True], examples=["It is on its way."]),
]


class CustomersAnswer(RequestModel):
    """A message of a customer in its own issue."""

    body: _Text


class Assign(RequestModel):
    """Null removes the assignment. An omitted field stays unchanged. At least one field is required."""

    model_config = ConfigDict(json_schema_extra={"minProperties": 1})

    assignee_id: Annotated[Id | None, Constraint(default=None, description="An employee.")]
    team_id: Annotated[Id | None, Constraint(default=None, description="A team.")]


class Watch(RequestModel):
    watching: Annotated[bool, Constraint(default=True, description="False: stop watching.")]


class Rating(RequestModel):
    satisfaction: Annotated[
        int, Constraint(ge=1, le=5, description="From 1 (very dissatisfied) to 5 (very satisfied)."), WHOLE
    ]


class Absorb(RequestModel):
    other: Annotated[Id, Constraint(description="The issue to merge into this one.")]


def _states(kind: RecordType) -> Any:
    return Literal[STATES[kind.name]]


def _answer_model(kind: RecordType) -> type[RequestModel]:
    fields: dict[str, Any] = {
        "body": (_Text, ...),
        "channel": (Literal[CHANNELS], Constraint(default="mail")),
        "internal": (bool, Constraint(default=False, description="For employees only.")),
        "cc": (case_mail.Addresses, Constraint(default_factory=list, description=_ABOUT_CC)),
        "status": (_states(kind) | None, Constraint(default=None, description=_ABOUT_STATUS)),
    }
    return create_model(f"{kind.one.capitalize()}Answer", __base__=RequestModel, **fields)


def _status_model(kind: RecordType) -> type[RequestModel]:
    fields: dict[str, Any] = {"status": (_states(kind), ...)}
    return create_model(f"{kind.one.capitalize()}Status", __base__=RequestModel, **fields)


def _reply_handler(kind: RecordType) -> Handler:
    async def answering(call: Call) -> Response:
        values = models.provided_fields(call.body)
        options: dict[str, Any] = {
            "channel": values.get("channel", "chat" if call.ctx.actor.is_customer else "mail"),
            "internal": values.get("internal", False),
        }
        status = values.get("status")

        async def work(tx: Tx) -> Reply:
            # Without a mail server the status would wait forever, and a program sees no notice of that.
            separately = status is not None and not (await overview.server_state(tx.connection))["configured"]
            row = await cases.answer(
                tx, kind, call.id, values["body"], status=None if separately else status, **options
            )
            if status is not None and separately:
                await cases.set_status(tx, kind, row[f"{kind.one}_id"], status)
            await copies.send(tx, row["id"], added=values.get("cc", ()))
            return replies.record(row, status=201, kind="interactions")

        return replies.response(await call.ctx.write(work))

    return answering


def _status_handler(kind: RecordType) -> Handler:
    async def moving(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.set_status(tx, kind, call.id, call.body.status))

        return replies.response(await call.ctx.write(work))

    return moving


def _assign_handler(kind: RecordType) -> Handler:
    async def assigning(call: Call) -> Response:
        assignment = models.provided_fields(call.body)

        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.assign(tx, kind, call.id, **assignment))

        return replies.response(await call.ctx.write(work))

    return assigning


def _watch_handler(kind: RecordType) -> Handler:
    async def watching(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.watch(tx, kind, call.id, watching=call.body.watching))

        return replies.response(await call.ctx.write(work))

    return watching


def _rating_handler(kind: RecordType) -> Handler:
    async def rating(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.rate(tx, kind, call.id, call.body.satisfaction))

        return replies.response(await call.ctx.write(work))

    return rating


def _merge_handler(kind: RecordType) -> Handler:
    async def absorbing(call: Call) -> Response:
        async def work(tx: Tx) -> Reply:
            return replies.record(await cases.merge_cases(tx, kind, call.id, call.body.other))

        return replies.response(await call.ctx.write(work))

    return absorbing


async def _queue(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await cases.queue(connection, call.ctx.actor, **call.query)
    return replies.response(replies.value({"items": rows}))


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


class Queue(ResponseModel):
    items: list[Queued]


def _describe(kind: RecordType) -> None:
    name, title, one = kind.name, kind.one.capitalize(), kind.one
    case = (SuccessResponse(200, "The updated issue.", READ[name], headers=("ETag",)),)
    interaction = (SuccessResponse(201, "The new interaction.", READ["interactions"], headers=("ETag", "Location")),)
    at = f"/{name}/{{id}}"
    common: dict[str, Any] = {"tag": name, "kind": name, "writes": True}
    work: dict[str, Any] = {"needs": permissions.Permission.WORK, "responses": case, **common}
    add(
        Operation(
            "POST",
            f"{at}/answers",
            f"answer{title}",
            f"Answer a {one}, or add an internal note",
            handler=_reply_handler(kind),
            needs=permissions.Permission.ANSWER,
            request_body=Body(_answer_model(kind), CustomersAnswer),
            responses=interaction,
            about="The first answer of an employee that is not internal stops the first-response clock; "
            "an e-mail does so when it is sent. A message of the customer reopens the issue.",
            **common,
        )
    )
    status = Body(_status_model(kind))
    add(
        Operation(
            "POST",
            f"{at}/status",
            f"move{title}",
            f"Change the status of a {one}",
            handler=_status_handler(kind),
            request_body=status,
            **work,
        )
    )
    add(
        Operation(
            "POST",
            f"{at}/assign",
            f"assign{title}",
            f"Assign a {one} to an employee or a team",
            handler=_assign_handler(kind),
            request_body=Body(Assign),
            **work,
        )
    )
    add(
        Operation(
            "POST",
            f"{at}/watch",
            f"watch{title}",
            f"Start or stop watching a {one}",
            handler=_watch_handler(kind),
            request_body=Body(Watch),
            **work,
        )
    )
    add(
        Operation(
            "POST",
            f"{at}/merge",
            f"absorb{title}",
            f"Merge another {one} into this one",
            handler=_merge_handler(kind),
            request_body=Body(Absorb),
            **work,
        )
    )
    add(
        Operation(
            "POST",
            f"{at}/rating",
            f"rate{title}",
            f"Rate the resolution of a {one}",
            handler=_rating_handler(kind),
            needs=permissions.Permission.RATE,
            request_body=Body(Rating),
            responses=case,
            **common,
        )
    )


def describe() -> None:
    for name in CASES:
        _describe(RECORD_TYPES[name])
        case_mail.describe(RECORD_TYPES[name])
    add(
        Operation(
            "GET",
            "/queue",
            "queue",
            "List the open issues, most urgent first",
            tag="cases",
            handler=_queue,
            needs=permissions.Permission.WORK,
            params=(
                Param("mine", "Only issues that are assigned to the user.", params.YesNo, default=False),
                Param("team", "Only issues of this team.", Id),
                params.LIMIT,
            ),
            responses=(SuccessResponse(200, "The queue.", Queue),),
        )
    )
