"""An incident with its outreach pages, and the loops that send: in the test's process or as one of its own.

python -m tests.support.crm.outreach DSN SMTP_PORT JOURNAL
"""

from __future__ import annotations

import asyncio
import csv
import io
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from html import unescape
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

from tests.support.crm.database import Crm
from tests.support.crm.mail_sender import IDENTITY, TIMING
from tests.support.crm.statements import Answer, World, world
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold_crm.edge.serving_tasks import BackgroundTask, running_tasks
from threefold_crm.mail_out.sender import MailSender
from threefold_crm.mail_out.sent_journal import SentJournal
from threefold_crm.mail_out.smtp import SmtpServer
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.readiness.incidents import incidents
from threefold_crm.readiness.outreach import waves
from threefold_crm.request_context import Row
from threefold_crm.sql.crm_database import Database

TEXT = {"subject": "Notice: {incident}", "body": "Dear {first_name}, we have a disruption.", "per_minute": "6000"}
_FORM = {"content-type": "application/x-www-form-urlencoded"}
_POLL_S = 0.05
_idle_rounds: Counter[object] = Counter()  # of each task


class _CountingClock(SystemClock):
    async def sleep(self, seconds: float) -> None:
        _idle_rounds[asyncio.current_task()] += seconds == _POLL_S
        await super().sleep(seconds)


async def idle_rounds() -> None:
    """Waits until each of the three `loops` has looked for work several times, and has found nothing more to do."""
    for _ in range(3):
        _idle_rounds.clear()
        await until(lambda: sum(count > 1 for count in _idle_rounds.values()) >= 3, "idle round of each loop")


def loops(
    database: Database, port: int, journal: Path, allowed: Callable[[], bool] = lambda: True
) -> list[BackgroundTask]:
    """The loops of one CRM process."""
    clock, server = _CountingClock(), SmtpServer("127.0.0.1", port, "none")
    sender = partial(MailSender, database, clock, server, IDENTITY, SentJournal(journal), TIMING)
    return [
        sender().run,
        sender(outreach=True, allowed=allowed).run,
        partial(waves.run, database, clock, allowed, _POLL_S),
    ]


def text_of(answer: Answer) -> str:
    return " ".join(unescape(re.sub(r"<[^>]+>", " ", answer.body.decode())).split())


@dataclass
class Desk:
    crm: Crm
    pages: World
    incident: UUID

    async def get(self, path: str = "") -> Answer:
        return await self.pages.ask("GET", f"/incidents/{self.incident}/outreach{path}")

    async def post(self, path: str, **fields: Any) -> Answer:
        body = urlencode(fields or {"empty": ""}, doseq=True).encode()
        return await self.pages.ask("POST", f"/incidents/{self.incident}/outreach{path}", body, headers=_FORM)

    async def start(self, **fields: Any) -> None:
        answer = await self.post("/messages", **TEXT | fields)
        assert answer.status == 200, text_of(answer)

    async def sql(self, statement: str, *values: Any) -> list[Row]:
        async with self.crm.database.write(SYSTEM) as tx:
            cursor = await tx.connection.execute(statement.encode(), values or None)
            return await cursor.fetchall() if cursor.description is not None else []

    async def person(self, name: str, **values: Any) -> Row:
        return await self.crm.create("contacts", **{"full_name": name, "email": f"{name.lower()}@example.com"} | values)

    async def crowd(self, count: int) -> None:
        await self.sql(
            "INSERT INTO crm.contacts (id, full_name, email) SELECT gen_random_uuid(), 'Customer ' || n,"
            " gen_random_uuid() || '@example.com' FROM generate_series(1, %s) n",
            count,
        )

    async def reaches(self, state: str, number: int = 1) -> None:
        query = "SELECT FROM crm.outreach_messages WHERE number = %s AND state = %s AND listed"
        await until(partial(self.sql, query, number, state), f"state {state} of message {number}")

    async def fill_queue(self) -> None:
        """Queue the first e-mails without sending them."""
        await self.sql("UPDATE crm.outreach_messages SET next_at = now() - interval '2 s'")
        for _ in range(2):
            await waves.step(self.crm.database)

    async def recipients(self, number: int = 1) -> dict[str, dict[str, str]]:
        """The rows of the CSV export, by name."""
        content = (await self.get(f"/messages/{number}/recipients.csv")).body.decode("utf-8-sig")
        return {row["name"]: row for row in csv.DictReader(io.StringIO(content))}

    async def timeline(self) -> list[str]:
        rows = await self.sql("SELECT text FROM crm.incident_entries WHERE kind = 'outreach' ORDER BY position")
        return [row["text"] for row in rows]


@asynccontextmanager
async def outreach_desk(crm: Crm) -> AsyncIterator[Desk]:
    user = await crm.create("users", full_name="Emma Employee", email="emma@example.org", role="employee")
    actor = Actor(UserRole.EMPLOYEE, user=user["id"], name="Emma Employee")
    async with crm.database.write(actor) as tx:
        incident = await incidents.open_by_hand(tx, "site-lost", title="Power failure")
        await tx.connection.execute("UPDATE crm.mail_server SET configured = true")
    async with world(crm.database, actor) as pages:
        yield Desk(crm, pages, incident["id"])


async def _run(dsn: str, port: int, journal: Path) -> None:
    async with (
        Database(dsn, SystemClock(), size=4, wait=1) as database,
        running_tasks([database.watch.run, *loops(database, port, journal)], SystemClock()),
    ):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_run(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])))
