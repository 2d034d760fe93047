"""The context of one request: the actor, a read-only connection, and a single way to write.

The CRM's routes do not handle sessions, devices, proofs or idempotency keys. The edge (edge/) checks those and
then sets a `RequestContext` on the request. A route passes each change to `RequestContext.write` as a function. The
edge runs it in one transaction with its own records (the idempotency key and the stored reply), so that a repeated
request finds either all of them or none.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Any, Protocol
from uuid import UUID

import psycopg
from fastapi import Depends, Request

from threefold_crm.model.permissions import Actor

Row = dict[str, Any]
Connection = psycopg.AsyncConnection[Row]


@dataclass(frozen=True, slots=True)
class RecordChange:
    """A record that a transaction changed.

    ``contact``: the customer that the record belongs to. The live stream sends the change to that customer's pages.
    """

    kind: str
    id: UUID
    contact: UUID | None = None


@dataclass(slots=True)
class Tx:
    """A read-write transaction. ``now`` is the database's transaction time, the same in every row that it writes.

    ``bulky``: the transaction sent or received a large file. libpq keeps the buffers for it until the connection is
    closed, so the pool closes the connection afterwards.
    """

    connection: Connection
    actor: Actor
    now: datetime
    new_id: Callable[[], UUID]
    changed: set[RecordChange] = field(default_factory=set)
    bulky: bool = False


@dataclass(frozen=True, slots=True)
class Reply:
    """The HTTP response to a change. It is stored with its Idempotency-Key, so it holds plain bytes."""

    status: int = 200
    body: bytes = b""
    media_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict)


Work = Callable[[Tx], Awaitable[Reply]]


def no_content(action: Callable[[Tx], Awaitable[object]]) -> Work:
    """The work of a change that has no reply of its own."""

    async def work(tx: Tx) -> Reply:
        await action(tx)
        return Reply(204)

    return work


class RequestContext(Protocol):
    """What a route may use: the actor, reads, writes and the audit log."""

    @property
    def actor(self) -> Actor: ...

    def read(self) -> AbstractAsyncContextManager[Connection]:
        """A read-only transaction with a time limit."""
        ...

    async def write(self, work: Work) -> Reply:
        """Run ``work`` once, in one transaction, and return its reply after the commit.

        Raises what ``work`` raises, NotSaved and Unavailable. Raises Conflict if the Idempotency-Key is in use, and
        Invalid if it was used for another request.
        """
        ...

    def audit_view(self, kind: str, record: UUID) -> None:
        """Record in the audit log that the actor saw this record. Returns immediately and raises no errors."""
        ...

    def audit_action(self, what: str, kind: str = "", record: UUID | None = None, **detail: str) -> None:
        """Record any other action in the audit log, such as ``exported`` or ``erased``.

        Changes are in the data log, and `audit_view` records views.
        """
        ...


async def request_context(request: Request) -> RequestContext:
    """A dependency for ``Depends``. It is async because FastAPI runs a plain function in a thread."""
    ctx: RequestContext = request.state.ctx
    return ctx


CurrentContext = Annotated[RequestContext, Depends(request_context)]
