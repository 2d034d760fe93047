"""Messages that do not arrive: a refused account, bounces, sending again, and the clocks of the issue."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, crm
from tests.support.crm.mail_sender import answer, new_case, sender
from tests.support.crm.outreach import TEXT, Desk, loops, outreach_desk, text_of
from tests.support.crm.smtp_server import ADDRESS, SmtpInbox, smtp_server
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold_crm.cases import cases
from threefold_crm.clocks import answer_clocks
from threefold_crm.edge.serving_tasks import running_tasks
from threefold_crm.mail_in import filing, parser
from threefold_crm.mail_out import queue_overview
from threefold_crm.mail_out.sender import MailSender
from threefold_crm.mail_out.smtp import SmtpServer
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Row

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUERIES = RECORD_TYPES["queries"]
LIMIT = "550 5.4.5 Daily user sending limit exceeded."
BOUNCE = """\
From: MAILER-DAEMON@relay.example.net
Subject: Delivery Status Notification (Failure)
Message-ID: <{id}@relay.example.net>
Content-Type: multipart/report; report-type=delivery-status; boundary=report

--report
Content-Type: message/delivery-status

Action: failed
Final-Recipient: rfc822; {to}
Diagnostic-Code: smtp; {reason}

--report
Content-Type: message/rfc822

{original}
--report--
"""


@dataclass
class Office(Desk):
    inbox: SmtpInbox
    worker: MailSender

    async def answer_to(self, *names: str) -> None:
        for name in names:
            await answer(self.crm, await new_case(self.crm, f"{name}@example.com"))

    async def send(self, rounds: int = 1) -> list[str]:
        """Returns the states of all messages but notifications. A round ends with a pause or an empty queue."""
        for _ in range(rounds):
            while await self.worker.step():
                pass
        rows = await self.sql("SELECT state FROM crm.outgoing_mail WHERE user_id IS NULL ORDER BY created_at")
        return [row["state"] for row in rows]

    async def error(self) -> str:
        return (await self.sql("SELECT error FROM crm.mail_server"))[0]["error"]

    async def bounce(self, number: int, reason: str = "552 5.2.2 mailbox full", to: str = "", **headers: str) -> None:
        sent = self.inbox.received[number]
        original = sent.content.decode()
        for name, value in headers.items():
            original = re.sub(rf"(?im)^({name.replace('_', '-')}):\s*.*", rf"\1: {value}", original, count=1)
        text = BOUNCE.format(id=uuid4(), to=to or sent.recipients[0], reason=reason, original=original)
        async with self.crm.database.write(SYSTEM) as tx:
            await filing.file(tx, parser.parse(text.encode()), tx.now, [ADDRESS])

    async def send_failed_again(self) -> tuple[int, int]:
        async with self.crm.database.write(EMPLOYEE) as tx:
            return await queue_overview.send_failed_again(tx)

    async def clocks(self, case: Row) -> tuple[str, bool, bool]:
        """The status, whether the first response counts, and whether the resolution's clock stands still."""
        await answer_clocks.settle(self.crm.database)
        row = await self.crm.get("queries", case["id"])
        return row["status"], bool(row["first_responded_at"]), bool(row["paused_at"] or row["resolved_at"])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared() -> AsyncIterator[Desk]:
    async with crm() as running, outreach_desk(running) as desk:
        yield desk


@pytest_asyncio.fixture(loop_scope="module")
async def office(shared: Desk, tmp_path) -> AsyncIterator[Office]:
    await shared.sql("DELETE FROM crm.outgoing_mail")
    await shared.sql("UPDATE crm.contacts SET deleted_at = now() WHERE deleted_at IS NULL")
    await shared.sql("UPDATE crm.mail_server SET configured = true, error = '', outreach_from = DEFAULT")
    with smtp_server() as inbox:
        worker = sender(shared.crm.database, SmtpServer("127.0.0.1", inbox.port, "none", daily_limit=3), tmp_path)
        yield Office(shared.crm, shared.pages, shared.incident, inbox, worker)


@pytest.mark.parametrize("step", ["at_recipient", "at_message"])
async def test_a_limit_pauses_the_queue_and_nothing_expires(office: Office, step: str) -> None:
    await office.answer_to(*"abc")
    await office.sql("UPDATE crm.outgoing_mail SET expires_at = now() + interval '1 hour'")
    setattr(office.inbox, step, lambda _: LIMIT)
    await office.send()
    assert len(await office.sql("SELECT FROM crm.outgoing_mail WHERE attempts > 0")) == 1
    await office.sql("UPDATE crm.outgoing_mail SET expires_at = expires_at - interval '2 hours'")
    assert await office.send(4) == ["waiting"] * 3
    assert LIMIT in text_of(await office.pages.ask("GET", "/mail/outgoing"))
    setattr(office.inbox, step, lambda _: None)
    assert (await office.send(), len(office.inbox.received), await office.error()) == (["sent"] * 3, 3, "")


