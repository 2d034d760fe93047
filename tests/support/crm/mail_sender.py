"""The CRM's mail sender with short time limits, in the test's process or as one of its own.

python -m tests.support.crm.mail_sender DSN SMTP_PORT JOURNAL
"""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

from tests.support.crm.database import EMPLOYEE, Crm
from tests.support.crm.smtp_server import ADDRESS
from threefold.kernel.clock import SystemClock
from threefold_crm.cases import cases
from threefold_crm.edge.serving_tasks import running_tasks
from threefold_crm.mail_out.compose import Identity
from threefold_crm.mail_out.sender import MailSender, SenderTiming
from threefold_crm.mail_out.sent_journal import SentJournal
from threefold_crm.mail_out.smtp import SmtpServer
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Row
from threefold_crm.sql.crm_database import Database

TIMING = SenderTiming(poll_s=0.05, heartbeat_s=0.2, takeover_s=3, reconnect_s=0)
IDENTITY = Identity(ADDRESS, "Nordwind", "https://crm.example.org")


def sender(database: Database, server: SmtpServer | int, journal: Path) -> MailSender:
    smtp = SmtpServer("127.0.0.1", server, "none") if isinstance(server, int) else server
    return MailSender(database, SystemClock(), smtp, IDENTITY, SentJournal(journal), TIMING)


async def new_case(crm: Crm, email: str = "carla@example.com", subject: str = "The printer") -> Row:
    contact = await crm.create("contacts", full_name="Carla Customer", email=email)
    return await crm.create("queries", contact_id=contact["id"], subject=subject)


async def answer(crm: Crm, case: Row, text: str = "Please restart it.", **options) -> Row:
    async with crm.database.write(EMPLOYEE) as tx:
        return await cases.answer(tx, RECORD_TYPES["queries"], case["id"], text, **options)


async def _run(dsn: str, port: int, journal: Path) -> None:
    async with Database(dsn, SystemClock(), size=3, wait=1) as database:
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        async with running_tasks([database.watch.run, sender(database, port, journal).run], SystemClock()):
            await stop.wait()


if __name__ == "__main__":
    asyncio.run(_run(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])))
