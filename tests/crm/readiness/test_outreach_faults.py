"""Outreach with kill -9 and a fail-over in the middle of a wave, in real time, and with 100,000 contacts."""

from __future__ import annotations

import time
import tracemalloc
from collections import Counter
from contextlib import ExitStack

import psycopg
import pytest

from tests.support.crm.database import Crm, crm
from tests.support.crm.outreach import TEXT, loops, outreach_desk, text_of
from tests.support.crm.smtp_server import smtp_server
from tests.support.forked import Forked
from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.postgres.pair import pair
from tests.support.waiting import delay, delay_thread, until
from threefold.kernel.clock import SystemClock
from threefold_crm.edge.serving_tasks import running_tasks
from threefold_crm.mail_out import attempts
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.outreach import audience, outreach_messages, waves
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate

pytestmark = pytest.mark.slow
CUSTOMERS = 24
SENT = """
    INSERT INTO crm.outgoing_mail (id, outreach_id, purpose, to_address, to_name, author, subject, body, link, thread,
                                   state, expires_at)
    SELECT mail_id, message_id, '', mail_id, '', '', '', '', '', '{}', 'sent', now() FROM r;"""
ANSWERS_WITH_STATISTICS = f"""
    ALTER TABLE crm.outgoing_mail SET (autovacuum_enabled = off);
    WITH r (mail_id, message_id) AS (SELECT gen_random_uuid(), NULL::uuid FROM generate_series(1, 30000)) {SENT}
    ANALYZE crm.outgoing_mail"""
SENT_WITHOUT_STATISTICS = f"""
    UPDATE crm.outreach_recipients SET left_out = '{attempts.SAME_ADDRESS}' WHERE contact_id::text > 'f';
    WITH r AS (UPDATE crm.outreach_recipients SET mail_id = gen_random_uuid() WHERE contact_id::text < '1' RETURNING *)
    {SENT}"""


def kill(process: Forked) -> None:
    if process.poll() is None:
        process.kill()
    process.wait()


async def test_kills_and_a_fail_over_repeat_only_what_smtp_leaves_open(tmp_path) -> None:
    async with pair() as servers:
        with psycopg.connect(servers.primary.dsn(), autocommit=True) as connection:
            migrate(connection)
            connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            connection.execute("SELECT pg_reload_conf()")
        async with (
            Database(servers.primary.dsn(), SystemClock(), size=3) as database,
            outreach_desk(Crm(servers.primary, database)) as desk,
        ):
            await desk.crowd(CUSTOMERS)
            await desk.start(per_minute="300")
        with smtp_server() as inbox, ExitStack() as stack:

            def start(site: str) -> Forked:
                process = Forked(["-m", "tests.support.crm.outreach", servers.dsn(), str(inbox.port), tmp_path / site])
                stack.callback(kill, process)
                return process

            def kill_before_the_answer(_message) -> None:
                if len(inbox.received) == 3:
                    first.kill()
                    delay_thread(0.2)

            async def is_done() -> bool:
                return await servers.standby.sql("SELECT state FROM crm.outreach_messages") == [("done",)] and not (
                    await servers.standby.sql("SELECT id FROM crm.outgoing_mail WHERE state <> 'sent'")
                )

            inbox.at_message, first = kill_before_the_answer, start("north")
            await inbox.wait_for(4)
            second, _ = start("north"), start("south")
            await inbox.wait_for(9)
            kill(second)
            start("north")
            await inbox.wait_for(14)
            servers.primary.server.kill()
            await servers.promote()
            await until(is_done, "the message is not finished", 120)
        arrived = Counter((each.recipients[0], each.message["Message-ID"]) for each in inbox.received)
        repeated = {id_ for (_, id_), count in arrived.items() if count > 1}
        in_doubt = await servers.standby.sql("SELECT message_id FROM crm.outgoing_mail WHERE in_doubt")
        check_invariant(len(arrived) == len({address for address, _ in arrived}) == CUSTOMERS, f"sent: {arrived}")
        check_invariant(repeated <= {row[0] for row in in_doubt}, f"sent: {arrived}")
        assert 1 <= len(repeated) <= 2, "at most one for each kill"
        assert await servers.standby.sql("SELECT count(*) FROM crm.interactions") == [(CUSTOMERS,)]
        assert await servers.standby.sql("SELECT count(*) FROM crm.incident_entries WHERE kind = 'outreach'") == [(3,)]


async def test_no_minute_at_the_mail_server_exceeds_the_limit_after_an_outage(tmp_path) -> None:
    port, arrivals = free_port(), []
    async with crm() as env, outreach_desk(env) as desk:
        await desk.crowd(100)
        await desk.start(per_minute="60")
        both = [each for name in "ab" for each in loops(env.database, port, tmp_path / name)]
        async with running_tasks(both, SystemClock()):
            await delay(10)
            with smtp_server(port) as inbox:
                inbox.at_message = lambda _: arrivals.append(time.monotonic())
                await inbox.wait_for(75)
    assert min(later - earlier for earlier, later in zip(arrivals, arrivals[60:], strict=False)) >= 60


async def test_100000_contacts_need_little_memory() -> None:
    """A quadratic plan fails too, because the CRM limits the time of each statement."""
    async with crm() as env, outreach_desk(env) as desk:
        for _ in range(10):
            await desk.crowd(10_000)
        await desk.sql(ANSWERS_WITH_STATISTICS)
        await desk.get()
        await desk.post("/preview", **TEXT)
        assert "Will be told 100,000" in text_of(await desk.post("/preview", **TEXT))
        await desk.start()
        tracemalloc.start()
        await waves.step(env.database)
        await waves.step(env.database)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert "Waiting 100,000" in text_of(await desk.get())
        await desk.get("/messages/1")
        assert (await desk.get("/messages/1/recipients.csv")).body.count(b"\n") == 100_001
        await desk.sql(SENT_WITHOUT_STATISTICS)
        await desk.get("/messages/1?state=failed")
        async with env.database.write(SYSTEM) as tx:
            (message,) = await outreach_messages.of_incident(tx.connection, desk.incident)
            await audience.replace_lost_recipients(tx, message["id"])
    assert peak < 5 * 2**20
