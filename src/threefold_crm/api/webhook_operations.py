"""Webhooks: subscriptions to changes, their deliveries, and resending of failed deliveries."""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import Annotated, Final, Literal
from uuid import UUID

from fastapi import Response
from pydantic import Field as Constraint
from pydantic import StringConstraints, WithJsonSchema

from threefold_crm.api import models, params, replies
from threefold_crm.api.models import LINE, KindName, Next, Prev, RequestModel, ResponseModel
from threefold_crm.api.operation_types import Body, Call, Param, SuccessResponse, operation
from threefold_crm.crm_services import services_of
from threefold_crm.exchange import webhooks
from threefold_crm.exchange.webhook_rules import MAX_URL_LENGTH
from threefold_crm.model import permissions
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Reply, Tx

_URL_AFTER_SCHEME: Final = (
    r"[A-Za-z0-9]([A-Za-z0-9.-]{0,200}[A-Za-z0-9])?(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}))?([/?][!-~]*)?$"
)
_Url = Annotated[
    str,
    StringConstraints(max_length=MAX_URL_LENGTH, pattern=f"^https?://{_URL_AFTER_SCHEME}"),
    WithJsonSchema(
        {
            "type": "string",
            "maxLength": MAX_URL_LENGTH,
            "pattern": f"^https://{_URL_AFTER_SCHEME}",
            "description": "Plain http is accepted only if the settings allow receivers in private networks.",
            "examples": ["https://example.com/hook"],
        }
    ),
]
_Kinds = Annotated[
    list[KindName],
    Constraint(max_length=len(RECORD_TYPES), description="The record types to notify about. Empty: all."),
]
_Signing = Annotated[
    Literal["threefold", "standard"],
    Constraint(
        description="standard: according to the Standard Webhooks specification, for which there are libraries."
    ),
]
_Description = Annotated[str, Constraint(max_length=200, pattern=LINE)]


class WebhookCreate(RequestModel):
    url: _Url
    description: _Description = ""
    kinds: _Kinds = Constraint(default_factory=list)
    signing: _Signing = "threefold"


class WebhookChange(RequestModel):
    """Omitted fields stay unchanged."""

    url: _Url = ""
    description: _Description = ""
    kinds: _Kinds = Constraint(default_factory=list)
    signing: _Signing = "threefold"
    active: bool = True


class WebhookSubscription(ResponseModel):
    id: UUID
    url: str
    description: str
    kinds: list[str]
    signing: Literal["threefold", "standard"]
    active: bool
    version: int
    created_at: datetime
    created_by: UUID | None
    updated_at: datetime
    updated_by: UUID | None


class WebhookMade(WebhookSubscription):
    """A webhook with its secret. Only this response contains the secret."""

    secret: str


class Webhooks(ResponseModel):
    items: list[WebhookSubscription]


class Delivery(ResponseModel):
    """The delivery of one change to one webhook. `dead`: all attempts have failed; it can be resent."""

    id: UUID
    webhook_id: UUID
    kind: str
    record_id: UUID
    record_version: int
    status: webhooks.DeliveryStatus
    attempts: int
    due_at: datetime
    answered: int | None
    error: str
    created_at: datetime
    settled_at: datetime | None


class Resent(ResponseModel):
    resent: int


class Deliveries(ResponseModel):
    items: list[Delivery]
    next: Next
    prev: Prev


_LINKS: Final = ("readWebhook", "changeWebhook", "deleteWebhook", "listDeliveries")
_STATUS: Final = Param("status", "Only deliveries with this status.", webhooks.DeliveryStatus)


