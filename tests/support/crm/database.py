"""A CRM database for tests: a real PostgreSQL with the schema, and a `Database` for it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from uuid import UUID, uuid4

import psycopg

from tests.support.postgres.cluster import Cluster, cluster
from threefold.kernel.clock import SystemClock
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.request_context import Row
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate

EMPLOYEE = Actor(UserRole.EMPLOYEE, user=UUID(int=1), device=UUID(int=2), name="Emma")


@dataclass
class Crm:
    pg: Cluster
    database: Database

    async def create(self, kind: str, actor: Actor = SYSTEM, /, **values: Any) -> Row:
        async with self.database.write(actor) as tx:
            return await records.create(tx, RECORD_TYPES[kind], values)

    async def update(self, kind: str, row: Row, actor: Actor = SYSTEM, /, **changes: Any) -> Row:
        async with self.database.write(actor) as tx:
            return await records.update(tx, RECORD_TYPES[kind], row["id"], changes, row["version"])

    async def delete(self, kind: str, id_: UUID, version: int | None = None) -> None:
        async with self.database.write(SYSTEM) as tx:
            await records.delete(tx, RECORD_TYPES[kind], id_, version)

    async def restore(self, kind: str, id_: UUID) -> Row:
        async with self.database.write(SYSTEM) as tx:
            return await records.restore(tx, RECORD_TYPES[kind], id_)

    async def get(self, kind: str, id_: UUID, actor: Actor = SYSTEM, *, deleted: bool = False) -> Row:
        async with self.database.read() as connection:
            return await records.get(connection, actor, RECORD_TYPES[kind], id_, deleted=deleted)

    async def contact(self, **values: Any) -> Row:
        return await self.create("contacts", full_name="Ada", email=f"{uuid4().hex}@example.com", **values)


@asynccontextmanager
async def crm(
    major: int = 18, *, settings: Mapping[str, str] | None = None, size: int = 10, wait: float = 5.0
) -> AsyncIterator[Crm]:
    async with cluster(major, settings=settings) as pg:
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection)
        async with Database(pg.dsn(), SystemClock(), size=size, wait=wait) as database:
            yield Crm(pg, database)


def customer(contact: UUID) -> Actor:
    return Actor(UserRole.CUSTOMER, user=uuid4(), contact=contact, name="A customer")
