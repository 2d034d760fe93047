"""`threefold records serve` as a process, with a protected PostgreSQL and three stores."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import psycopg

from tests.support.sites.protect_process import HANG_S, Process, Site, site
from tests.support.waiting import next_poll
from threefold.ui.web.undo.backend import Json, RecordsBackend
from threefold_crm.pages.admin.take_back import RecordsClient

TOKEN = "the-token-of-the-tests"
ADA = {"name": "Ada"}
_SETTINGS = """
[records]
token = "env:RECORDS_TOKEN"
work_dir = "past"
listen = "127.0.0.1:0"
lock_timeout = "2m"  # tests keep a job running with a row lock
"""
_SCHEMA = """
    CREATE TABLE customers (id int PRIMARY KEY, name text NOT NULL, city text);
    CREATE TABLE orders (id int PRIMARY KEY, customer int REFERENCES customers ON DELETE CASCADE, item text);
    INSERT INTO customers SELECT n, 'Customer ' || n, 'Lahore' FROM generate_series(1, 40) n"""


@asynccontextmanager
async def protected_shop() -> AsyncIterator[Site]:
    """40 customers in Lahore, and a snapshot."""
    async with site() as here:
        here.secrets["RECORDS_TOKEN"] = TOKEN
        here.configure(more=_SETTINGS)
        (here.home / "past").mkdir()
        await here.protect()
        await here.primary.sql(_SCHEMA)
        await here.done("snapshot")
        yield here


def past_copies(here: Site) -> list[Path]:
    return list((here.home / "past").rglob("postgresql.conf"))


async def commit(dsn: str, statements: str) -> str:
    """Returns the id of the transaction."""
    async with await psycopg.AsyncConnection.connect(dsn) as connection:
        await connection.execute(statements)
        ((transaction,),) = await (await connection.execute("SELECT pg_current_xact_id()::text")).fetchall()
    return transaction


async def finished(backend: RecordsBackend, job: Json, state: str = "done") -> Json:
    async with asyncio.timeout(HANG_S):
        while job["state"] == "running":
            await next_poll()
            job = await backend.job(job["id"])
    assert job["state"] == state, job
    return job


async def result_of(process: Process) -> dict[str, Any]:
    await process.wait_for_output('{"type": "result"')
    return next(json.loads(line) for line in process.output.splitlines() if line.startswith('{"type": "result"'))


@dataclass
class RecordsServer:
    process: Process
    address: str
    link: str | None

    def client(self, token: str = TOKEN) -> RecordsClient:
        return RecordsClient(f"http://{self.address}", lambda: token)

    def request(self, path: str, body: str | None = None, **headers: str) -> HTTPResponse:
        with closing(HTTPConnection(self.address, timeout=HANG_S)) as connection:
            named = {name.replace("_", "-"): value for name, value in headers.items()}
            connection.request("GET" if body is None else "POST", path, body, named)
            return connection.getresponse()


def start_serve(here: Site, *options: str, **environment: str) -> Process:
    arguments = ["-m", "threefold", "records", "serve", "--json", "--config", here.config, *options]
    process = Process(arguments, here.home / f"serve-{len(here.processes)}.log", here.environment() | environment)
    here.processes.append(process)
    return process


@asynccontextmanager
async def records_server(here: Site, *options: str) -> AsyncIterator[RecordsServer]:
    process = start_serve(here, *options)
    try:
        started = await result_of(process)
        yield RecordsServer(process, started["listening"], started["url"])
    finally:
        process.signal(signal.SIGTERM)
        await process.ended()
