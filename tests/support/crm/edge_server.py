"""A server with the CRM's authentication and a few simple routes, in a process of its own.

    async with edge_crm() as crm:            # a cluster, its schema, a running server
        admin = await crm.administrator()    # an enrolled Client
        crm.server.kill(); await crm.start()

Also the program of the server: ``python -m tests.support.crm.edge_server DSN PORT``.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import psycopg
import uvicorn
from fastapi import APIRouter, Request
from fastapi.responses import StreamingResponse
from starlette.responses import Response

from tests.support.crm.edge_client import Client
from tests.support.forked import Forked
from tests.support.key_derivation import REAL_PASSWORD_HASHER
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, cluster
from tests.support.waiting import Polls, TimedOut, forever
from threefold.kernel.clock import SystemClock
from threefold.kernel.process import log_format
from threefold_crm.edge import gate, invitations, passwords
from threefold_crm.edge.crm_app import AppDeps, Pages, create_app, edge_migrations
from threefold_crm.edge.edge_components import EdgeRateLimits
from threefold_crm.edge.rate_limits import BucketRate
from threefold_crm.model.crm_errors import Forbidden
from threefold_crm.request_context import CurrentContext, RecordChange, Reply, Tx
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

PASSWORD = "correct horse battery"
router = APIRouter()


@router.get("/t/me")
async def me(ctx: CurrentContext) -> Response:
    async with ctx.read() as connection:
        row = await (await connection.execute("SELECT count(*) AS n FROM public.done")).fetchone()
    ctx.audit_view("contacts", ctx.actor.user or UUID(int=0))
    return Response(json.dumps({"n": row and row["n"], "role": ctx.actor.role}).encode())


@router.post("/t/do")
async def do(request: Request, ctx: CurrentContext) -> Response:
    """Inserts a row. ``fail``: the error that is raised or returned after the row was written."""
    sent = json.loads(await request.body() or b"{}")

    async def work(tx: Tx) -> Reply:
        await tx.connection.execute("INSERT INTO public.done (id, what) VALUES (%s, %s)", (tx.new_id(), sent["what"]))
        await tx.connection.execute("SELECT pg_sleep(%s)", (sent.get("slow", 0),))
        if "about" in sent:
            tx.changed.add(RecordChange("contacts", UUID(sent["about"])))
        if sent.get("fail") == "raise":
            raise Forbidden("not this")
        if sent.get("fail") == "crash":
            raise RuntimeError("an internal error")
        if sent.get("fail") == "answer":
            return Reply(422, b"{}")
        n = await (await tx.connection.execute("SELECT count(*) AS n FROM public.done")).fetchone()
        said = {"n": n and n["n"], "echo": sent.get("echo", "")}
        return Reply(201, json.dumps(said).encode(), headers={"ETag": '"1"'})

    reply = await ctx.write(work)
    return Response(reply.body, reply.status, dict(reply.headers), reply.media_type)


@router.get("/t/wait")
async def wait(ctx: CurrentContext) -> Response:
    await forever()
    raise AssertionError


@router.get("/t/slow")
async def slow(ctx: CurrentContext) -> Response:
    """Answers when no other session holds the advisory lock 1."""
    async with ctx.read() as connection:
        await connection.execute("SELECT pg_advisory_xact_lock_shared(1)")
    return Response(b"{}")


@router.get("/t/stream")
async def stream(ctx: CurrentContext, kind: str = "text/event-stream") -> Response:
    async def lines() -> AsyncIterator[bytes]:
        yield b"data: first\n\n"
        await forever()

    return StreamingResponse(lines(), media_type=kind)


@router.get("/join")
async def join() -> Response:
    return Response(b"join", media_type="text/html")


async def recorded_proofs(database: Cluster) -> set[tuple[UUID]]:
    return set(await database.sql("SELECT id FROM edge.proofs"))


async def until_admitted(database: Cluster, before: set[tuple[UUID]], count: int = 1) -> None:
    """Waits until the server has authenticated that many requests since `recorded_proofs` returned ``before``."""
    async for _ in Polls("authenticated request"):
        if len(await recorded_proofs(database) - before) >= count:
            return


@dataclass
class Crm:
    cluster: Cluster
    port: int
    process: Forked | None = None
    clients: list[Client] = field(default_factory=list)
    settings: str = "{}"

    @property
    def origin(self) -> str:
        return f"http://localhost:{self.port}"

    def client(self) -> Client:
        return Client(self.origin)

    async def start(self, port: int | None = None) -> None:
        """Starts the server and waits until it responds."""
        dsn, listen = self.cluster.dsn(), port or self.port
        self.process = Forked(["-m", "tests.support.crm.edge_server", dsn, str(listen), self.origin, self.settings])
        probe = Client(self.origin, ("127.0.0.1", listen))
        async for _ in Polls("start of the server", raises=TimedOut):
            with suppress(OSError):
                if probe.send("GET", "/readyz", None, {}).status == 200:
                    probe.close()
                    return

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    async def administrator(self) -> Client:
        async with Database(self.cluster.dsn(), SystemClock()) as database:
            token = await invitations.first_administrator(database, name="Ada", email="ada@example.com", again=True)
        client = self.client()
        answer = await asyncio.to_thread(client.enrol, token, "Ada's laptop", password=PASSWORD)
        assert answer.status == 201, answer.body
        return client

    def invite(self, by: Client, **whom: Any) -> str:
        """Returns the token of an invitation."""
        answer = by.post("/connect/invitations", whom)
        assert answer.status == 201, answer.body
        return str(answer.json()["url"]).partition("#")[2]

    def employee(self, by: Client, name: str = "Emil", role: str = "employee") -> Client:
        token = self.invite(by, full_name=name, email=f"{name.lower()}@example.com", role=role)
        client = self.client()
        answer = client.enrol(token, f"{name}'s laptop", password=PASSWORD)
        assert answer.status == 201, answer.body
        return client


@asynccontextmanager
async def edge_crm(**settings: Any) -> AsyncIterator[Crm]:
    async with cluster(18) as primary:
        with psycopg.connect(primary.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
            connection.execute("CREATE TABLE public.done (id uuid PRIMARY KEY, what text NOT NULL)")
        crm = Crm(primary, free_port(), settings=json.dumps(settings))
        try:
            await crm.start()
            yield crm
        finally:
            crm.stop()


def serve(dsn: str, port: int, origin: str, settings: dict[str, Any]) -> None:
    log_format.configure(quiet=True)
    if settings.get("real_password_hash"):
        passwords._HASHER = REAL_PASSWORD_HASHER
    gate.LINGER_SECONDS = settings.get("linger", gate.LINGER_SECONDS)
    clock = SystemClock()
    rates = EdgeRateLimits(
        begin=BucketRate(settings.get("begin", 1e6), 0.001),
        failures=BucketRate(settings.get("failures", 1e6), 0.001),
        session=BucketRate(settings.get("session", 1e6), 0.001),
    )
    services = SimpleNamespace(desk=settings.get("desk"))  # the edge only asks whether it is a desk
    pages = Pages(router, lambda: b"<p>shell", ".")
    parts = AppDeps(Database(dsn, clock), clock, origin, rates=rates, title="Test", pages=pages, services=services)
    uvicorn.run(create_app(parts), host="127.0.0.1", port=port, log_level="warning")


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]), sys.argv[3], json.loads(sys.argv[4]))
