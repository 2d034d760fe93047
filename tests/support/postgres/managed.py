"""A PostgreSQL with the limits of a managed one, an application on it, and a site that keeps its copy.

    async with managed_site() as managed:
        await managed.follow()
        await managed.migrate("ALTER TABLE orders ADD note text")
        await managed.check_equal()

Only the tests use the source's superuser, in the role of the provider.
"""

from __future__ import annotations

import asyncio
import difflib
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import SUPERUSER, Cluster, cluster
from tests.support.sites.protect_process import Process, Site, site, until
from tests.support.waiting import HANG_S, delay, observe
from threefold.features.managed_database.assessment import CopyCondition
from threefold.features.managed_database.source_wiring import copy_condition
from threefold.settings.sections.sections import load

SOURCE_PASSWORD = 'hidden:by\\the "provider", $HOME'
STANDBY_NAME = "threefold_source_crm"
APP_PASSWORD = "password-of-the-shop"
TIMEOUT_S = HANG_S
ROLES = f"""
CREATE ROLE shop LOGIN CREATEROLE PASSWORD '{APP_PASSWORD}';
CREATE ROLE copier LOGIN REPLICATION PASSWORD '{SOURCE_PASSWORD}' IN ROLE shop, pg_monitor;
CREATE ROLE rdsadmin LOGIN SUPERUSER"""
SCHEMA = """
CREATE TABLE orders (id bigserial PRIMARY KEY, item text NOT NULL, amount int NOT NULL DEFAULT 0);
CREATE TABLE totals (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, orders int NOT NULL);
CREATE TABLE visits (page text, seen bool);
INSERT INTO totals (orders) VALUES (0)"""
ORDER = """
WITH a AS (UPDATE totals SET orders = orders + 1), b AS (INSERT INTO visits VALUES ('/', false), ('/', false)),
  c AS (UPDATE visits SET seen = true WHERE ctid = (SELECT min(ctid) FROM visits WHERE NOT seen)),
  d AS (DELETE FROM visits WHERE ctid = (SELECT min(ctid) FROM visits WHERE seen))
INSERT INTO orders (item) VALUES ('tea') RETURNING id"""
_TABLES = """SELECT format('%I.%I', nspname, relname) FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND relpersistence = 'p' AND nspname !~ '^(pg_|information_schema|threefold_source)' ORDER BY 1"""


async def as_application(server: Cluster, query: str) -> list[tuple[Any, ...]]:
    dsn = server.dsn(user="shop", password=APP_PASSWORD, dbname="shop")
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        cursor = await connection.execute(query)
        return await cursor.fetchall() if cursor.description else []


@dataclass
class Application:
    """Places orders. It survives a lost connection; any other error fails the test."""

    dsn: str
    pause_s: float
    confirmed: list[int] = field(default_factory=list)
    stopping: bool = False

    async def run(self) -> None:
        while not self.stopping:
            connection = None
            try:
                connection = await psycopg.AsyncConnection.connect(self.dsn, autocommit=True, prepare_threshold=None)
                while not self.stopping:
                    self.confirmed += await (await connection.execute(ORDER)).fetchone()
                    await delay(self.pause_s)
            except psycopg.OperationalError:
                if connection is not None and not connection.broken:
                    raise
                await delay(0.1)
            finally:
                if connection is not None:
                    await connection.close()

    async def more(self, orders: int = 10) -> None:
        goal = len(self.confirmed) + orders
        await until(lambda: len(self.confirmed) >= goal, "more orders", TIMEOUT_S)


