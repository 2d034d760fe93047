"""Assembles the API: collects the operations of all modules and creates the router."""

from __future__ import annotations

import hashlib
import json
from functools import cache
from typing import Final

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
from threefold_crm.api.document import document
from threefold_crm.api.operations import OPERATIONS, Call, Operation, SuccessResponse, add
from threefold_crm.api.replies import PREFIX


@cache
def _serialized_document() -> tuple[bytes, str]:
    content = json.dumps(document(), separators=(",", ":")).encode()
    return content, f'"{hashlib.sha256(content).hexdigest()[:32]}"'


async def _document(call: Call) -> Response:
    content, etag = _serialized_document()
    if preconditions.unchanged(call.request, etag):
        return Response(status_code=304, headers={"ETag": etag})
    return Response(content, media_type="application/json", headers={"ETag": etag, "Cache-Control": "no-cache"})


def _describe() -> None:
    records.describe()
    bulk.describe()
    cases.describe()
    merges.describe()
    attachments.describe()
    views.describe()
    batches.describe()
    about.describe()
    webhooks.describe()
    erasures.describe()
    imports.describe()
    exports.describe()
    intake.describe()
    settings.describe()
    plan.describe()
    incidents.describe()
    add(
        Operation(
            "GET",
            "/openapi.json",
            "openapi",
            "Read the OpenAPI document",
            tag="about",
            handler=_document,
            needs=None,
            responses=(
                SuccessResponse(200, "The document.", schema={"type": "object"}, headers=("ETag",)),
                SuccessResponse(304, "The document has not changed.", headers=("ETag",)),
            ),
            headers=("If-None-Match",),
        )
    )


_describe()
router: Final = APIRouter()
router.mount(PREFIX, Dispatch(OPERATIONS))
