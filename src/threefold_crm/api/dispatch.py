"""Routes API requests to their operations, and does what all operations have in common.

It replaces FastAPI's routing, which tries one route after another. With the 200 routes of 16 record types, that takes
longer than the database query. This router looks a path up segment by segment, in a few microseconds. For the same
reason it uses neither dependencies nor response models of FastAPI: pydantic validates the parameters and bodies
directly, and the responses are bytes.

The order of the checks: path and method (404, 405), permission (404, 403), query and body (413, 415, 400, 422).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

from fastapi import Request
from starlette.exceptions import HTTPException
from starlette.types import Receive, Scope, Send

from threefold.kernel.errors import NotFound
from threefold_crm.api import request_parsing
from threefold_crm.api.operation_types import Body, Call, Operation
from threefold_crm.api.replies import PREFIX
from threefold_crm.model import permissions
from threefold_crm.request_context import RequestContext

_PATH_NOT_FOUND: Final = "there is no such path in the API"
_HINT: Final = f"see {PREFIX}/openapi.json"


@dataclass(slots=True)
class PathNode:
    """A node of the path tree. ``any``: the child for a path parameter."""

    literal: dict[str, PathNode] = field(default_factory=dict)
    any: PathNode | None = None
    methods: dict[str, Operation] = field(default_factory=dict)


class Dispatch:
    """The ASGI application for /api/v1. It raises errors; the outer application converts them to problem documents."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._root: Final = PathNode()
        for operation in operations:
            self._add(operation)

    def _add(self, operation: Operation) -> None:
        """Insert an operation into the path tree. Raises ValueError if its method and path are taken."""
        node = self._root
        for segment in operation.path.strip("/").split("/"):
            if segment.startswith("{"):
                node.any = node.any or PathNode()
                node = node.any
            else:
                node = node.literal.setdefault(segment, PathNode())
        if operation.method in node.methods:
            raise ValueError(f"duplicate operation: {operation.method} {operation.path}")
        node.methods[operation.method] = operation

    def find(self, method: str, path: str) -> tuple[Operation, list[str]]:
        """Return the operation for a path below the prefix, and the values of its path parameters.

        Raises NotFound (404), or 405 with the allowed methods.
        """
        node = self._root
        parameters: list[str] = []
        for segment in path.strip("/").split("/"):
            following = node.literal.get(segment)
            if following is None:
                following = node.any
                parameters.append(segment)
            if following is None:
                raise NotFound(_PATH_NOT_FOUND, hint=_HINT)
            node = following
        methods = node.methods
        if not methods:
            raise NotFound(_PATH_NOT_FOUND, hint=_HINT)
        operation = methods.get("GET" if method == "HEAD" else method)
        if operation is None:
            allowed = ", ".join(sorted({*methods, *(("HEAD",) if "GET" in methods else ())}))
            raise HTTPException(405, f"this path does not support {method}", headers={"Allow": allowed})
        return operation, parameters

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            raise NotFound(_PATH_NOT_FOUND, hint=_HINT)
        operation, parameters = self.find(scope["method"], scope["path"].removeprefix(PREFIX))
        request = Request(scope, receive)
        ctx: RequestContext | None = None
        if operation.needs is not None:
            ctx = request.state.ctx
            permissions.check(ctx.actor, operation.needs, operation.kind)
        call = await _parse_call(operation, request, ctx, parameters)
        response = await operation.handler(call)
        await response(scope, receive, send)


async def _parse_call(operation: Operation, request: Request, ctx: Any, parameters: list[str]) -> Call:
    """Validate the ids, the query and the JSON body of a request, as its operation declares them."""
    ids: tuple[UUID, ...] = tuple(request_parsing.record_id(text) for text in parameters)
    pairs = request_parsing.pairs(request.scope["query_string"])
    query = {} if operation.own_query else request_parsing.query(pairs, operation.params)
    call = Call(request, ctx, ids, query, pairs)
    if isinstance(operation.request_body, Body):
        call.body = await request_parsing.json_body(request, operation.request_body, ctx.actor)
    return call
