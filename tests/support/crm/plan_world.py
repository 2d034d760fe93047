"""A running CRM with an administrator, an employee and a customer, who use the plan's forms over HTTP."""

from __future__ import annotations

import io
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from html import unescape
from typing import Any
from urllib.parse import urlencode

from pypdf import PdfReader

from tests.support.browser.world import CrmServer, crm_server
from tests.support.crm.edge_client import Answer, Client

PASSWORD = "correct horse battery"
TABLES = ("seats", "versions", "script_versions", "scripts", "agreements", "steps", "priorities", "members")


@dataclass
class Office:
    server: CrmServer
    ada: Client
    employee: Client
    customer: Client

    def send(self, path: str, by: Client | None = None, key: str = "", /, **fields: Any) -> Answer:
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        return (by or self.ada).request("POST", path, urlencode(fields).encode(), key=key, headers=form)

    def do(self, path: str, /, **fields: Any) -> Answer:
        answer = self.send(path, **fields)
        assert answer.status == 200, answer.body[-3000:]
        return answer

    def add(self, part: str, /, **fields: Any) -> str:
        return str(self.do(f"/plan/{part}", **fields).json()["id"])

    def plan(self) -> Any:
        answer = self.employee.get("/api/v1/plan")
        assert answer.status == 200, answer.body
        return answer.json()

    def page(self, path: str, by: Client | None = None) -> str:
        answer = (by or self.ada).get(path)
        assert answer.status == 200, answer.body
        return answer.body.decode()

    def words(self, path: str, by: Client | None = None) -> str:
        return words(self.page(path, by))

    async def sql(self, statement: str) -> Any:
        return await self.server.cluster.sql(statement)

    async def empty_plan(self) -> None:
        await self.sql("; ".join(f"DELETE FROM crm.plan_{name}" for name in TABLES))


def words(page: str | bytes) -> str:
    """The text of a page."""
    text = page.decode() if isinstance(page, bytes) else page
    return " ".join(unescape(re.sub(r"<[^>]*>", " ", text)).split())


def pdf_words(pdf: bytes) -> str:
    return " ".join(" ".join(page.extract_text() for page in PdfReader(io.BytesIO(pdf)).pages).split())


def enrolled(server: CrmServer, token: str) -> Client:
    client = Client(server.origin)
    answer = client.enrol(token, password=PASSWORD)
    assert answer.status == 201, answer.body
    return client


@asynccontextmanager
async def open_office() -> AsyncIterator[Office]:
    async with crm_server() as server:
        tokens = (await server.invite_administrator(), await server.invite_employee(), await server.invite_customer())
        clients = [enrolled(server, token) for token in tokens]
        yield Office(server, *clients)
        for client in clients:
            client.close()
