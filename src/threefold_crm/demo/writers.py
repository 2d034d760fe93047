"""Simulated users of the CRM: several connections in one process, and a ledger of the confirmed changes.

Each writer does the work of a support team, one transaction at a time with short pauses: a customer sends a query, an
employee answers, a request changes its status, a contact's telephone number changes. A change counts as acked when
COMMIT returned without the warning that PostgreSQL gives when it stopped waiting for its standby.

When a connection breaks, the change in progress stays *tried*, because it was not confirmed. With ``--reconnect`` the
writer connects again and continues; otherwise it ends.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import DictRow, dict_row

from threefold.kernel.clock import Clock, SystemClock
from threefold_crm.demo.ledger import LedgerWriter, Row
from threefold_crm.model.uuid7 import uuid7

Connection = psycopg.AsyncConnection[DictRow]
_POOL = 3_000  # how many rows of each table the writers change


class SimulatedWriter:
    """One writer with one connection."""

    def __init__(self, number: int, seed: int, ledger: LedgerWriter, clock: Clock, pause: float) -> None:
        self._random = random.Random(f"{seed} {number}")
        self._ledger = ledger
        self._clock = clock
        self._pause = pause
        self._warned = False
        self._open: dict[str, list[str]] = {}
        self._accounts: list[str] = []

    async def work(self, dsn: str, stop: asyncio.Event, *, reconnect: bool) -> None:
        while not stop.is_set():
            try:
                async with await psycopg.AsyncConnection.connect(dsn, row_factory=dict_row) as connection:
                    connection.add_notice_handler(self._notice)
                    await self._prepare(connection)
                    while not stop.is_set():
                        await self._change(connection)
                        await self._clock.sleep(self._pause * (0.5 + self._random.random()))
            except psycopg.OperationalError:
                if not reconnect:
                    return
                await self._clock.sleep(0.2)

    def _notice(self, notice: psycopg.errors.Diagnostic) -> None:
        self._warned |= notice.severity_nonlocalized == "WARNING"

    async def _prepare(self, connection: Connection) -> None:
        await connection.execute("SET timezone = 'UTC'")
        for table in ("queries", "requests", "contacts"):
            newest = sql.SQL("SELECT id::text FROM {} ORDER BY updated_at DESC LIMIT %s")
            rows = await connection.execute(newest.format(sql.Identifier("crm", table)), (_POOL,))
            self._open[table] = [row["id"] for row in await rows.fetchall()]
        rows = await connection.execute("SELECT id::text FROM crm.accounts LIMIT 500")
        self._accounts = [row["id"] for row in await rows.fetchall()]
        await connection.commit()

    async def _change(self, connection: Connection) -> None:
        """Run one transaction, and record it as tried before the commit and as acked after it."""
        kinds: tuple[Callable[[Connection], Awaitable[list[Row]]], ...]
        kinds = (self._ask, self._answer, self._advance_request, self._edit_contact)
        kind = self._random.choices(kinds, (25, 35, 20, 20))[0]
        self._warned = False
        began = self._clock.monotonic()
        rows = await kind(connection)
        change = self._ledger.tried(rows)
        await connection.commit()
        took = self._clock.monotonic() - began
        if not self._warned:
            await self._ledger.acked(change, self._clock.now(), took * 1000)

    async def _ask(self, connection: Connection) -> list[Row]:
        """A customer sends a query: adds the query and the mail that it came with."""
        account, contact = self._random.choice(self._accounts), self._pick("contacts")
        query = await self._run(
            connection,
            "queries",
            "INSERT INTO crm.queries (id, account_id, contact_id, subject, body, status, priority)"
            " VALUES (%s, %s, %s, %s, %s, 'new', %s) RETURNING to_jsonb(queries) AS row",
            (
                self._key(),
                account,
                contact,
                self._unique_text("Question"),
                self._unique_text("Good day"),
                self._random.randint(1, 4),
            ),
        )
        self._open["queries"].append(query[0].id)
        return query + await self._add_interaction(connection, query[0], "in")

    async def _answer(self, connection: Connection) -> list[Row]:
        query = await self._run(
            connection,
            "queries",
            "UPDATE crm.queries SET status = %s, version = version + 1, updated_at = now()"
            " WHERE id = %s RETURNING to_jsonb(queries) AS row",
            (self._random.choice(("open", "waiting", "answered", "closed")), self._pick("queries")),
        )
        return query + await self._add_interaction(connection, query[0], "out")

    async def _add_interaction(self, connection: Connection, query: Row, direction: str) -> list[Row]:
        case = (query.values["account_id"], query.values["contact_id"], query.id)
        return await self._run(
            connection,
            "interactions",
            "INSERT INTO crm.interactions (id, account_id, contact_id, query_id, channel, direction, body)"
            " VALUES (%s, %s, %s, %s, 'mail', %s, %s) RETURNING to_jsonb(interactions) AS row",
            (self._key(), *case, direction, self._unique_text("Mail")),
        )

    async def _advance_request(self, connection: Connection) -> list[Row]:
        return await self._run(
            connection,
            "requests",
            "UPDATE crm.requests SET status = %s, version = version + 1, updated_at = now()"
            " WHERE id = %s RETURNING to_jsonb(requests) AS row",
            (self._random.choice(("assigned", "in progress", "done", "cancelled")), self._pick("requests")),
        )

    async def _edit_contact(self, connection: Connection) -> list[Row]:
        phone = f"+{self._random.randrange(1, 99)} {self._random.randrange(10**8, 10**9)}"
        rows = await self._run(
            connection,
            "contacts",
            "UPDATE crm.contacts SET phone = %s, version = version + 1, updated_at = now()"
            " WHERE id = %s RETURNING to_jsonb(contacts) AS row",
            (phone, self._pick("contacts")),
        )
        return rows or await self._register(connection, phone)

    async def _register(self, connection: Connection, phone: str) -> list[Row]:
        """The contact was deleted: enter the customer again."""
        name = f"Customer {self._random.randrange(10**6)}"
        rows = await self._run(
            connection,
            "contacts",
            "INSERT INTO crm.contacts (id, account_id, full_name, email, phone, role)"
            " VALUES (%s, %s, %s, %s, %s, 'Buyer') RETURNING to_jsonb(contacts) AS row",
            (self._key(), self._random.choice(self._accounts), name, "someone@example.com", phone),
        )
        self._open["contacts"].append(rows[0].id)
        return rows

    async def _run(self, connection: Connection, table: str, statement: str, values: tuple[Any, ...]) -> list[Row]:
        cursor = await connection.execute(statement.encode(), values)
        rows = [found["row"] for found in await cursor.fetchall()]
        return [Row(table, row["id"], row["version"], row) for row in rows]

    def _pick(self, table: str) -> str:
        return self._random.choice(self._open[table])

    def _unique_text(self, what: str) -> str:
        return f"{what} {self._random.getrandbits(64):016x}"

    def _key(self) -> str:
        milliseconds = int(self._clock.now().timestamp() * 1000)
        return str(uuid7(milliseconds, self._random.getrandbits(74)))


async def write(dsn: str, path: Path, *, clients: int, seed: int, pause: float, reconnect: bool, who: str) -> None:
    """Run the writers until SIGTERM or SIGINT; without ``reconnect``, until every connection is lost."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    ledger, clock = LedgerWriter(path, who), SystemClock()
    staff = [SimulatedWriter(number, seed, ledger, clock, pause) for number in range(clients)]
    working = [asyncio.create_task(writer.work(dsn, stop, reconnect=reconnect)) for writer in staff]
    stopped = asyncio.create_task(stop.wait())
    while not stop.is_set() and any(not task.done() for task in working):
        await asyncio.wait({stopped, *(t for t in working if not t.done())}, return_when=asyncio.FIRST_COMPLETED)
    # Wait briefly for commits in progress, but not longer: with two stores down they would never return.
    if any(not task.done() for task in working):
        await asyncio.wait(working, timeout=2)
    for task in (*working, stopped):
        task.cancel()
    results = await asyncio.gather(*working, return_exceptions=True)
    ledger.close()
    for result in results:
        if isinstance(result, Exception):
            raise result


def main() -> None:
    parser = argparse.ArgumentParser(description="Writers on the CRM, with a ledger of what was acknowledged")
    parser.add_argument("--dsn", required=True, help="without a password, which is read from PGPASSWORD")
    parser.add_argument("--ledger", type=Path, required=True)
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--pause", type=float, default=0.01, help="seconds between two changes of one writer")
    parser.add_argument("--reconnect", action="store_true")
    parser.add_argument("--who", default="writers")
    given = parser.parse_args()
    asyncio.run(
        write(
            given.dsn,
            given.ledger,
            clients=given.clients,
            seed=given.seed,
            pause=given.pause,
            reconnect=given.reconnect,
            who=given.who,
        )
    )


if __name__ == "__main__":
    main()
