"""`threefold plan serve` beside a CRM's database and three storage servers. Each part is a process."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from email.message import Message
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode, urlsplit
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener
from uuid import uuid4

import psycopg

from tests.support.crm.plan_world import words
from tests.support.ports import free_port
from tests.support.postgres.cluster import SUPERUSER, Cluster
from tests.support.sites.protect_process import Process, Site, site, until
from threefold.features.plan.plan_wiring import link_of
from threefold.kernel.clock import SystemClock
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.plan import plan_entries, plan_versions
from threefold_crm.readiness.plan.part_types import BOARD
from threefold_crm.request_context import Tx
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

MEMBER = {"name": "Zoë <b>Quintero</b>", "role": "Incident lead", "phone": "+49 (0)30 2312-5101"}


def crm_section(*ports: int) -> str:
    hosts = f"host={','.join('127.0.0.1' for _ in ports)} port={','.join(map(str, ports))}"
    return f'[crm]\ndsn = "{hosts} user={SUPERUSER} dbname=postgres"\npassword = "env:PRIMARY_PASSWORD"\n'


def calls_section(url: str, *, automatic: bool = False) -> str:
    return f'[calls]\nwebhook = "{url}"\nsecret = "env:S1_SECRET"\nautomatic = {str(automatic).lower()}\n'


@asynccontextmanager
async def writing(cluster: Cluster) -> AsyncIterator[Tx]:
    async with Database(cluster.dsn(), SystemClock(), size=2) as database, database.write(SYSTEM) as tx:
        yield tx


async def write_plan(cluster: Cluster) -> None:
    """Create the CRM's tables, and approve a plan with one member and the proposed steps and scripts."""

    def create_tables() -> None:
        with psycopg.connect(cluster.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())

    await asyncio.to_thread(create_tables)
    async with writing(cluster) as tx:
        await plan_entries.add(tx, BOARD, {field.name: "" for field in BOARD.fields} | MEMBER)
        await plan_entries.add_starter(tx)
        await plan_versions.approve_drafts(tx, plan_versions.drafts_token(await plan_versions.read_plan(tx.connection)))
        await plan_versions.approve(tx)


@dataclass
class Answer:
    status: int
    url: str
    headers: Message
    body: bytes

    @property
    def words(self) -> str:
        return words(self.body)


@dataclass
class Pages:
    """One process of `threefold plan serve`, and a client with its link."""

    process: Process
    link: str
    tls: ssl.SSLContext | None = None

    async def get(self, path: str = "", **headers: str) -> Answer:
        return await self.request(Request(self.link + path, headers=headers))

    async def post(self, path: str, /, **fields: str) -> Answer:
        body = urlencode({"author": "Ada", "form": uuid4().hex, **fields}).encode()
        return await self.request(Request(self.link + path, body))

    async def request(self, request: Request) -> Answer:
        def send() -> Answer:
            try:
                response = build_opener(ProxyHandler({}), HTTPSHandler(context=self.tls)).open(request, timeout=60)
            except HTTPError as error:
                response = error
            with response:
                return Answer(response.status, response.url, response.headers, response.read())

        return await asyncio.to_thread(send)

    async def open_incident(self, title: str = "Fire in the server room") -> str:
        answer = await self.post("/incidents", title=title, scenario="site-lost", text="Smoke on the second floor.")
        assert "Saved on two stores" in answer.words, answer.words
        return urlsplit(answer.url).path.rpartition("/")[2]

    async def status(self, wanted: Callable[[Any], object] = lambda _: True) -> Any:
        """Waits until the status is as wanted."""
        seen: list[Any] = [None]

        async def is_wanted() -> bool:
            seen[0] = json.loads((await self.get("/status.json")).body)
            return bool(wanted(seen[0]))

        await until(is_wanted, "such status", output=lambda: f"{self.process.output}\n{_short(seen[0])}", every=0.2)
        return seen[0]


def _short(status: Any) -> str:
    incidents = [(each["state"], [entry["text"][:50] for entry in each["entries"]]) for each in status["incidents"]]
    return f"{datetime.now(UTC)} {status['notices']} {incidents}"


async def serve(here: Site, *options: str, link: str = "", **more: Any) -> Pages:
    """``link``: one that was written down before. ``more``: for `Site.run`."""
    address = f"127.0.0.1:{free_port()}"
    process = here.run("plan", "serve", "--listen", address, "--metrics-listen", "off", *options, log="plan", **more)
    await process.wait_for_output("the plan is served")
    if not link:
        async with here.parts() as parts:
            link = await link_of(parts)
    return Pages(process, f"http://{address}{urlsplit(link).path}")


@asynccontextmanager
async def plan_site(more: str = "") -> AsyncIterator[Site]:
    """Three stores and a CRM's database with an approved plan. Its commits wait for no DRaaS server."""
    async with site(settings={"synchronous_standby_names": ""}) as here:
        here.configure(more=crm_section(here.primary.server.port) + more)
        await write_plan(here.primary)
        yield here
