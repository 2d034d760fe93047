"""Runs the CRM's API and pages in this process without authentication, and records every SQL statement that they send.

    async with world(database) as crm:
        with recorded() as sent:
            answer = await crm.ask("GET", "/records/contacts")
        sent[0].text, sent[0].params

Requests run in the same transactions and with the same Idempotency-Key as in production. The statements of the
authentication are missing.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID

import psycopg
from fastapi import APIRouter, FastAPI
from starlette.types import Message, Receive, Scope, Send

from tests.support.crm.services import NO_EDGE, services
from threefold.kernel.clock import SystemClock
from threefold_crm import api, pages
from threefold_crm.crm_services import provide
from threefold_crm.datalog.change_hub import ChangeHub
from threefold_crm.edge import idempotency
from threefold_crm.edge.audit import AuditBuffer
from threefold_crm.edge.authentication import UserSession
from threefold_crm.edge.deferred_requests import DeferredRequests
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_context import ConnectionLimit, EdgeRequestContext, RequestInfo
from threefold_crm.edge.request_body import RequestBody
from threefold_crm.model.permissions import Actor
from threefold_crm.sql.crm_database import Database


@dataclass(frozen=True, slots=True)
class Sent:
    """An SQL statement. ``plain``: it was sent without a prepared statement, so it is planned each time."""

    text: str
    params: Any
    binary: bool
    plain: bool


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: Mapping[str, str]
    body: bytes


@contextmanager
def recorded() -> Iterator[list[Sent]]:
    """Records what all connections of this process execute within the context, except COPY."""
    sent: list[Sent] = []
    execute = psycopg.AsyncCursor.execute

    async def watched(
        cursor: Any, query: Any, params: Any = None, *, prepare: bool | None = None, binary: bool | None = None
    ) -> Any:
        text = (
            query.decode() if isinstance(query, bytes) else query if isinstance(query, str) else query.as_string(None)
        )
        sent.append(Sent(text, params, bool(binary), prepare is False))
        return await execute(cursor, query, params, prepare=prepare, binary=binary)

    with patch.object(psycopg.AsyncCursor, "execute", watched):
        yield sent


@cache
def _router() -> APIRouter:
    """Including the routes takes a second, so all worlds share them."""
    app = FastAPI()
    app.include_router(api.router)
    app.include_router(pages.router)
    return app.router


class World:
    def __init__(self, database: Database, actor: Actor, live: ChangeHub, erasures: Path) -> None:
        clock = SystemClock()
        self.database = database
        self.actor = actor
        self._audit = AuditBuffer(database, clock)
        self._app = FastAPI()
        provide(self._app, services(database, live, erasures), NO_EDGE)
        self._app.router = _router()

    async def ask(
        self, method: str, target: str, body: Any = None, *, key: str = "", headers: Mapping[str, str] | None = None
    ) -> Answer:
        """Sends a request and raises its errors. ``body``: JSON, or bytes that are sent unchanged."""
        content = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        path, _, query = target.partition("?")
        given = {"host": "localhost", "accept": "text/html", **(headers or {})}
        if content:
            given = {"content-type": "application/json", **given, "content-length": str(len(content))}
        sent: list[Message] = []

        async def receive() -> Message:
            return {"type": "http.request", "body": content, "more_body": False}

        async def send(message: Message) -> None:
            sent.append(message)

        took = RequestBody(receive, 2**26, "")
        scope: Scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},  # a streamed response then does not poll `receive`
            "http_version": "1.1",
            "scheme": "http",
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in given.items()],
            "client": ("127.0.0.1", 1),
            "server": ("localhost", 80),
            "state": {"ctx": self._context(method, target, key, took)},
        }
        await _call(self._app, scope, took.receive, send)
        start = next(each for each in sent if each["type"] == "http.response.start")
        said = {name.decode().lower(): value.decode() for name, value in start["headers"]}
        content = b"".join(each.get("body", b"") for each in sent if each["type"] == "http.response.body")
        return Answer(start["status"], said, content)

    def _context(self, method: str, target: str, key: str, body: RequestBody) -> EdgeRequestContext:
        session = UserSession(
            UUID(int=1), self.actor, "e@example.com", "a laptop", True, datetime(2100, 1, 1, tzinfo=UTC)
        )
        proof = Proof("", {}, UUID(int=2), session.expires_at)
        request = RequestInfo(method, target, "127.0.0.1", idempotency.valid_key(key) if key else "", body, proof)
        deferral = DeferredRequests(self.database, SystemClock(), None)
        return EdgeRequestContext(self.database, self._audit, ConnectionLimit(), deferral, session, request)


async def _call(app: Any, scope: Scope, receive: Receive, send: Send) -> None:
    await app(scope, receive, send)


@asynccontextmanager
async def world(database: Database, actor: Actor, erasures: Path = Path("/nowhere")) -> AsyncIterator[World]:
    """Requires an open ``database`` that contains ``actor``."""
    live = ChangeHub(database, SystemClock())
    await live.open()
    try:
        yield World(database, actor, live, erasures)
    finally:
        await live.close()
