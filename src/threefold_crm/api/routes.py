"""Assembles the API: collects the operations of all modules and creates the router."""

from __future__ import annotations

import hashlib
import json
from functools import cache
from typing import Any, Final

from fastapi import APIRouter, Response

from threefold_crm.api import (
    about,
    attachments,
    batches,
    bulk,
    cases,
    erasures,
    exports,
    imports,
    incidents,
    intake,
    merges,
    plan,
    preconditions,
    records,
    settings,
    views,
    webhooks,
)
from threefold_crm.api.dispatch import Dispatch
from threefold_crm.api.document import build_document
from threefold_crm.api.operations import Call, SuccessResponse, operation
from threefold_crm.api.replies import PREFIX


@cache
def document() -> dict[str, Any]:
    """Return the OpenAPI document of the API. It depends on the code only, so each process generates it once."""
    return build_document(OPERATIONS)


@cache
def _serialized_document() -> tuple[bytes, str]:
    """Return the OpenAPI document as JSON, and its ETag."""
    content = json.dumps(document(), separators=(",", ":")).encode()
    return content, f'"{hashlib.sha256(content).hexdigest()[:32]}"'


@operation(
    "GET",
    "/openapi.json",
    name="openapi",
    summary="Read the OpenAPI document",
    tag="about",
    needs=None,
    headers=("If-None-Match",),
    responses=(
        SuccessResponse(200, "The document.", schema={"type": "object"}, headers=("ETag",)),
        SuccessResponse(304, "The document has not changed.", headers=("ETag",)),
    ),
)
async def _get_document(call: Call) -> Response:
    content, etag = _serialized_document()
    if preconditions.unchanged(call.request, etag):
        return Response(status_code=304, headers={"ETag": etag})
    return Response(content, media_type="application/json", headers={"ETag": etag, "Cache-Control": "no-cache"})


# The OpenAPI document lists its paths and tags in this order. Routing does not depend on the order.
OPERATIONS: Final = (
    *records.OPERATIONS,
    *bulk.OPERATIONS,
    *cases.OPERATIONS,
    *merges.OPERATIONS,
    *attachments.OPERATIONS,
    *views.OPERATIONS,
    *batches.OPERATIONS,
    *about.OPERATIONS,
    *webhooks.OPERATIONS,
    *erasures.OPERATIONS,
    *imports.OPERATIONS,
    *exports.OPERATIONS,
    *intake.OPERATIONS,
    *settings.OPERATIONS,
    *plan.OPERATIONS,
    *incidents.OPERATIONS,
    _get_document,
)
router: Final = APIRouter()
router.mount(PREFIX, Dispatch(OPERATIONS))
