"""A CRM server with its API in a process of its own, and enrolled clients.

    async with api() as world:
        made = await world.ask("POST", "/accounts", {"name": "Acme"}, by="employee")

Also the program of the server: ``python -m tests.support.crm.api_world DSN PORT ORIGIN LEDGER``.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import psycopg
import uvicorn

from tests.support.crm.edge_client import Answer, Client
from tests.support.crm.services import services
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, cluster
from tests.support.waiting import Polls, TimedOut
from threefold.kernel.clock import SystemClock
from threefold_crm.api import router
from threefold_crm.datalog.change_hub import ChangeHub
from threefold_crm.edge import edge_erasure, invitations
from threefold_crm.edge.crm_app import AppDeps, create_app, edge_migrations
from threefold_crm.edge.edge_components import EdgeRateLimits
from threefold_crm.edge.rate_limits import BucketRate
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

PASSWORD = "correct horse battery"
PEOPLE = ("administrator", "employee", "customer", "other")  # other: another customer


@dataclass
class Api:
    pg: Cluster
    port: int
    process: Forked | None = None
    people: dict[str, Client] = field(default_factory=dict)

    @property
    def ledger(self) -> Path:
        """Of erasures."""
        return self.pg.folder / "erased.jsonl"

    @property
    def origin(self) -> str:
        return f"http://localhost:{self.port}"

    def who(self, person: str) -> dict[str, Any]:
        found: dict[str, Any] = self.people[person].who["user"]
        return found

    async def ask(
        self,
        method: str,
        path: str,
        content: Any = None,
        *,
        by: str = "employee",
        match: str | None = None,
        key: str = "",
        raw: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        **query: Any,
    ) -> Answer:
        """Sends a request. ``content`` is sent as JSON, ``raw`` unchanged."""
        target = f"/api/v1{path}" + (f"?{urlencode(query, doseq=True)}" if query else "")
        more: dict[str, str | None] = {**({"If-Match": match} if match is not None else {}), **(headers or {})}
        client = self.people[by].twin()
        try:
            sent = raw if raw is not None else content
            return await asyncio.to_thread(client.request, method, target, sent, key=key, headers=more)
        finally:
            client.close()

    async def make(self, kind: str, content: Any, *, by: str = "employee") -> dict[str, Any]:
        answer = await self.ask("POST", f"/{kind}", content, by=by)
        assert answer.status == 201, answer.body
        found: dict[str, Any] = answer.json()
        return found

    async def start(self) -> None:
        """Starts the server and waits until it responds."""
        self.process = Forked(
            ["-m", "tests.support.crm.api_world", self.pg.dsn(), str(self.port), self.origin, self.ledger]
        )
        async for _ in Polls("start of the server", raises=TimedOut):
            with suppress(OSError):
                if Client(self.origin).send("GET", "/readyz", None, {}).status == 200:
                    return

    async def enrol(self) -> None:
        """Enrols one client for each of `PEOPLE`."""
        async with Database(self.pg.dsn(), SystemClock()) as database:
            token = await invitations.first_administrator(database, name="Ada", email="ada@example.org", again=True)
        self._enrolled("administrator", token)
        self._enrolled("employee", self._invited(full_name="Bob", email="bob@example.org", role="employee"))
        for person, name in (("customer", "Cleo"), ("other", "Dan")):
            contact = await self.make("contacts", {"full_name": name, "email": f"{name.lower()}@example.com"})
            self._enrolled(person, self._invited(contact_id=contact["id"]))

    def _invited(self, **whom: Any) -> str:
        answer = self.people["administrator"].post("/connect/invitations", whom)
        assert answer.status == 201, answer.body
        return str(answer.json()["url"]).partition("#")[2]

    def _enrolled(self, person: str, token: str) -> None:
        client = Client(self.origin)
        answer = client.enrol(token, f"{person}'s laptop", password=PASSWORD)
        assert answer.status == 201, answer.body
        self.people[person] = client


@asynccontextmanager
async def api() -> AsyncIterator[Api]:
    async with cluster(18) as pg:
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        world = Api(pg, free_port())
        try:
            await world.start()
            await world.enrol()
            yield world
        finally:
            if world.process is not None:
                world.process.kill()
                world.process.wait()


def serve(dsn: str, port: int, origin: str, ledger: str) -> None:
    clock, plenty = SystemClock(), BucketRate(1e6, 1e6)
    rates = EdgeRateLimits(begin=plenty, failures=plenty, session=plenty)
    database = Database(dsn, clock)
    live = ChangeHub(database, clock)
    given = services(database, live, Path(ledger), (edge_erasure.erase_from_edge,))
    parts = AppDeps(database, clock, origin, rates=rates, title="Test", api=router, opens=(live,), services=given)
    uvicorn.run(create_app(parts), host="127.0.0.1", port=port, log_level="warning", access_log=False)


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]), *sys.argv[3:])
