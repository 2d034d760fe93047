"""Each e-mail is sent once, although senders are killed with -9 and the database fails over."""

from __future__ import annotations

import asyncio
import random
import signal
import threading
from collections import Counter
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import psycopg
import pytest

from tests.support.crm.database import Crm, crm
from tests.support.crm.mail_sender import TIMING, answer, new_case
from tests.support.crm.smtp_server import SmtpInbox, smtp_server
from tests.support.forked import Forked
from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import Cluster
from tests.support.postgres.pair import pair
from tests.support.waiting import delay, delay_thread, outlast, until
from threefold.kernel.clock import SystemClock
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate

pytestmark = pytest.mark.slow


class Senders(ExitStack):
    """Sender processes, which are killed at the end."""

    def start(self, dsn: str, inbox: SmtpInbox, journal: Path) -> Forked:
        process = Forked(["-m", "tests.support.crm.mail_sender", dsn, str(inbox.port), journal])
        self.callback(kill, process)
        return process


def kill(process: Forked) -> None:
    if process.poll() is None:
        process.kill()
    process.wait()


def pause_first_message(inbox: SmtpInbox) -> tuple[threading.Event, threading.Event]:
    """The server holds back its answer to the first message: the events "arrived" and "go on"."""
    arrived, go_on = threading.Event(), threading.Event()

    def hold(_message) -> None:
        arrived.set()
        go_on.wait(60)

    inbox.at_message = hold
    return arrived, go_on


async def all_sent(server: Cluster) -> None:
    async def done() -> bool:
        return await server.sql("SELECT id FROM crm.outgoing_mail WHERE state <> 'sent'") == []

    await until(done, "messages still wait")


@asynccontextmanager
async def synchronous_pair():
    """A primary whose commits wait for its standby, as they wait for the stores, with three queued answers."""
    async with pair() as servers:
        with psycopg.connect(servers.primary.dsn(), autocommit=True) as connection:
            migrate(connection)
            connection.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            connection.execute("SELECT pg_reload_conf()")
        async with Database(servers.primary.dsn(), SystemClock(), size=2) as database:
            desk = Crm(servers.primary, database)
            case = await new_case(desk)
            for number in range(3):
                await answer(desk, case, f"answer {number}")
        await servers.caught_up()
        yield servers


@pytest.mark.parametrize("sender_dies", [False, True])
async def test_a_fail_over_while_the_mail_server_answers_repeats_nothing(tmp_path, sender_dies) -> None:
    async with synchronous_pair() as servers:
        with smtp_server() as inbox, Senders() as senders:
            arrived, go_on = pause_first_message(inbox)
            first = senders.start(servers.dsn(), inbox, tmp_path / "north")
            assert await asyncio.to_thread(arrived.wait, 60)
            servers.primary.server.kill()
            senders.start(servers.dsn(), inbox, tmp_path / "south")
            go_on.set()
            await until(lambda: asyncio.to_thread(lambda: any((tmp_path / "north").iterdir())), "no note is written")
            if sender_dies:
                kill(first)
                senders.start(servers.dsn(), inbox, tmp_path / "north")
            await outlast(TIMING.takeover_s + 0.5)  # an outage does not count towards the take-over
            await servers.promote()
            await all_sent(servers.standby)
        ids = Counter(each.message["Message-ID"] for each in inbox.received)
        check_invariant(sorted(ids.values()) == [1, 1, 1], f"sent: {ids}")


async def test_a_slow_answer_and_an_orderly_stop_repeat_nothing(tmp_path) -> None:
    async with crm() as desk:
        await answer(desk, await new_case(desk))
        with smtp_server() as inbox, Senders() as senders:
            arrived, go_on = pause_first_message(inbox)
            first = senders.start(desk.pg.dsn(), inbox, tmp_path / "north")
            assert await asyncio.to_thread(arrived.wait, 60)
            senders.start(desk.pg.dsn(), inbox, tmp_path / "south")
            await outlast(TIMING.takeover_s + 1.5)
            first.send_signal(signal.SIGTERM)
            await delay(0.3)
            go_on.set()
            await all_sent(desk.pg)
        assert await desk.pg.sql("SELECT attempts, in_doubt FROM crm.outgoing_mail") == [(1, False)]
        assert len(inbox.received) == 1


async def test_kills_lose_nothing_and_repeat_only_after_the_last_byte(tmp_path) -> None:
    chance, running, cut_off = random.Random(17), [], set()
    async with crm() as desk:
        case = await new_case(desk)
        for number in range(60):
            await answer(desk, case, f"answer {number}")
        with smtp_server() as inbox, Senders() as senders:

            def kill_before_the_message(_address: str) -> None:
                if chance.random() < 0.1:
                    running[-1].kill()

            def kill_before_the_answer(received) -> None:
                if chance.random() < 0.1:
                    cut_off.add(received.message["Message-ID"])
                    running[-1].kill()
                    delay_thread(0.1)

            async def restart_until_sent() -> bool:
                if not running or running[-1].poll() is not None:
                    running.append(senders.start(desk.pg.dsn(), inbox, tmp_path))
                return await desk.pg.sql("SELECT id FROM crm.outgoing_mail WHERE state <> 'sent'") == []

            inbox.at_recipient, inbox.at_message = kill_before_the_message, kill_before_the_answer
            await until(restart_until_sent, "messages still wait")
        ids = Counter(each.message["Message-ID"] for each in inbox.received)
        check_invariant(len(ids) == 60, f"{len(ids)} of 60 messages arrived")
        check_invariant({each for each, count in ids.items() if count > 1} == cut_off, f"sent: {ids}")
        assert len(running) > len(cut_off) + 1 > 2, "both kinds of kills happened"


async def test_kills_at_random_moments_with_two_senders(tmp_path) -> None:
    chance = random.Random(18)
    async with crm() as desk:
        case = await new_case(desk)
        for number in range(120):
            await answer(desk, case, f"answer {number}")
        with smtp_server() as inbox, Senders() as senders:
            running, kills = [senders.start(desk.pg.dsn(), inbox, tmp_path) for _ in range(2)], 0
            while len(inbox.received) < 100:
                await inbox.wait_for(len(inbox.received) + 1)
                await delay(chance.random() / 20)
                kill(running.pop(chance.randrange(2)))
                running.append(senders.start(desk.pg.dsn(), inbox, tmp_path))
                kills += 1
            await all_sent(desk.pg)
        ids = Counter(each.message["Message-ID"] for each in inbox.received)
        in_doubt = {row[0] for row in await desk.pg.sql("SELECT message_id FROM crm.outgoing_mail WHERE in_doubt")}
        check_invariant(len(ids) == 120, f"{len(ids)} of 120 messages arrived")
        check_invariant({each for each, count in ids.items() if count > 1} <= in_doubt, f"sent: {ids}")
        assert len(in_doubt) <= kills
