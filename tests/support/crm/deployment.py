"""A CRM for tests of an unavailable database: primary, standby, three storage servers, and one or two CRM servers.

    async with riding() as crm:
        crm.two.primary.server.kill()
        answer = await crm.ask("customer", "POST", "/api/v1/queries", {...}, key="...")

Each part is a process of its own. Two `threefold crm serve` processes represent two hosts.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import subprocess
import sys
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg

from tests.support import forked
from tests.support.crm.edge_client import Answer, Client
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD as PG_PASSWORD
from tests.support.postgres.cluster import folder
from tests.support.postgres.pair import Pair, pair
from tests.support.sites.protect_process import Storage
from tests.support.waiting import Polls, TimedOut, next_poll
from threefold.kernel.clock import SystemClock
from threefold_crm.edge import invitations
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

PASSWORD = "correct horse battery"
NAMES = ("S1", "S2", "S3")


@dataclass
class Edge:
    port: int
    process: Forked | None = None

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


@dataclass
class CrmDeployment:
    home: Path
    two: Pair
    stores: dict[str, Storage]
    edges: list[Edge]
    people: dict[str, Client] = field(default_factory=dict)
    deferring: bool = True
    config: Path = Path()

    @property
    def origin(self) -> str:
        """The common public address of all CRM servers. A client is told which one to connect to."""
        return f"http://localhost:{self.edges[0].port}"

    def configure(self) -> None:
        self.config = self.home / "threefold.toml"
        primary, standby = self.two.primary.server.port, self.two.standby.server.port
        key = self.home / "master.key"
        if not key.exists():
            key.touch(mode=0o600)
            key.write_text(b64encode(secrets.token_bytes(32)).decode())
        text = (
            f'[crm]\nlisten = "127.0.0.1:{self.edges[0].port}"\npublic_url = "{self.origin}"\n'
            f'dsn = "{self.two.dsn(password=None)}"\npassword = "env:PG_PASSWORD"\nsite = "somewhere"\n'
        )
        if self.deferring:
            text += (
                f'[system]\nname = "crm"\nsite = "north"\ndsn = "host=127.0.0.1 port={primary} user=x"\n'
                f'[recovery]\nsite = "south"\nlisten = "127.0.0.1:{standby}"\n[keys]\nmaster = "file:master.key"\n'
            )
            for name, store in self.stores.items():
                text += (
                    f'[[store]]\nname = "{name}"\nurl = "s3://crm-dr/threefold"\n'
                    f'endpoint = "http://127.0.0.1:{store.port}"\naccess_key_id = "env:{name}_KEY"\n'
                    f'secret_access_key = "env:{name}_SECRET"\nprovider = "own-{name}"\n'
                )
        self.config.write_text(text)

    @property
    def environment(self) -> dict[str, str]:
        secret = {f"{name}_SECRET": f"the secret of {name}" for name in NAMES}
        return {**os.environ, "PG_PASSWORD": PG_PASSWORD, **{f"{name}_KEY": name for name in NAMES}, **secret}

    async def start(self, number: int = 0, *options: str) -> None:
        """Starts a CRM server and waits until it responds."""
        edge = self.edges[number]
        serve = ["serve", "--config", str(self.config), "--quiet", "--listen", f"127.0.0.1:{edge.port}", *options]
        edge.process = Forked(
            ["-m", "threefold", "crm", *serve], environment=self.environment, stderr=self.home / f"edge{number}.log"
        )
        probe = Client(self.origin, ("127.0.0.1", edge.port))
        async for _ in Polls("start of the server", output=lambda: self.output(number), raises=TimedOut):
            with suppress(OSError):
                if (await asyncio.to_thread(probe.send, "GET", "/readyz", None, {})).status == 200:
                    return
            assert edge.process.poll() is None, self.output(number)

    def output(self, number: int = 0) -> str:
        return (self.home / f"edge{number}.log").read_text()[-4000:]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """`threefold crm ...`"""
        command = [sys.executable, "-m", "threefold", "crm", *arguments, "--config", str(self.config), "--json"]
        return forked.run(command, env=self.environment, timeout=60)

    async def ask(
        self,
        person: str,
        method: str,
        target: str,
        content: Any = None,
        *,
        key: str = "",
        edge: int = 0,
        headers: Mapping[str, str | None] | None = None,
    ) -> Answer:
        client = self.people[person].twin()
        client.connect = ("127.0.0.1", self.edges[edge].port)
        try:
            return await asyncio.to_thread(client.request, method, target, content, key=key, headers=headers)
        finally:
            client.close()

    async def lose_primary(self) -> None:
        """Kills the primary and waits until all CRM servers have noticed."""
        await self.two.caught_up()
        self.two.primary.server.kill()
        for number, edge in enumerate(self.edges):
            while edge.process is not None:
                answer = await self.ask("employee", "GET", "/api/v1/me", edge=number)
                if answer.headers.get("threefold-writes") not in {"taken", None}:
                    break
                await next_poll(0.1)

    async def restore_writes(self, *, promote: bool = True) -> None:
        """Starts a server that accepts writes, and waits until all CRM servers have noticed."""
        if promote:
            await self.two.promote()
        elif not await self.two.alive():
            await self.two.primary.server.start()
        for number, edge in enumerate(self.edges):
            while edge.process is not None:
                if (await self.ask("employee", "GET", "/api/v1/me", edge=number)).headers[
                    "threefold-writes"
                ] == "taken":
                    break
                await next_poll(0.1)

    async def reset(self) -> None:
        """Restores the initial state with the old primary and all stores."""
        for store in self.stores.values():
            store.resume()
        await self.restore_writes(promote=False)
        await self.two.caught_up()

    async def until(self, id_: str, person: str = "customer", edge: int = 0) -> dict[str, Any]:
        """Returns an intake once it is filed or refused."""
        async for _ in Polls(f"filing of {id_}", output=lambda: self.output(edge)):
            answer = await self.ask(person, "GET", f"/api/v1/intake/{id_}", edge=edge)
            if answer.status == 200 and answer.json()["state"] != "waiting":
                break
        return answer.json()

    async def sql(self, query: str, params: Any = None) -> list[tuple[Any, ...]]:
        """Runs a query on the server that accepts writes."""
        async with await psycopg.AsyncConnection.connect(
            self.two.dsn() + " target_session_attrs=read-write", autocommit=True
        ) as connection:
            cursor = await connection.execute(query, params)
            return await cursor.fetchall() if cursor.description else []

    async def enrol(self) -> None:
        """Enrols an administrator, an employee and three customers."""
        async with Database(self.two.dsn(), SystemClock()) as database:
            token = await invitations.first_administrator(database, name="Ada", email="ada@example.org", again=True)
            await self.enrolled("administrator", token)
            async with database.write(SYSTEM) as tx:
                whom = {"full_name": "Bob", "email": "bob@example.org", "role": "employee"}
                token = (await invitations.invite_new(tx, whom)).token
            await self.enrolled("employee", token)
            for person, name in (("customer", "Cleo"), ("other", "Dan"), ("thief", "Theo")):
                async with database.write(SYSTEM) as tx:
                    values = {"full_name": name, "email": f"{name.lower()}@example.com"}
                    contact = await records.create(tx, RECORD_TYPES["contacts"], values)
                    token = (await invitations.invite_contact(tx, contact["id"])).token
                await self.enrolled(person, token)

    async def enrolled(self, person: str, token: str) -> None:
        client = Client(self.origin, ("127.0.0.1", self.edges[0].port))
        answer = await asyncio.to_thread(client.enrol, token, f"{person}'s laptop", password=PASSWORD)
        assert answer.status == 201, answer.body
        client.close()
        self.people[person] = client


@asynccontextmanager
async def crm_deployment(*, edges: int = 1, deferring: bool = True) -> AsyncIterator[CrmDeployment]:
    home = folder("tf-riding-")
    stores = {name: Storage(name, home / name, home / f"{name}.log") for name in NAMES} if deferring else {}
    try:
        async with pair() as two:
            with psycopg.connect(two.primary.dsn()) as connection:
                migrate(connection, crm_set(), edge_migrations())
            crm = CrmDeployment(home, two, stores, [Edge(free_port()) for _ in range(edges)], deferring=deferring)
            try:
                for store in stores.values():
                    store.start()
                for store in stores.values():
                    await store.ready()
                crm.configure()
                await asyncio.gather(*(crm.start(number) for number in range(edges)))
                await crm.enrol()
                yield crm
            finally:
                for edge in crm.edges:
                    edge.kill()
    finally:
        for store in stores.values():
            if store.process is not None:
                store.resume()
                store.kill()
        shutil.rmtree(home, ignore_errors=True)