@operation(
    "GET",
    "/webhooks",
    name="listWebhooks",
    summary="List webhooks",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    responses=(SuccessResponse(200, "All webhooks, without their secrets.", Webhooks),),
)
async def _list_webhooks(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows = await webhooks.subscriptions(connection)
    return replies.response(replies.value({"items": rows}))


@operation(
    "POST",
    "/webhooks",
    name="createWebhook",
    summary="Create a webhook",
    about="Deliveries are signed with the secret. In `Webhook-Signature: t=...,v1=...`, `v1` is the "
    "HMAC-SHA256 of `t.body`. With `signing` set to `standard`, the Standard Webhooks specification applies. "
    "Addresses in private networks are refused unless the settings allow them.",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    request_body=Body(WebhookCreate),
    responses=(
        SuccessResponse(
            201, "The new webhook, with its secret.", WebhookMade, headers=("ETag", "Location"), links=_LINKS
        ),
    ),
    writes=True,
)
async def _create_webhook(call: Call) -> Response:
    sent, private = call.body, services_of(call.request).webhooks_private

    async def work(tx: Tx) -> Reply:
        row = await webhooks.subscribe(
            tx, sent.url, sent.kinds, sent.description, signing=sent.signing, private=private
        )
        return replies.record(row, status=201, kind="webhooks")

    return replies.response(await call.ctx.write(work))


@operation(
    "GET",
    "/webhooks/{id}",
    name="readWebhook",
    summary="Read one webhook",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    responses=(SuccessResponse(200, "The webhook.", WebhookSubscription, headers=("ETag",)),),
)
async def _get_webhook(call: Call) -> Response:
    async with call.ctx.read() as connection:
        row = await webhooks.subscription(connection, call.id)
    return replies.response(replies.record(row))


async def _version(tx: Tx, webhook: UUID) -> int:
    """Read the current version of a webhook, for an If-Match header that allows several versions."""
    version: int = (await webhooks.subscription(tx.connection, webhook))["version"]
    return version


@operation(
    "PATCH",
    "/webhooks/{id}",
    name="changeWebhook",
    summary="Change one webhook",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    headers=("If-Match",),
    request_body=Body(WebhookChange),
    responses=(SuccessResponse(200, "The webhook.", WebhookSubscription, headers=("ETag",)),),
    writes=True,
)
async def _update_webhook(call: Call) -> Response:
    expected = replies.require_if_match(call.request)
    changes, private = models.provided_fields(call.body), services_of(call.request).webhooks_private

    async def work(tx: Tx) -> Reply:
        version = await expected.version(partial(_version, tx, call.id))
        return replies.record(await webhooks.change(tx, call.id, changes, version, private=private))

    return replies.response(await call.ctx.write(work))


@operation(
    "DELETE",
    "/webhooks/{id}",
    name="deleteWebhook",
    summary="Delete one webhook and its deliveries",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    headers=("If-Match",),
    responses=(SuccessResponse(204, "The webhook is deleted."),),
    writes=True,
)
async def _delete_webhook(call: Call) -> Response:
    expected = replies.require_if_match(call.request)

    async def work(tx: Tx) -> Reply:
        await webhooks.unsubscribe(tx, call.id, await expected.version(partial(_version, tx, call.id)))
        return replies.NOTHING

    return replies.response(await call.ctx.write(work))


@operation(
    "GET",
    "/webhooks/{id}/deliveries",
    name="listDeliveries",
    summary="List the deliveries of one webhook, newest first",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    params=(_STATUS, params.LIMIT, params.AFTER, params.BEFORE),
    responses=(SuccessResponse(200, "One page of deliveries.", Deliveries),),
)
async def _list_deliveries(call: Call) -> Response:
    async with call.ctx.read() as connection:
        rows, before, following = await webhooks.deliveries(connection, call.id, **call.query)
    return replies.response(replies.value({"items": rows, "next": following, "prev": before}))


@operation(
    "POST",
    "/webhooks/{id}/deliveries/{delivery}/resend",
    name="resendDelivery",
    summary="Resend one delivery",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    responses=(SuccessResponse(202, "The delivery is scheduled to be sent immediately.", Delivery),),
    writes=True,
)
async def _resend_delivery(call: Call) -> Response:
    hook, delivery = call.ids

    async def work(tx: Tx) -> Reply:
        return replies.value(await webhooks.resend(tx, hook, delivery), status=202)

    return replies.response(await call.ctx.write(work))


@operation(
    "POST",
    "/webhooks/{id}/secret",
    name="newSecret",
    summary="Replace the secret of a webhook",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    responses=(
        SuccessResponse(
            200,
            "The webhook with its new secret, which signs all further deliveries.",
            WebhookMade,
            headers=("ETag",),
        ),
    ),
    writes=True,
)
async def _new_secret(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.record(await webhooks.new_secret(tx, call.id))

    return replies.response(await call.ctx.write(work))


@operation(
    "POST",
    "/webhooks/{id}/resend",
    name="resendDead",
    summary="Resend all dead deliveries",
    tag="webhooks",
    needs=permissions.Permission.ADMINISTER,
    responses=(SuccessResponse(202, "The deliveries are scheduled to be sent immediately.", Resent),),
    writes=True,
)
async def _resend_dead_deliveries(call: Call) -> Response:
    async def work(tx: Tx) -> Reply:
        return replies.value({"resent": await webhooks.resend_dead(tx, call.id)}, status=202)

    return replies.response(await call.ctx.write(work))


OPERATIONS: Final = (
    _list_webhooks,
    _create_webhook,
    _get_webhook,
    _update_webhook,
    _delete_webhook,
    _list_deliveries,
    _resend_delivery,
    _resend_dead_deliveries,
    _new_secret,
)
