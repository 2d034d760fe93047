"""The request context of the CRM's routes: reads, and idempotent writes that are durable when answered.

`ConnectionLimit` limits how many database connections one customer uses at the same time. A customer can send many slow
queries, such as a text search over all products. More than a few at the same time have to wait, so that connections
remain for other users. Employees are not limited. Reads and writes have separate pools and separate limits, so that a
customer can read while commits wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID
from weakref import WeakValueDictionary

from threefold.kernel.errors import Unavailable
from threefold_crm.edge import idempotency
from threefold_crm.edge.audit import AuditBuffer, AuditEvent
from threefold_crm.edge.authentication import UserSession
from threefold_crm.edge.deferred_requests import DeferrableRequest, Deferred, DeferredRequests
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_errors import TooMany
from threefold_crm.edge.request_body import RequestBody
from threefold_crm.model.crm_errors import NotSaved
from threefold_crm.model.permissions import Actor
from threefold_crm.request_context import Connection, Reply, Work
from threefold_crm.sql.crm_database import Database

MAX_CONNECTIONS: Final = 3  # of ten connections
_TIMEOUT_SECONDS: Final = 5.0

_EARLIER_REQUESTS_TIMEOUT_S = 5.0  # how long a write waits for earlier, deferred requests of the same author


class ConnectionLimit:
    def __init__(self) -> None:
        self._slots: WeakValueDictionary[tuple[UUID, bool], asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def slot(self, actor: Actor, *, writes: bool = False) -> AsyncIterator[None]:
        """Hold one of the customer's connection slots. Raises TooMany. Nested calls could deadlock."""
        if not actor.is_customer or actor.user is None:
            yield
            return
        slots = self._slots.setdefault((actor.user, writes), asyncio.Semaphore(MAX_CONNECTIONS))
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                await slots.acquire()
        except TimeoutError:
            raise TooMany("too many concurrent requests", 1, hint="wait for the responses to earlier ones") from None
        try:
            yield
        finally:
            slots.release()


@dataclass(frozen=True, slots=True)
class RequestInfo:
    """The parts of a request that are used here.

    ``key``: the validated Idempotency-Key; "" if there is none. ``deferrable``: the request may be stored and processed
    later if the database takes no writes.
    """

    method: str
    target: str  # path and query
    address: str  # of the client
    key: str
    body: RequestBody
    proof: Proof
    media_type: str = ""
    deferrable: bool = False


class _Refused(Exception):  # used only in this module
    """The work returned an error status instead of raising an exception: its transaction is rolled back."""

    def __init__(self, reply: Reply) -> None:
        super().__init__()
        self.reply = reply


class EdgeRequestContext:
    """The context of one request. Implements crm.request_context.RequestContext."""

    def __init__(
        self,
        database: Database,
        audit: AuditBuffer,
        turns: ConnectionLimit,
        deferral: DeferredRequests,
        session: UserSession,
        request: RequestInfo,
    ) -> None:
        self._database = database
        self._deferral = deferral
        self._audit = audit
        self._connection_limit = turns
        self._request = request
        self.session = session

    @property
    def actor(self) -> Actor:
        return self.session.actor

    @asynccontextmanager
    async def read(self) -> AsyncIterator[Connection]:
        async with self._connection_limit.slot(self.actor), self._database.read() as connection:
            yield connection

    async def write(self, work: Work) -> Reply:
        """Do the work and keep its answer under the Idempotency-Key, in one transaction. Returns after the commit.

        Raises Deferred if the request was stored instead, because the database takes no writes.
        """
        if not self._request.deferrable or self._deferral.stores is None:
            return await self._write(work)
        watch = self._database.watch
        if watch.writable and await self._deferral.settled(self.actor, _EARLIER_REQUESTS_TIMEOUT_S):
            try:
                return await self._write(work)
            except Unavailable as error:
                # The outcome of the commit is unknown. With an Idempotency-Key the deferred request finds the change
                # if it exists; without one it could create a duplicate.
                if isinstance(error, NotSaved) and not self._request.key:
                    raise
                if (await watch.check()).writer is not None:
                    raise
        raise Deferred(await self._deferral.take(await self._deferrable_request(), work))

    async def _deferrable_request(self) -> DeferrableRequest:
        request = self._request
        body = await request.body.held()
        if body is None:
            raise Unavailable("the request is too large to be deferred until the database is back", hint="try later")
        return DeferrableRequest(
            self.actor,
            request.method,
            request.target,
            request.media_type,
            body,
            request.key,
            request.proof.spent_id,
            request.proof.forget_at,
        )

    async def _write(self, work: Work) -> Reply:
        user, key = self.actor.user, self._request.key
        if user is None or not key:
            return await self._once(work, None)
        request_digest = idempotency.fingerprint(
            self._request.method, self._request.target, await self._request.body.digest()
        )
        return await self._once(work, (user, key, request_digest))

    async def _once(self, work: Work, keyed: tuple[UUID, str, bytes] | None) -> Reply:
        try:
            async with self._connection_limit.slot(self.actor, writes=True), self._database.write(self.actor) as tx:
                if keyed is not None:
                    kept = await idempotency.replayed(tx, *keyed)
                    if kept is not None:
                        return kept
                reply = await work(tx)
                if reply.status >= 400:
                    raise _Refused(reply)
                if keyed is not None:
                    await idempotency.keep(tx, *keyed, reply)
        except _Refused as refused:
            return refused.reply
        return reply

    def audit_view(self, kind: str, record: UUID) -> None:
        self._audit.note(AuditEvent("saw", self.actor, kind, record))

    def audit_action(self, what: str, kind: str = "", record: UUID | None = None, **detail: str) -> None:
        self._audit.note(AuditEvent(what, self.actor, kind, record, self._request.address, detail))
