"""Filing incoming e-mail in a real PostgreSQL: threads, senders, messages of programs, repeats and erasure."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm, customer
from tests.support.crm.mail_samples import OWN, address, deliver, delivery_report, message
from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases
from threefold_crm.datalog import hash_chains
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.mail_in import filing, parser, senders, set_aside, stored_mail
from threefold_crm.mail_in.filing import Filed, MailOutcome
from threefold_crm.mail_out import identifiers
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments, merging

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUERIES = RECORD_TYPES["queries"]
PICTURE = ("screen.png", "image/png", b"\x89PNG")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Crm]:
    async with crm(wait=60) as running:
        yield running
        async with running.database.read() as connection:
            assert (await hash_chains.verify(connection)).sound


class Thread:
    """An issue that a customer opened by e-mail."""

    def __init__(self, desk: Crm) -> None:
        self.desk, self.sender, self.message_id = desk, address(), f"<{uuid4().hex}@example.com>"

    async def open(self, status: str = "new", sender: str = "") -> Thread:
        self.sender = sender or self.sender
        self.filed = await deliver(self.desk.database, message(sender=self.sender, Message_ID=self.message_id))
        self.id = self.filed.record_id
        await self.desk.update("queries", await self.desk.get("queries", self.id), status=status)
        return self

    async def reply(self, text: str = "More.", sender: str = "", **more) -> Filed:
        raw = message(text, sender=sender or self.sender, subject="Re: Printer", In_Reply_To=self.message_id, **more)
        return await deliver(self.desk.database, raw)

    async def status(self) -> str:
        return (await self.desk.get("queries", self.id))["status"]

    async def receipt_id(self) -> str:
        [(id_,)] = await self.desk.pg.sql(
            "SELECT id FROM crm.outgoing_mail WHERE case_id = %s AND purpose = 'receipt'", [self.id]
        )
        return identifiers.own_message_id(id_, 0, "example.org")


async def count(desk: Crm, rows: str, *params) -> int:
    return (await desk.pg.sql(f"SELECT count(*) FROM crm.{rows}", params or None))[0][0]


async def row_id(desk: Crm, raw: bytes):
    fingerprint = parser.parse(raw).fingerprint
    return (await desk.pg.sql("SELECT id FROM crm.incoming_mail WHERE fingerprint = %s", [fingerprint]))[0][0]


async def test_an_unknown_sender_opens_an_issue_and_waits_for_confirmation(desk: Crm) -> None:
    sender = address()
    filed = await deliver(desk.database, message(sender=f"Jörg <{sender.upper()}>", files=[PICTURE]))
    case, contact = await desk.get("queries", filed.record_id), await desk.get("contacts", filed.contact_id)
    assert (case["subject"], case["body"], case["contact_id"]) == ("Printer", "It does not work.", contact["id"])
    assert case["first_response_due_at"] is not None
    assert (contact["full_name"], contact["email"]) == ("Jörg", sender)
    assert await count(desk, "outgoing_mail WHERE to_address = %s AND purpose = 'receipt'", sender) == 1
    async with desk.database.write(SYSTEM) as tx:
        files = await attachments.of_messages(tx.connection, customer(contact["id"]), [case["id"]])
        assert [each["name"] for each in files[case["id"]]] == ["screen.png"]
        assert (await stored_mail.details_of(tx.connection, [case["id"]]))[case["id"]]["sender"] == sender
        assert (await senders.unconfirmed(tx.connection, 1))[0]["id"] == contact["id"]
        await senders.confirm(tx, contact["id"])
        assert contact["id"] not in [each["id"] for each in await senders.unconfirmed(tx.connection, 100)]


async def test_a_reply_reopens_its_issue_and_keeps_the_quotation_apart(desk: Crm) -> None:
    thread = await Thread(desk).open("closed")
    filed = await thread.reply("Still broken.\n\nOn 24 Nov 2026, Support wrote:\n> Solved?", files=[PICTURE])
    answer = await desk.get("interactions", filed.interaction_id, customer(thread.filed.contact_id))
    assert (answer["body"], answer["channel"], answer["direction"]) == ("Still broken.", "mail", "in")
    assert await thread.status() == "open"
    assert await count(desk, "attachments WHERE interaction_id = %s", answer["id"]) == 1
    assert await count(desk, "outgoing_mail WHERE to_address = %s", thread.sender) == 1
    async with desk.database.read() as connection:
        details = await stored_mail.details_of(connection, [answer["id"]])
    assert details[answer["id"]]["quoted"].endswith("> Solved?")


async def test_each_way_to_name_a_thread(desk: Crm) -> None:
    thread, other = await Thread(desk).open(), await Thread(desk).open()
    [(token,)] = await desk.pg.sql("SELECT token FROM crm.mail_tokens WHERE case_id = %s", [thread.id])
    for headers in (
        {"In_Reply_To": await thread.receipt_id(), "References": other.message_id},
        {"References": f"{other.message_id} {thread.message_id} <unknown@example.com>"},
        {"To": OWN.replace("@", f"+{token}@")},
        {"subject": f"Re: Printer [#{token}]"},
    ):
        filed = await deliver(desk.database, message(sender=thread.sender, **headers))
        assert (filed.outcome, filed.record_id) == (MailOutcome.ANSWER, thread.id), headers
    assert (
        await deliver(desk.database, message(sender=thread.sender, subject="Re: Printer"))
    ).outcome is MailOutcome.ISSUE


async def test_a_reply_follows_a_merge_and_replaces_a_deleted_issue(desk: Crm) -> None:
    kept = await Thread(desk).open()
    merged = await Thread(desk).open(sender=kept.sender)
    async with desk.database.write(SYSTEM) as tx:
        await cases.merge_cases(tx, QUERIES, kept.id, merged.id)
    assert (await merged.reply()).record_id == kept.id
    await desk.delete("queries", kept.id)
    assert (await kept.reply()).outcome is MailOutcome.ISSUE


@pytest.mark.parametrize("email", ["keep", "drop"])
async def test_both_addresses_of_merged_contacts_belong_to_the_customer(desk: Crm, email: str) -> None:
    kept, dropped = await Thread(desk).open(), await Thread(desk).open()
    async with desk.database.write(SYSTEM) as tx:
        ids = kept.filed.contact_id, dropped.filed.contact_id
        await merging.merge(tx, RECORD_TYPES["contacts"], *ids, {"email": email})
    assert [(await each.reply()).outcome for each in (kept, dropped)] == [MailOutcome.ANSWER] * 2


@pytest.mark.parametrize("is_employee", [False, True])
async def test_the_customer_sees_nothing_of_other_senders(desk: Crm, is_employee: bool) -> None:
    thread, sender = await Thread(desk).open("closed"), address()
    if is_employee:
        await desk.create("users", full_name="Emil", email=sender, role="employee")
    filed = await thread.reply("Between us.", sender, files=[PICTURE])
    assert (filed.outcome, filed.record_id) == (MailOutcome.NOTE, thread.id)
    assert ("employee's address" if is_employee else "not come from the customer") in filed.warning
    assert await thread.status() == ("closed" if is_employee else "open")
    with pytest.raises(NotFound):
        await desk.get("interactions", filed.interaction_id, customer(thread.filed.contact_id))
    async with desk.database.read() as connection:
        assert await attachments.of(connection, customer(thread.filed.contact_id), QUERIES, thread.id) == []
    assert await count(desk, "outgoing_mail WHERE to_address IN (%s, %s)", thread.sender, sender) == 1  # the receipt
    assert await count(desk, "contacts WHERE email = %s", sender) == (not is_employee)
    assert (await deliver(desk.database, message(sender=sender))).category == ("employee" if is_employee else "")


async def test_one_message_makes_one_entry(desk: Crm) -> None:
    sender = address()
    same_id = [message(text, sender=sender, Message_ID="<same@example.com>") for text in ("First", "Second")]
    messages = [*same_id, message(sender=sender, Message_ID=None)]
    results = await asyncio.gather(*(deliver(desk.database, raw) for raw in messages * 3))
    assert sum(not each.repeated for each in results) == len({each.record_id for each in results}) == 3
    assert await count(desk, "contacts WHERE email = %s", sender) == 1


async def test_messages_of_programs_change_nothing_and_get_no_answer(desk: Crm) -> None:
    thread = await Thread(desk).open("closed")
    tables = ("outgoing_mail", "interactions", "queries", "contacts")
    before = [await count(desk, each) for each in tables]
    results = [
        await thread.reply(Auto_Submitted="auto-replied"),
        await thread.reply(Precedence="list"),
        await thread.reply(Message_ID=await thread.receipt_id()),
        await thread.reply(sender=OWN.replace("@", "+x@")),
    ]
    assert [each.category for each in results] == ["automatic", "bulk", "loop", "loop"]
    assert {(each.outcome, each.record_id) for each in results} == {(MailOutcome.SET_ASIDE, thread.id)}
    assert (await thread.status(), [await count(desk, each) for each in tables]) == ("closed", before)


async def test_a_bounce_marks_the_message_as_failed_and_a_delay_does_not(desk: Crm) -> None:
    thread = await Thread(desk).open()
    for action, failed in (("delayed", 0), ("failed", 1)):
        filed = await deliver(desk.database, delivery_report(await thread.receipt_id(), thread.sender, action))
        assert (filed.outcome, filed.record_id) == (MailOutcome.SET_ASIDE, thread.id)
        rows = "outgoing_mail WHERE case_id = %s AND state = 'failed' AND error LIKE '%%User unknown'"
        assert await count(desk, rows, thread.id) == failed


async def test_receipts_and_messages_of_one_sender_are_limited(desk: Crm) -> None:
    sender, now = address(), datetime.now(UTC)
    results = [await deliver(desk.database, message(sender=sender)) for _ in range(filing.MAX_MESSAGES + 1)]
    assert [each.category for each in results] == [""] * filing.MAX_MESSAGES + ["flood"]
    assert await count(desk, "outgoing_mail WHERE to_address = %s", sender) == filing.MAX_RECEIPTS
    waited = await deliver(desk.database, message(sender=sender), arrived_at=now - timedelta(hours=1))
    assert waited.outcome is MailOutcome.ISSUE
    assert not (await deliver(desk.database, message(), arrived_at=now - timedelta(days=2))).receipt


async def test_a_message_that_was_set_aside_is_filed_once_on_request(desk: Crm) -> None:
    sender = address()
    raw = message(sender=OWN, Reply_To=f"Carla <{sender}>", files=[PICTURE], Auto_Submitted="auto-generated")
    await deliver(desk.database, raw)
    id_ = await row_id(desk, raw)
    async with desk.database.write(SYSTEM) as tx:
        assert await set_aside.dismiss(tx, [id_]) == 1
        filed = await set_aside.file_anyway(tx, id_)
        with pytest.raises(Conflict):
            await set_aside.file_anyway(tx, id_)
    assert (await desk.get("contacts", filed.contact_id))["email"] == sender
    assert await count(desk, "attachments WHERE record_id = %s", filed.record_id) == 1
    assert await count(desk, "outgoing_mail WHERE to_address = %s", sender) == 0
    assert (await deliver(desk.database, raw)).record_id == filed.record_id


async def test_only_the_source_of_a_message_dismissed_long_ago_is_dropped(desk: Crm) -> None:
    old, recent = message(Precedence="bulk"), message(Precedence="bulk")
    for raw in (old, recent):
        await deliver(desk.database, raw)
        async with desk.database.write(SYSTEM) as tx:
            await set_aside.dismiss(tx, [id_ := await row_id(desk, raw)])
        if raw is old:
            await desk.pg.sql("UPDATE crm.incoming_mail SET dismissed_at = '2020-01-01' WHERE id = %s", [id_])
    async with desk.database.read() as connection:
        assert await stored_mail.source_of(connection, await row_id(desk, recent)) == recent
        with pytest.raises(NotFound):
            await stored_mail.source_of(connection, await row_id(desk, old))


async def test_a_message_that_the_database_refuses_is_kept_without_partial_records(desk: Crm) -> None:
    await desk.pg.sql("ALTER TABLE crm.queries ADD CHECK (subject <> 'Refused')")
    sender = address()
    filed = await deliver(desk.database, message(sender=sender, subject="Refused"))
    assert (filed.outcome, filed.category) == (MailOutcome.SET_ASIDE, "unreadable")
    assert await count(desk, "contacts WHERE email = %s", sender) == 0
    assert await count(desk, "incoming_mail WHERE sender = %s AND raw IS NOT NULL", sender) == 1


async def test_an_erased_person_does_not_come_back(desk: Crm, tmp_path: Path) -> None:
    sender, ledger, other = address(), ErasureLedger(tmp_path / "ledger"), await Thread(desk).open()
    messages = [
        message(sender=sender),
        message(sender=sender, Auto_Submitted="auto-replied"),
        message(f"Me too\n\n> {sender}", sender=sender, In_Reply_To=other.message_id, files=[PICTURE]),
        delivery_report("<unknown@example.org>", sender),
    ]
    results = [await deliver(desk.database, raw) for raw in messages]
    async with desk.database.write(SYSTEM) as tx:
        await erasure.erase(tx, results[0].contact_id, "on request", ledger)
    assert await count(desk, "attachments WHERE record_id = %s", other.id) == 0
    for _ in ("as it is", "after a recovery that lost the rows"):
        results = [await deliver(desk.database, raw, erased=ledger.messages()) for raw in messages]
        assert {each.outcome for each in results} == {MailOutcome.ERASED}
        assert await count(desk, "contacts WHERE email = %s", sender) == 0
        traces = "incoming_mail m WHERE strpos(m::text || coalesce(encode(raw, 'escape'), ''), %s) > 0"
        assert await count(desk, traces, sender) == 0
        await desk.pg.sql("DELETE FROM crm.incoming_mail WHERE outcome = 'erased'")


@pytest.mark.parametrize("form", [OWN, "shop@example.org", "WordPress <wordpress@example.net>"])
async def test_each_user_of_a_contact_form_is_a_customer(desk: Crm, form: str) -> None:
    for sender in (address(), address()):
        filed = await deliver(desk.database, message(sender=form, Reply_To=f"Carla <{sender}>"))
        assert (filed.outcome, filed.receipt) == (MailOutcome.ISSUE, False)
        assert (await desk.get("contacts", filed.contact_id))["email"] == sender


async def test_reply_to_does_not_turn_a_person_into_the_customer(desk: Crm) -> None:
    thread = await Thread(desk).open()
    await desk.create("users", full_name="Erna", email="erna@example.org", role="employee")
    for sender in ("erna@example.org", "colleague@example.org", address()):
        assert (await thread.reply(sender=sender, Reply_To=thread.sender)).outcome is MailOutcome.NOTE
    filed = await deliver(desk.database, message(sender="erna@example.org", Reply_To=thread.sender))
    assert filed.category == "employee"


async def test_a_domain_with_accents_is_the_same_in_both_spellings(desk: Crm) -> None:
    for name, stored_as, sent_as in (("a", "müller", "xn--mller-kva"), ("b", "xn--mller-kva", "müller")):
        contact = await desk.create("contacts", full_name="Jörg", email=f"{name}@{stored_as}.example")
        filed = await deliver(desk.database, f"From: {name}@{sent_as}.example\n\nText".encode())
        assert filed.contact_id == contact["id"]


async def test_the_token_of_a_deleted_issue_does_not_hide_that_of_its_successor(desk: Crm) -> None:
    thread, subject = await Thread(desk).open(), "Re: Printer"
    await desk.delete("queries", thread.id)
    filed = thread.filed
    for outcome in (MailOutcome.ISSUE, MailOutcome.ANSWER):
        [(token,)] = await desk.pg.sql("SELECT token FROM crm.mail_tokens WHERE case_id = %s", [filed.record_id])
        subject += f" [#{token}]"
        filed = await deliver(desk.database, message(sender=thread.sender, subject=subject))
        assert filed.outcome is outcome


async def test_files_keep_their_order(desk: Crm) -> None:
    files = [(f"page {number}.png", "image/png", b"x") for number in range(12)]
    filed = await deliver(desk.database, message(files=files))
    async with desk.database.read() as connection:
        found = await attachments.of(connection, SYSTEM, QUERIES, filed.record_id)
    assert [each["name"] for each in found] == [each[0] for each in files]


async def test_an_erasure_reaches_notifications_and_forwarded_messages(desk: Crm, tmp_path: Path) -> None:
    thread, sender, employee = await Thread(desk).open(), address(), address()
    user = await desk.create("users", full_name="Nora", email=employee, role="employee")
    await desk.pg.sql("INSERT INTO crm.notification_choices VALUES ('note', %s, true, true)", [user["id"]])
    await desk.update("queries", await desk.get("queries", thread.id), assignee_id=user["id"])
    filed = await thread.reply("I live in Secret Street.", sender)
    await deliver(desk.database, message(f"From: {sender}\n\nSecret Street", sender=employee, subject="Fwd: Printer"))
    traces = ("outgoing_mail WHERE body ~ 'Secret Street'", "incoming_mail WHERE preview ~ 'Secret Street'")
    assert [await count(desk, each) for each in traces] == [1, 1]
    async with desk.database.write(SYSTEM) as tx:
        await erasure.erase(tx, filed.contact_id, "on request", ErasureLedger(tmp_path / "ledger"))
    assert [await count(desk, each) for each in traces] == [0, 0]