@dataclass
class ManagedSite:
    source: Cluster
    site: Site
    follower: Process | None = None
    protect: Process | None = None

    def configure(self, more: str = "", *, interval: str = "500ms", sections: str = "") -> None:
        """``more``: further keys of [source]."""
        self.site.secrets |= {"SOURCE_PASSWORD": SOURCE_PASSWORD, "APP_PASSWORD": APP_PASSWORD}
        self.site.configure(
            more=f"""
[source]
dsn = "host=127.0.0.1 port={self.source.server.port} user=copier dbname=shop"
password = "env:SOURCE_PASSWORD"
passwords = {{ shop = "env:APP_PASSWORD" }}
interval = "{interval}"
{more}
{sections}"""
        )

    def run(self, *arguments: str) -> Process:
        here = self.site
        log = here.home / f"{arguments[0]}-{len(here.processes)}.log"
        here.processes.append(
            Process(["-m", "threefold", *arguments, "--config", here.config], log, here.environment())
        )
        return here.processes[-1]

    def start(self, *options: str) -> Process:
        self.follower = self.run("source", "run", *options)
        return self.follower

    async def follow(self, *options: str) -> None:
        await self.result("source", "init")
        await self.start(*options).wait_for_output("subscription started", TIMEOUT_S)
        await self.following()

    async def stop(self) -> None:
        """Ends `source run`, which leaves a worker that connects directly."""
        self.follower.signal(signal.SIGTERM)
        assert await self.follower.ended(TIMEOUT_S) == 0, self.follower.output

    async def order(self) -> str:
        """Returns a position before the end of the order's transaction."""
        return (await self.migrate("INSERT INTO orders (item) VALUES ('a') RETURNING pg_current_wal_insert_lsn()"))[0][
            0
        ]

    async def stays_unconfirmed(self, position: str) -> None:
        """WAL of another database makes the source send keepalives with newer positions."""
        for _ in range(20):
            await self.source.sql("SELECT pg_logical_emit_message(true, 'other', 'work')")
            passed = await self.source.sql(
                f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{position}'"
            )
            check_invariant(not passed, "the source has a confirmation for a change that the stores lack")
            await observe(0.1)

    async def result(self, *arguments: str, code: int = 0) -> dict[str, Any]:
        process = self.run(*arguments, "--json")
        assert await process.ended(TIMEOUT_S) == code, process.output
        return json.loads(process.output.splitlines()[-1])

    async def migrate(self, query: str) -> list[tuple[Any, ...]]:
        return await asyncio.wait_for(as_application(self.source, query), TIMEOUT_S)

    async def on_copy(self, query: str) -> list[tuple[Any, ...]]:
        return await self.site.primary.sql(query, dbname="shop")

    async def change_copy(self, statement: str) -> None:
        await self.on_copy(f"BEGIN READ WRITE; {statement}; COMMIT")

    @asynccontextmanager
    async def application(self, pause_s: float = 0.03) -> AsyncIterator[Application]:
        application = Application(self.source.dsn(user="shop", password=APP_PASSWORD, dbname="shop"), pause_s)
        task = asyncio.create_task(application.run())
        try:
            yield application
            application.stopping = True
            await asyncio.wait_for(task, TIMEOUT_S)
        finally:
            task.cancel()

    async def condition(self) -> CopyCondition:
        os.environ.update(self.site.environment())
        return await copy_condition(load(self.site.config), None, 20)

    async def until_condition(self, holds, what: str) -> CopyCondition:
        seen: list[CopyCondition] = []

        async def reached() -> bool:
            seen.append(await self.condition())
            return holds(seen[-1])

        await until(
            reached, what, output=lambda: f"{self.follower and self.follower.output}\n{seen[-1].faults}", every=0.3
        )
        return seen[-1]

    async def fault(self, text: str) -> CopyCondition:
        return await self.until_condition(lambda seen: any(text in each.text for each in seen.faults), text)

    async def following(self) -> None:
        """Waits until the status reports no fault of the copy, and all commits so far as confirmed."""
        ((now,),) = await self.source.sql("SELECT extract(epoch FROM now())::float8")
        await self.until_condition(
            lambda seen: not seen.faults_of_copy and seen.facts.complete_at >= now, "following copy"
        )

    async def image_of_source(self) -> Path:
        """Copies the source's data folder, with its slots, between a stop and a start."""
        server = self.source.server
        image = server.data_dir.with_name("image")
        await server.stop()
        await asyncio.to_thread(subprocess.run, ["cp", "-a", server.data_dir, image], check=True)
        await server.start()
        return image

    async def replace_source(self, image: Path) -> None:
        server = self.source.server
        await server.stop("immediate")
        shutil.rmtree(server.data_dir)
        image.rename(server.data_dir)
        await server.start()

    async def make_synchronous(self) -> None:
        await self.source.set(synchronous_standby_names=STANDBY_NAME)
        await self.until_condition(lambda seen: seen.facts.synchronous, "synchronous copy")

    async def check_equal(self, *, written: tuple[str, ...] = ()) -> None:
        """As soon as the status is good, pg_dump and all rows must be the same. ``written``: tables to skip."""
        await self.following()
        ours, theirs = await asyncio.gather(
            *(asyncio.to_thread(self._dump, e) for e in (self.site.primary, self.source))
        )
        assert not (lines := list(difflib.unified_diff(theirs, ours, lineterm=""))), "\n".join(lines)
        tables = [name for (name,) in await self.source.sql(_TABLES, dbname="shop") if name not in written]
        query = " UNION ALL ".join(
            f"SELECT $n${name}$n$, count(*), md5(string_agg(t::text, '' ORDER BY t::text)) FROM ONLY {name} t"
            for name in tables
        )
        assert sorted(await self.on_copy(query)) == sorted(await self.source.sql(query, dbname="shop"))

    def _dump(self, server: Cluster) -> list[str]:
        options = ("--schema-only", "--no-publications", "--no-subscriptions", "--exclude-schema=threefold_source")
        text = self.site.primary.run("pg_dump", *options, server.dsn(dbname="shop")).stdout
        text = re.sub(
            r"""CONSTRAINT (\S+|"([^"]|"")*") NOT NULL""", "NOT NULL", text
        )  # names that version 18 generates
        text = re.sub(r"ANY \(+ARRAY.*", lambda found: str(re.findall("'.*?'", found[0])), text)  # parsed differently
        text = re.sub(r"(?m)^ALTER .* SET \(pg_attver=\d+\);$|pg_attver=\d+, ", "", text)  # set by 15.20 itself
        text = text.replace(" users.", " ")  # version 15 qualifies the columns of views
        return [line for line in text.splitlines() if line and not line.startswith(("--", "\\"))]


@asynccontextmanager
async def managed_site(
    major: int = 18, copy_major: int = 18, *, protected: bool = False, sections: str = ""
) -> AsyncIterator[ManagedSite]:
    """``protected``: with stores and a DRaaS server, for which the copy's commits wait."""
    settings = {"wal_retrieve_retry_interval": "200ms", "log_statement": "ddl"}
    settings |= {} if protected else {"synchronous_standby_names": ""}
    async with (
        cluster(major, settings={"wal_level": "logical"}, all_databases=True, start=False) as source,
        site(copy_major, settings=settings, start=protected) as here,
    ):
        rules = f"host shop all 127.0.0.1/32 scram-sha-256\nhost all {SUPERUSER} 127.0.0.1/32 scram-sha-256\n"
        (source.server.data_dir / "pg_hba.conf").write_text(rules)  # no physical replication
        await source.server.start()
        await source.sql(ROLES)
        await source.sql("CREATE DATABASE shop OWNER shop")
        managed = ManagedSite(source, here)
        await managed.migrate(SCHEMA)
        managed.configure(sections=sections)
        if protected:
            managed.protect = await here.protect()
        yield managed
        for process in here.processes:
            assert not re.search(f"hidden|{APP_PASSWORD}|Traceback|unexpected error", process.output), process.output