async def test_the_same_unknown_words_for_three_recipients_pause_the_queue(office: Office) -> None:
    await office.answer_to(*"abcd")
    office.inbox.at_message = lambda _: f"550 Kontingent erschoepft, id={uuid4()}"
    assert await office.send(4) == ["failed", "failed", "waiting", "waiting"]
    office.inbox.at_message = lambda _: None
    assert await office.send_failed_again() == (2, 0)
    assert (await office.send(), len(office.inbox.received)) == (["sent"] * 4, 4)


@pytest.mark.parametrize(("words", "state"), [("Relay access denied", "failed"), ("quota exceeded", "waiting")])
async def test_one_recipient_does_not_block_the_queue(office: Office, words: str, state: str) -> None:
    office.inbox.at_recipient = lambda to: f"554 <{to}>: {words}" if to.startswith("bad") else None
    await office.answer_to("bad")
    await office.send(2)
    assert await office.error() == f"the mail server answered 554 <recipient>: {words}"
    await office.answer_to(*"ab")
    assert (await office.send(), await office.error()) == ([state, "sent", "sent"], "")


async def test_sending_all_again_leaves_out_what_needs_a_decision(office: Office) -> None:
    await office.answer_to("good", "out", "doubt", "moved")
    office.inbox.at_recipient = lambda _: "552 mailbox full"
    assert await office.send() == ["failed"] * 4
    other = await office.person("Other")
    await office.person("Twin", email="OUT@example.com", do_not_contact=True)
    await office.sql("UPDATE crm.outgoing_mail SET in_doubt = to_address = 'doubt@example.com'")
    (moved,) = await office.sql("SELECT case_id FROM crm.outgoing_mail WHERE to_address = 'moved@example.com'")
    await office.crm.update("queries", await office.crm.get("queries", moved["case_id"]), contact_id=other["id"])
    office.inbox.at_recipient = lambda _: None
    for told in ("1 message is in the queue again. 3 left out", "0 messages are"):
        assert text_of(await office.pages.ask("POST", "/mail/outgoing/again")).startswith(told)
        await office.send()
    assert [each.recipients for each in office.inbox.received] == [["good@example.com"]]


async def test_sending_all_again_leaves_out_an_unknown_address_until_it_is_corrected(office: Office) -> None:
    await office.answer_to("bounced", "refused")
    office.inbox.at_recipient = lambda to: "550 No such user here" if to.startswith("refused") else None
    await office.send()
    await office.bounce(0, "550 unbekannt\nStatus: 5.1.1")
    await office.answer_to("expired")
    await office.sql("UPDATE crm.outgoing_mail SET expires_at = now(), error = '550 no such user' WHERE attempts = 0")
    assert await office.send() == ["failed"] * 3
    assert await office.send_failed_again() == (1, 2)
    await office.sql("UPDATE crm.contacts SET email = 'right@example.com' WHERE email = 'bounced@example.com'")
    assert await office.send_failed_again() == (1, 1)
    assert await office.send() == ["sent", "failed", "sent"]


async def test_an_outreach_warns_of_the_limit_and_outlasts_it(office: Office, tmp_path) -> None:
    await office.send()
    await office.crowd(3)
    assert "daily limit" not in text_of(await office.post("/preview", **TEXT))
    await office.crowd(2)
    assert "limit of 3 e-mails: at most 3 are left. Expect 2 to" in text_of(await office.post("/preview", **TEXT))
    inbox = office.inbox
    inbox.at_message = lambda _: LIMIT if len(inbox.received) >= 3 else None
    await office.start()
    async with running_tasks(loops(office.crm.database, inbox.port, tmp_path), SystemClock()):
        await until(partial(office.sql, "SELECT FROM crm.outgoing_mail WHERE attempts > 3"), "further attempts")
        progress = text_of(await office.get("/progress"))
        assert LIMIT in progress
        assert "Finished" not in progress
        inbox.at_message = lambda _: None
        await office.reaches("done")
    assert len({each.recipients[0] for each in inbox.received}) == len(inbox.received) == 5
    await office.bounce(0, LIMIT)
    assert await office.sql("SELECT FROM crm.mail_server WHERE outreach_from > now()")


async def test_a_bounce_for_a_limit_repeats_the_message_once(office: Office) -> None:
    await office.answer_to("a")
    await office.send()
    await office.bounce(0, LIMIT)
    assert await office.send() == ["waiting"]
    assert LIMIT in await office.error()
    await office.sql("UPDATE crm.outgoing_mail SET due_at = now()")
    await office.send()
    await office.bounce(0, LIMIT)
    assert (await office.send(), len(office.inbox.received), await office.error()) == (["sent"], 2, "")
    await office.bounce(1, LIMIT, to="forwarded@example.net")
    assert (await office.send(), await office.error()) == (["failed"], ""), "the limit of the recipient's provider"


