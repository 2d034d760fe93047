"""The table of all API operations: path, permission, parameters, body, responses and handler of each.

The router (dispatch.py) and the OpenAPI document (document.py) are both generated from this table, so they always
agree. Before a handler runs, the router has checked the permission, parsed the query, and read and validated the JSON
body.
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
    """One API operation.

    ``path``: below /api/v1, with {id} for record ids. ``needs``: the required permission; None: no authentication.
    ``error_statuses``: error statuses in addition to those that every operation has.
    """

    method: str
    path: str
    name: str
    summary: str
    tag: str
    handler: Handler
    needs: permissions.Permission | None
    responses: tuple[SuccessResponse, ...]
    kind: str = ""
    about: str = ""
    request_body: Body | Raw | None = None
    params: tuple[Param, ...] = ()
    own_query: bool = False  # the handler parses the query itself (Call.pairs)
    headers: tuple[str, ...] = ()
    error_statuses: tuple[int, ...] = ()
    writes: bool = False


OPERATIONS: Final[list[Operation]] = []


def add(operation: Operation) -> None:
    OPERATIONS.append(operation)
