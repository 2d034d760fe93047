"""Assembles the API: collects the operations of all modules and creates the router."""

from __future__ import annotations

import hashlib
import json
from functools import cache
from typing import Any, Final

from fastapi import APIRouter, Response

from threefold_crm.api import (
    about_operations,
    attachment_operations,
    batch_operations,
    bulk_operations,
    case_operations,
    erasure_operations,
    export_operations,
    import_operations,
    incident_operations,
    intake_operations,
    merge_operations,
    plan_operations,
    record_operations,
    replies,
    settings_operations,
    view_operations,
    webhook_operations,
)
from threefold_crm.api.dispatch import Dispatch
from threefold_crm.api.openapi import build_document
from threefold_crm.api.operation_types import Call, SuccessResponse, operation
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
    if replies.unchanged(call.request, etag):
        return Response(status_code=304, headers={"ETag": etag})
    return Response(content, media_type="application/json", headers={"ETag": etag, "Cache-Control": "no-cache"})


# The OpenAPI document lists its paths and tags in this order. Routing does not depend on the order.
OPERATIONS: Final = (
    *record_operations.OPERATIONS,
    *bulk_operations.OPERATIONS,
    *case_operations.OPERATIONS,
    *merge_operations.OPERATIONS,
    *attachment_operations.OPERATIONS,
    *view_operations.OPERATIONS,
    *batch_operations.OPERATIONS,
    *about_operations.OPERATIONS,
    *webhook_operations.OPERATIONS,
    *erasure_operations.OPERATIONS,
    *import_operations.OPERATIONS,
    *export_operations.OPERATIONS,
    *intake_operations.OPERATIONS,
    *settings_operations.OPERATIONS,
    *plan_operations.OPERATIONS,
    *incident_operations.OPERATIONS,
    _get_document,
)
router: Final = APIRouter()
router.mount(PREFIX, Dispatch(OPERATIONS))
