"""Outgoing mail with a real PostgreSQL and a real SMTP server: each state, and what an employee is told."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from aiosmtpd.smtp import AuthResult

from tests.support.crm.database import EMPLOYEE, Crm, crm
from tests.support.crm.mail_sender import answer, new_case, sender
from tests.support.crm.smtp_server import CUT_OFF, smtp_server
from tests.support.invariant import check_invariant
from tests.support.monitoring.receivers import tls_context
from tests.support.ports import free_port
from threefold_crm.cases import cases
from threefold_crm.mail_out import mail_queue, queue_overview, threads, transitions
from threefold_crm.mail_out.smtp import SmtpServer
from threefold_crm.model.crm_errors import Conflict, NotSaved
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments, merging

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUERIES = RECORD_TYPES["queries"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def desk(shared: Crm) -> Crm:
    await shared.pg.sql("DELETE FROM crm.outgoing_mail")
    await shared.pg.sql("UPDATE crm.mail_server SET configured = false, error = ''")
    return shared


async def state_of(desk: Crm, interaction) -> str | None:
    async with desk.database.read() as connection:
        found = await cases.mail_sent_for(connection, [interaction["id"]])
    return found[interaction["id"]][0]["delivery"].text if found else None


async def toast_of(desk: Crm, interaction) -> str:
    async with desk.database.write(EMPLOYEE) as tx:
        return await mail_queue.describe_answer(tx, interaction)


async def send_all(desk: Crm, server, journal) -> None:
    """Send everything, also what waits for its next attempt."""
    await desk.pg.sql("UPDATE crm.outgoing_mail SET due_at = now() WHERE state = 'waiting'")
    worker = sender(desk.database, server, journal)
    while await worker.step():
        pass


async def act(desk: Crm, action) -> None:
    async with desk.database.write(EMPLOYEE) as tx:
        await action(tx, (await desk.pg.sql("SELECT id FROM crm.outgoing_mail"))[0][0])


async def test_an_answer_waits_for_a_mail_server_and_is_sent_with_its_files(desk, tmp_path) -> None:
    case = await new_case(desk)
    async with desk.database.write(EMPLOYEE) as tx:
        await threads.remember(tx, "first@example.com", "queries", case["id"])
        row = await cases.answer(tx, QUERIES, case["id"], "Grüße\n.\n.hidden")
        await attachments.put(tx, QUERIES, case["id"], "a.bin", "", bytes(range(256)) * 4000, interaction=row["id"])
        await attachments.put(tx, QUERIES, case["id"], "not of the answer", "", b"x")
    assert await state_of(desk, row) == "Not sent: no mail server configured"
    assert await toast_of(desk, row) == "Answer saved, but not sent: no mail server configured."
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)
        await send_all(desk, inbox.port, tmp_path)
    (received,) = inbox.received
    message = received.message
    assert received.recipients == ["carla@example.com"]
    assert message.get_body(("plain",)).get_content().startswith("Grüße\r\n.\r\n.hidden")
    assert [each.get_content() for each in message.iter_attachments()] == [bytes(range(256)) * 4000]
    assert message["In-Reply-To"] == "<first@example.com>"
    assert await state_of(desk, row) == "Sent"
    assert list(tmp_path.iterdir()) == []
    async with desk.database.read() as connection:
        key = ("queries", case["id"])
        assert await threads.case_of_messages(connection, ["<other@x>", message["Message-ID"]]) == key
        assert await threads.case_of_token(connection, [f"AW: {message['Subject']}"]) == key
        assert await threads.case_of_token(connection, ["[#0000000000]"]) is None


async def test_only_a_committed_public_answer_by_mail_is_queued(desk) -> None:
    case = await new_case(desk)
    for options in ({"internal": True}, {"channel": "call"}):
        assert await state_of(desk, await answer(desk, case, **options)) is None
    with pytest.raises(Exception, match="invalid"):
        await answer(desk, case, status="no such status")
    assert await desk.pg.sql("SELECT id FROM crm.outgoing_mail") == []


async def test_a_customer_without_an_address_gets_the_answer_when_one_is_added(desk, tmp_path) -> None:
    case = await new_case(desk, email="")
    row = await answer(desk, case)
    assert await state_of(desk, row) == "Not sent: the customer has no e-mail address"
    with pytest.raises(Conflict):
        await act(desk, queue_overview.send_again)
    await desk.update("contacts", await desk.get("contacts", case["contact_id"]), email="new@example.com")
    await act(desk, queue_overview.send_again)
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)
    assert [each.recipients for each in inbox.received] == [["new@example.com"]]


@pytest.mark.parametrize("step", ["at_recipient", "at_message"])
async def test_refusals_are_shown_and_only_temporary_ones_are_repeated(desk, tmp_path, step) -> None:
    first, second = await answer(desk, await new_case(desk)), await answer(desk, await new_case(desk))
    replies = ["451 try later", "550 no such user"]
    with smtp_server() as inbox:
        setattr(inbox, step, lambda _: replies.pop(0) if replies else None)
        await send_all(desk, inbox.port, tmp_path)
        assert await state_of(desk, first) == "Not sent yet: the mail server answered 451 try later"
        assert await state_of(desk, second) == "Delivery failed: the mail server answered 550 no such user"
        assert not await sender(desk.database, inbox.port, tmp_path).step(), "the next attempt is not due"
        assert inbox.received == []
        await send_all(desk, inbox.port, tmp_path)
    assert (len(inbox.received), await state_of(desk, first)) == (1, "Sent")


async def test_a_message_without_an_answer_is_repeated_under_its_message_id(desk, tmp_path) -> None:
    row, replies = await answer(desk, await new_case(desk)), [CUT_OFF]
    with smtp_server() as inbox:
        inbox.at_message = lambda _: replies.pop() if replies else None
        await send_all(desk, inbox.port, tmp_path)
        assert (await state_of(desk, row)).startswith("Not sent yet: the mail server did not confirm the message")
        await send_all(desk, inbox.port, tmp_path)
    first, second = (each.message["Message-ID"] for each in inbox.received)
    assert first == second
    assert await state_of(desk, row) == "Sent, possibly twice"


async def test_a_bounce_fails_the_message_and_a_resend_has_a_new_message_id(desk, tmp_path) -> None:
    row = await answer(desk, await new_case(desk))
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)
        for expected in ("Delivery failed: mailbox full", "Sent"):  # the second time, the bounce is an old one
            async with desk.database.write(SYSTEM) as tx:
                assert await mail_queue.mark_bounced(tx, inbox.received[0].message["Message-ID"], "mailbox\nfull")
                assert not await mail_queue.mark_bounced(tx, "<other@example.com>", "")
            assert await state_of(desk, row) == expected
            if expected != "Sent":
                await act(desk, queue_overview.send_again)
                await send_all(desk, inbox.port, tmp_path)
    assert len({each.message["Message-ID"] for each in inbox.received}) == 2


async def test_tls_is_verified_and_a_failed_server_keeps_messages_waiting(desk, tmp_path) -> None:
    row, pem = await answer(desk, await new_case(desk)), tmp_path / "mail.pem"

    def check_login(server, session, envelope, mechanism, login) -> AuthResult:
        return AuthResult(success=tuple(login) == (b"crm", "gehe1m-ü".encode()), handled=False)

    options = {"tls_context": tls_context(pem), "authenticator": check_login, "auth_required": True}
    with smtp_server(**options) as inbox, smtp_server() as plain:
        for server, reason in (
            (SmtpServer("127.0.0.1", free_port(), "none"), "connection refused"),
            (SmtpServer("127.0.0.1", plain.port, "starttls"), "does not offer STARTTLS; set smtp_tls"),
            (SmtpServer("127.0.0.1", inbox.port, "starttls"), "certificate is not trusted"),
            (SmtpServer("127.0.0.1", inbox.port, "starttls", pem), "does not take mail from support@example.org: 530"),
            (SmtpServer("127.0.0.1", inbox.port, "starttls", pem, "crm", lambda: "wrong"), "login was rejected"),
        ):
            await send_all(desk, server, tmp_path)
            assert (await state_of(desk, row)).startswith("Not sent yet: ")
            assert reason in await state_of(desk, row)
        await send_all(desk, SmtpServer("127.0.0.1", inbox.port, "starttls", pem, "crm", lambda: "gehe1m-ü"), tmp_path)
    assert (len(inbox.received), plain.received, await state_of(desk, row)) == (1, [], "Sent")
    assert await desk.pg.sql("SELECT error FROM crm.mail_server") == [("",)]


async def test_a_message_over_the_servers_limit_fails_with_both_sizes(desk, tmp_path) -> None:
    case = await new_case(desk)
    row = await answer(desk, case)
    async with desk.database.write(EMPLOYEE) as tx:
        await attachments.put(tx, QUERIES, case["id"], "a.bin", "", b"x" * 900_000, interaction=row["id"])
    with smtp_server(data_size_limit=1_000_000) as inbox:
        await send_all(desk, inbox.port, tmp_path)
    assert (await state_of(desk, row)).endswith("has 1.2 MB with its files; the mail server takes 1.0 MB")


async def test_withdrawn_cancelled_and_old_answers_are_not_sent(desk, tmp_path) -> None:
    case = await new_case(desk)
    cancelled = await answer(desk, case)
    await act(desk, queue_overview.cancel)
    deleted, internal, old = [await answer(desk, case) for _ in range(3)]
    await desk.delete("interactions", deleted["id"])
    await desk.update("interactions", internal, internal=True)
    await desk.pg.sql("UPDATE crm.outgoing_mail SET expires_at = now() WHERE interaction_id = %s", (old["id"],))
    async with desk.database.write(SYSTEM) as tx:
        await transitions.expire(tx)
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)
    assert inbox.received == []
    assert await state_of(desk, cancelled) == "Not sent: cancelled by Emma"
    assert await state_of(desk, internal) == "Not sent: the answer was deleted, changed or made internal"
    assert await state_of(desk, old) == "Delivery failed: no mail server configured"


async def test_the_last_byte_waits_until_the_claim_is_saved(desk, tmp_path) -> None:
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)  # records the server, so that the claim is the first commit to wait
        await answer(desk, await new_case(desk))
        await desk.pg.set(synchronous_standby_names="absent")
        try:
            sending = asyncio.create_task(sender(desk.database, inbox.port, tmp_path).step())
            await desk.pg.until_waiting("SyncRep")
            await desk.pg.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            with pytest.raises(NotSaved):
                await sending
        finally:
            await desk.pg.set(synchronous_standby_names="")
    check_invariant(not inbox.received, "an e-mail was sent without a saved claim")
    assert await desk.pg.sql("SELECT state FROM crm.outgoing_mail") == [("sending",)]


async def test_of_two_senders_with_the_same_message_only_one_sends_the_last_byte(desk, tmp_path) -> None:
    await answer(desk, await new_case(desk))
    loop, second_started = asyncio.get_running_loop(), []

    def overtake(_address: str) -> None:
        """The first sender stalls for longer than its lease."""
        if not second_started:
            second_started.append(True)
            asyncio.run_coroutine_threadsafe(send_all(desk, inbox.port, tmp_path), loop).result(30)

    with smtp_server() as inbox:
        inbox.at_recipient = overtake
        await send_all(desk, inbox.port, tmp_path)
    assert second_started
    assert len(inbox.received) == 1


async def test_a_waiting_answer_goes_to_the_corrected_address(desk, tmp_path) -> None:
    case = await new_case(desk, email="mistyped@example.com")
    await answer(desk, case)
    await desk.update("contacts", await desk.get("contacts", case["contact_id"]), email="right@example.com")
    with smtp_server() as inbox:
        inbox.at_recipient = lambda address: "450 unknown domain" if address.startswith("mistyped") else None
        await send_all(desk, inbox.port, tmp_path)
    assert [each.recipients for each in inbox.received] == [["right@example.com"]]


@pytest.mark.parametrize("moment", ["waiting", "in transfer"])
async def test_the_former_customer_of_an_issue_gets_nothing(desk, tmp_path, moment) -> None:
    case, loop = await new_case(desk), asyncio.get_running_loop()
    other = await desk.create("contacts", full_name="Otto Other", email="otto@example.com")
    row = await answer(desk, case)

    async def change() -> None:
        await desk.update("queries", await desk.get("queries", case["id"]), contact_id=other["id"])

    with smtp_server() as inbox:
        if moment == "waiting":
            await change()
        else:
            inbox.at_recipient = lambda _: asyncio.run_coroutine_threadsafe(change(), loop).result(30)
        await send_all(desk, inbox.port, tmp_path)
        assert inbox.received == []
        assert await state_of(desk, row) == "Delivery failed: the issue has another customer now"
        await act(desk, queue_overview.send_again)
        await send_all(desk, inbox.port, tmp_path)
    assert [each.message["To"] for each in inbox.received] == ["Otto Other <otto@example.com>"]
    assert await desk.pg.sql("SELECT contact_id FROM crm.outgoing_mail") == [(other["id"],)]


async def test_merges_do_not_stop_an_answer(desk, tmp_path) -> None:
    case, kept = await new_case(desk), await new_case(desk, email="second@example.com")
    await answer(desk, case)
    async with desk.database.write(SYSTEM) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], kept["contact_id"], case["contact_id"], {})
        await cases.merge_cases(tx, QUERIES, kept["id"], case["id"])
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)
    assert [each.recipients for each in inbox.received] == [["second@example.com"]]


async def test_nothing_is_sent_for_a_deleted_issue_or_to_a_former_employee(desk, tmp_path) -> None:
    case = await new_case(desk)
    user = await desk.create("users", full_name="Fred Former", email="fred@example.org", role="employee")
    await desk.update("queries", case, assignee_id=user["id"])
    await answer(desk, case)
    async with desk.database.write(SYSTEM) as tx:
        await mail_queue.send_receipt(tx, "queries", case)
    await desk.update("users", user, active=False)
    await desk.delete("queries", case["id"])
    with smtp_server() as inbox:
        await send_all(desk, inbox.port, tmp_path)
    assert inbox.received == []
    assert await desk.pg.sql("SELECT state FROM crm.outgoing_mail") == [("cancelled",)] * 3


async def test_a_cancelled_message_may_have_arrived_after_an_attempt_without_an_answer(desk, tmp_path) -> None:
    row = await answer(desk, await new_case(desk))
    with smtp_server() as inbox:
        inbox.at_message = lambda _: CUT_OFF
        await send_all(desk, inbox.port, tmp_path)
    await act(desk, queue_overview.cancel)
    assert await state_of(desk, row) == "Possibly sent, and not repeated: cancelled by Emma"