@pytest.mark.parametrize("clue", ["header", "reply", "date", "none"])
async def test_a_bounce_with_another_message_id_fails_only_its_message(office: Office, clue: str) -> None:
    case = await new_case(office.crm)
    first = await answer(office.crm, case)
    await answer(office.crm, case)
    if clue == "date":
        earlier = "UPDATE crm.outgoing_mail SET created_at = now() - interval '1 hour' WHERE interaction_id = %s"
        await office.sql(earlier, first["id"])
    else:
        await office.sql("UPDATE crm.outgoing_mail SET created_at = now() + (created_at - now()) / 1000")
    office.inbox.at_message = lambda _: f"250 Ok 0102019a-00000{len(office.inbox.received)}"
    await office.send()
    headers = {"message_id": "<0102019a-000000@example.net>" if clue == "reply" else "<other@example.net>"}
    headers |= {} if clue == "header" else {"x_threefold_id": "removed"}
    await office.bounce(0, **headers)
    assert await office.send() == ["sent" if clue == "none" else "failed", "sent"]
    await office.send_failed_again()
    await office.send()
    await office.bounce(0, **headers)
    assert await office.send() == ["sent", "sent"], "a bounce of the earlier sending"


@pytest.mark.parametrize("status", ["waiting", "answered", "closed"])
async def test_the_clocks_follow_the_e_mail(office: Office, status: str) -> None:
    case = await new_case(office.crm)
    await answer(office.crm, case, status=status)
    assert await office.clocks(case) == (status, False, True)
    office.inbox.at_message = lambda _: LIMIT
    await office.send()
    assert await office.clocks(case) == ("open", False, False)
    office.inbox.at_message = lambda _: None
    await office.send()
    assert await office.clocks(case) == (status, True, True)
    await office.bounce(0)
    assert await office.clocks(case) == ("open", False, False)
    assert (await office.crm.get("queries", case["id"]))["resolution_due_at"] == case["resolution_due_at"]
    await office.send_failed_again()
    await office.send()
    assert await office.clocks(case) == (status, True, True)


@pytest.mark.parametrize("why", ["no server", "no address", "cancelled"])
async def test_an_issue_with_an_unsent_answer_is_escalated(office: Office, why: str) -> None:
    await office.sql("UPDATE crm.mail_server SET configured = %s", why != "no server")
    case = await new_case(office.crm, "" if why == "no address" else "a@example.com")
    await answer(office.crm, case, status="answered")
    if why == "cancelled":
        await office.sql("UPDATE crm.outgoing_mail SET state = 'cancelled'")
    assert await office.clocks(case) == ("open", False, False)
    await office.sql("UPDATE crm.queries SET first_response_due_at = now() WHERE id = %s", case["id"])
    async with office.crm.database.write(SYSTEM) as tx:
        assert [row["id"] for row in await cases.escalate_due(tx)] == [case["id"]]


async def test_the_clock_of_an_unsent_answer_is_paused_in_a_closed_issue(office: Office) -> None:
    await office.sql("UPDATE crm.mail_server SET configured = false")
    case = await new_case(office.crm)
    await answer(office.crm, case)
    async with office.crm.database.write(EMPLOYEE) as tx:
        clocks = await cases.clocks(tx.connection, "queries", await cases.set_status(tx, QUERIES, case["id"], "closed"))
    assert (clocks["first_response"].state, clocks["resolution"].state) == ("paused", "met")


async def test_a_late_e_mail_does_not_close_an_issue_whose_customer_wrote_again(office: Office) -> None:
    await office.sql("UPDATE crm.mail_server SET configured = false")
    case = await new_case(office.crm)
    await answer(office.crm, case, status="closed")
    message = {"query_id": case["id"], "contact_id": case["contact_id"], "body": "And another thing"}
    await office.crm.create("interactions", channel="mail", direction="in", **message)
    await office.send()
    assert await office.clocks(case) == ("open", True, False)


async def test_a_call_and_an_answer_in_the_portal_outlast_a_bounce(office: Office) -> None:
    called = await new_case(office.crm)
    contact = called["contact_id"]
    user = await office.crm.create("users", full_name="C", email="c@example.com", role="customer", contact_id=contact)
    reported = await office.crm.create(
        "queries", Actor(UserRole.CUSTOMER, user=user["id"], contact=contact), subject="x"
    )
    for number, case in enumerate((called, reported)):
        await answer(office.crm, case, status="answered")
        await office.send()
        await office.clocks(case)
        if case is called:
            await answer(office.crm, case, channel="call")
        await office.bounce(number)
        assert await office.clocks(case) == ("answered", True, True)


async def test_a_bounce_reaches_the_issue_after_a_merge_and_a_restoration(office: Office) -> None:
    merged = await new_case(office.crm)
    kept = await office.crm.create("queries", contact_id=merged["contact_id"], subject="Again")
    await answer(office.crm, merged, status="closed")
    async with office.crm.database.write(EMPLOYEE) as tx:
        await cases.merge_cases(tx, QUERIES, kept["id"], merged["id"])
    await office.send()
    assert await office.clocks(kept) == ("new", True, False)
    await office.crm.delete("queries", kept["id"])
    await office.bounce(0)
    await answer_clocks.settle(office.crm.database)
    await office.crm.restore("queries", kept["id"])
    assert await office.clocks(kept) == ("new", False, False)
