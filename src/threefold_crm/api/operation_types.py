"""Declares API operations: the decorator `operation`, and the types of its arguments.

The router (dispatch.py) and the OpenAPI document (openapi.py) are both generated from these declarations, so they
always agree. Before a handler runs, the router has checked the permission, parsed the query, and read and validated the
JSON body.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final
from uuid import UUID

from fastapi import Request, Response
from pydantic import BaseModel, TypeAdapter

from threefold_crm.model import permissions
from threefold_crm.request_context import RequestContext

MEBIBYTE: Final = 2**20
Pairs = Sequence[tuple[str, str]]


@dataclass(frozen=True)
class Param:
    """One query parameter. ``type``: a pydantic type, which validates the parameter and generates its schema."""

    name: str
    about: str
    type: Any
    default: Any = None
    required: bool = False
    exploded: bool = False  # an object whose properties are parameters
    listed: bool = False  # several values separated by commas

    @cached_property
    def adapter(self) -> TypeAdapter[Any]:
        return TypeAdapter(self.type)


@dataclass(frozen=True, slots=True)
class Body:
    """A JSON body. ``customer_model``: for customers, if they can set fewer fields."""

    model: type[BaseModel]
    customer_model: type[BaseModel] | None = None
    max_bytes: int = MEBIBYTE
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Raw:
    """A body that the handler reads itself. ``media``: the accepted media types with their schemas."""

    media: Mapping[str, Mapping[str, Any]]
    about: str


@dataclass(frozen=True, slots=True)
class SuccessResponse:
    """A successful response of an operation."""

    status: int
    about: str
    model: type[BaseModel] | None = None
    media: str = "application/json"
    schema: Mapping[str, Any] | None = None
    headers: tuple[str, ...] = ()
    links: tuple[str, ...] = ()  # names of operations that accept the id of this response


@dataclass(slots=True)
class Call:
    """One request with its parsed parts: path ids, query parameters (with their defaults) and body."""

    request: Request
    ctx: RequestContext
    ids: tuple[UUID, ...]
    query: dict[str, Any]
    pairs: Pairs
    body: Any = None

    @property
    def id(self) -> UUID:
        return self.ids[0]


Handler = Callable[[Call], Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class Operation:
    """A handler together with its declaration. The decorator `operation` creates it, and explains the fields."""

    method: str
    path: str
    name: str
    summary: str
    about: str
    tag: str
    needs: permissions.Permission | None
    kind: str
    params: tuple[Param, ...]
    own_query: bool
    headers: tuple[str, ...]
    request_body: Body | Raw | None
    responses: tuple[SuccessResponse, ...]
    error_statuses: tuple[int, ...]
    writes: bool
    handler: Handler


def operation(  # noqa: PLR0913 - one argument for each field of an Operation
    method: str,
    path: str,
    *,
    name: str,
    summary: str,
    about: str = "",
    tag: str,
    needs: permissions.Permission | None,
    kind: str = "",
    params: tuple[Param, ...] = (),
    own_query: bool = False,
    headers: tuple[str, ...] = (),
    request_body: Body | Raw | None = None,
    responses: tuple[SuccessResponse, ...],
    error_statuses: tuple[int, ...] = (),
    writes: bool = False,
) -> Callable[[Handler], Operation]:
    """Declare the API operation that the decorated handler answers.

    The decorated name becomes an `Operation`, which is served once its module lists it in ``OPERATIONS``.

    - ``path`` is below /api/v1. A segment in braces, such as {id}, is a record's id, and arrives in `Call.ids`.
    - ``name``, ``summary``, ``about`` and ``tag`` are OpenAPI's operationId, summary, description and tag.
    - ``needs`` is the permission that the router checks, for the record type ``kind`` if that is given.
      model/permissions.py says which roles have it. With None, the operation needs no authentication.
    - ``params`` are parsed into `Call.query`. With ``own_query`` they are only documented, and the handler parses
      `Call.pairs` itself.
    - ``headers`` names the request headers that the handler reads, such as If-Match.
    - ``request_body`` is validated into `Call.body` if it is a `Body`. The handler reads a `Raw` body itself.
    - ``responses`` are the successful responses. ``error_statuses`` adds errors to those that openapi.py derives
      from the other arguments.
    - ``writes`` documents the Idempotency-Key header and the status 409.
    """

    def declare(handler: Handler) -> Operation:
        return Operation(
            method=method,
            path=path,
            name=name,
            summary=summary,
            about=about,
            tag=tag,
            needs=needs,
            kind=kind,
            params=params,
            own_query=own_query,
            headers=headers,
            request_body=request_body,
            responses=responses,
            error_statuses=error_statuses,
            writes=writes,
            handler=handler,
        )

    return declare
