"""A copy of the database, or an earlier moment, sends no e-mail that was waiting until a person releases the queue."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.crm.database import EMPLOYEE, Crm, crm
from tests.support.crm.mail_sender import answer, new_case, sender
from tests.support.crm.smtp_server import SmtpInbox, smtp_server
from tests.support.crm.statements import world
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.recover.conf_overrides import BRANCH
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.request_context import Connection
from threefold_crm.sql.crm_database import Database
from threefold_crm.wiring import mail_wiring

STATES = "SELECT state FROM crm.outgoing_mail"


class LedgerOfClone(ErasureLedger):
    async def is_copy(self, connection: Connection) -> bool:
        return True


@pytest.fixture
def server() -> Iterator[SmtpInbox]:
    with smtp_server() as inbox:
        yield inbox


async def send_all(desk: Crm, port: int, journal: Path) -> None:
    """Run a new process's sender until it has nothing to do."""
    async with Database(desk.pg.dsn(), SystemClock()) as database:
        worker = sender(database, port, journal)
        while await worker.step():
            pass


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_an_earlier_moment_holds_only_a_queue_that_it_could_repeat(
    server: SmtpInbox, tmp_path: Path, is_waiting: bool
) -> None:
    async with crm() as desk:
        case = await new_case(desk)
        if is_waiting:
            await answer(desk, case)
        await desk.pg.sql(f"ALTER DATABASE postgres SET {BRANCH} = 'earlier'")
        await send_all(desk, server.port, tmp_path)
        if is_waiting:
            assert await desk.pg.sql(STATES) == [("waiting",)]
            async with world(desk.database, EMPLOYEE) as pages:
                assert b"until you release it" in (await pages.ask("GET", f"/records/queries/{case['id']}")).body
                await pages.ask("POST", "/mail/outgoing/release")
        else:
            await answer(desk, case)
        await send_all(desk, server.port, tmp_path)
        assert await desk.pg.sql(STATES) == [("sent",)]


async def test_a_clone_that_only_the_stores_reveal_holds_its_queue(server: SmtpInbox, tmp_path: Path) -> None:
    async with crm() as desk:
        await answer(desk, await new_case(desk))
        worker = sender(desk.database, server.port, tmp_path)
        running = asyncio.create_task(mail_wiring._send(desk.database, LedgerOfClone(tmp_path / "ledger"), worker))
        await until(partial(desk.pg.sql, "SELECT FROM crm.mail_server WHERE on_hold"), "the hold")
        await cancel_and_wait(running)
        await send_all(desk, server.port, tmp_path)
        assert await desk.pg.sql(STATES) == [("waiting",)]
