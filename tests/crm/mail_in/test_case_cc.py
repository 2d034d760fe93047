"""Reply-To and Cc, with a real PostgreSQL and a real SMTP server: who gets an answer, and who must not."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.api_world import api
from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.crm.mail_samples import OWN, address, deliver, delivery_report, message
from tests.support.crm.mail_sender import sender
from tests.support.crm.smtp_server import smtp_server
from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases, own_cases
from threefold_crm.clocks import answer_clocks
from threefold_crm.mail_in import set_aside
from threefold_crm.mail_in.filing import Filed, MailOutcome
from threefold_crm.mail_out import attempts, case_cc, queue_overview
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import merging

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUERIES = RECORD_TYPES["queries"]
PIET = "piet@example.com"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Crm]:
    async with crm(wait=60) as running:
        await running.create("users", full_name="Emil", email="emil@example.net", role="employee")
        yield running


class Issue:
    def __init__(self, desk: Crm, sender: str = "") -> None:
        self.desk, self.sender, self.message_id = desk, sender or address(), f"<{uuid4().hex}@example.com>"

    async def open(self, **headers) -> Issue:
        filed = await deliver(self.desk.database, message(sender=self.sender, Message_ID=self.message_id, **headers))
        self.id, self.contact = filed.record_id, filed.contact_id
        await self.desk.pg.sql("DELETE FROM crm.outgoing_mail WHERE purpose = 'receipt'")
        return self

    async def reply(self, sender: str, **headers) -> Filed:
        return await deliver(self.desk.database, message(sender=sender, In_Reply_To=self.message_id, **headers))

    async def recipients(self) -> tuple[str, list[str], list[str]]:
        case = await self.desk.get("queries", self.id)
        async with self.desk.database.read() as connection:
            found = await cases.recipients(connection, case)
        return found["to"], found["cc"], found["suggested"]

    async def change(self, add=(), remove=()) -> None:
        async with self.desk.database.write(EMPLOYEE) as tx:
            await cases.change_cc(tx, QUERIES, self.id, add, remove)

    async def answer(self, *shown: str, added=(), **options) -> None:
        async with self.desk.database.write(EMPLOYEE) as tx:
            self.last = (await cases.answer(tx, QUERIES, self.id, "Here it is.", **options))["id"]
            await case_cc.send(tx, self.last, shown=shown, added=added)

    async def sent(self) -> dict:
        async with self.desk.database.read() as connection:
            return {row["to_address"]: row for row in (await cases.mail_sent_for(connection, [self.last]))[self.last]}


async def send_all(desk: Crm, journal: Path, refused: str = "") -> dict:
    """The messages that the server took, by their recipient. Each recipient gets one."""
    with smtp_server() as inbox:
        inbox.at_recipient = lambda to: "550 5.1.1 user unknown" if to == refused else None
        worker = sender(desk.database, inbox.port, journal)
        while await worker.step():
            pass
    found = {to: each.message for each in inbox.received for to in each.recipients}
    assert len(found) == len(inbox.received)
    return found


async def test_a_colleague_gets_a_copy_and_replies_without_access_to_the_portal(desk: Crm, tmp_path: Path) -> None:
    issue = await Issue(desk).open(Cc=f"Piet <{PIET}>")
    await issue.answer(PIET, internal=True)
    await issue.answer(PIET, channel="call")
    await issue.answer(PIET, added=[issue.sender.upper(), PIET])
    sent = await send_all(desk, tmp_path)
    assert sent.keys() == {issue.sender, PIET}
    for to, mail in sent.items():
        assert (mail["To"].addresses[0].addr_spec, mail["Cc"], mail["Auto-Submitted"]) == (issue.sender, PIET, None)
        assert ("/cases/" in mail.get_body(("plain",)).get_content()) == (to != PIET)
    filed = await deliver(desk.database, message(sender=PIET, In_Reply_To=sent[PIET]["Message-ID"], Cc=address()))
    assert (filed.outcome, filed.record_id, filed.warning) == (MailOutcome.ANSWER, issue.id, "")
    await issue.reply(issue.sender)
    assert await issue.recipients() == (issue.sender, [PIET], [])
    async with desk.database.read() as connection:
        said = await own_cases.conversation(connection, customer(issue.contact), QUERIES, issue.id)
    assert [each["sender"] for each in said[-2:]] == [PIET, None]
    for kind, id_ in (("queries", issue.id), ("interactions", issue.last)):
        with pytest.raises(NotFound):
            await desk.get(kind, id_, customer(filed.contact_id))


async def test_a_failed_copy_leaves_the_other_messages_alone(desk: Crm, tmp_path: Path) -> None:
    issue, gone = await Issue(desk).open(), address()
    await issue.answer(added=[PIET, gone, OWN, "a(b@example.com"])
    sent = await send_all(desk, tmp_path, refused=gone)
    assert sent.keys() == {issue.sender, PIET}
    await deliver(desk.database, delivery_report(sent[PIET]["Message-ID"], PIET))
    rows = await issue.sent()
    assert [row["state"] for row in rows.values()] == ["sent", *["failed"] * 4]
    await answer_clocks.settle(desk.database)
    assert (await desk.get("queries", issue.id))["first_responded_at"] is not None
    async with desk.database.write(EMPLOYEE) as tx:
        await queue_overview.send_again(tx, rows[gone]["id"])
    assert (await send_all(desk, tmp_path)).keys() == {gone}


async def test_no_copy_goes_to_an_address_that_has_opted_out(desk: Crm, tmp_path: Path) -> None:
    emails = ["out@müller.example", *(address() for _ in range(4))]
    _, binned, kept, late, dropped = [
        await desk.create("contacts", full_name="Out", email=email, do_not_contact=place < 3)
        for place, email in enumerate(emails)
    ]
    await desk.delete("contacts", binned["id"])
    async with desk.database.write(EMPLOYEE) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], kept["id"], dropped["id"], {})
    issue = await Issue(desk).open()
    await issue.answer(added=["Out@xn--mller-kva.example", *emails[1:]])
    await desk.update("contacts", late, do_not_contact=True)
    assert (await send_all(desk, tmp_path)).keys() == {issue.sender}
    rows = await issue.sent()
    assert [row["error"] for row in rows.values()] == ["", *[case_cc.OPTED_OUT] * 5]
    with pytest.raises(Conflict, match="opted out"):
        async with desk.database.write(EMPLOYEE) as tx:
            await queue_overview.send_again(tx, rows[late["email"]]["id"])


async def test_a_removed_or_unseen_address_gets_nothing(desk: Crm, tmp_path: Path) -> None:
    issue, unseen = await Issue(desk).open(Cc=PIET), address()
    await issue.reply(issue.sender, Cc=unseen)
    await issue.answer(PIET)
    await issue.change(remove=[PIET])
    assert (await send_all(desk, tmp_path)).keys() == {issue.sender}
    await issue.reply(issue.sender, Cc=PIET)
    for stranger in (PIET, address(), "no-reply@example.net"):
        assert (await issue.reply(stranger, Cc=address(), Reply_To=issue.sender)).outcome is MailOutcome.NOTE
    assert await issue.recipients() == (issue.sender, [unseen], [PIET])


async def test_the_cc_stays_with_its_customer_and_its_issue(desk: Crm, tmp_path: Path) -> None:
    kept, issue = await Issue(desk).open(), await Issue(desk).open(Cc=PIET)
    async with desk.database.write(EMPLOYEE) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], kept.contact, issue.contact, {})
    assert await issue.recipients() == (kept.sender, [PIET], [])
    async with desk.database.write(EMPLOYEE) as tx:
        await cases.merge_cases(tx, QUERIES, kept.id, issue.id)
    assert await kept.recipients() == (kept.sender, [], [PIET])
    await kept.answer(added=[PIET])
    other = await desk.create("contacts", full_name="Other", email=address())
    await desk.update("queries", await desk.get("queries", kept.id), contact_id=other["id"])
    assert await kept.recipients() == (other["email"], [], [])
    assert await send_all(desk, tmp_path) == {}
    assert (await kept.sent())[PIET]["error"] == attempts.OTHER_CUSTOMER
    assert (await kept.reply(PIET)).outcome is MailOutcome.NOTE


@pytest.mark.parametrize(
    ("headers", "suggested"),
    [
        ({"To": f"{PIET}, {OWN.upper()}", "Cc": "support+x@example.org, no-reply@example.com"}, []),
        ({"To": PIET, "Cc": "info@example.org, emil@example.net"}, ["emil@example.net", "info@example.org"]),
        ({"To": f"help@brand.example, {PIET}", "X_Original_To": "help@brand.example"}, []),
        ({"To": "help@brand.example", "Cc": PIET}, ["help@brand.example"]),
        ({"Reply_To": PIET}, []),
    ],
)
async def test_our_own_addresses_stay_out_of_cc(desk: Crm, headers: dict, suggested: list[str]) -> None:
    issue = await Issue(desk).open(**headers)
    assert await issue.recipients() == (issue.sender, [PIET], suggested)


async def test_the_cc_is_limited(desk: Crm) -> None:
    many = [address() for _ in range(case_cc.MAX_COPIES + 1)]
    issue = await Issue(desk).open(Cc=", ".join(many))
    assert (await issue.recipients())[1] == []
    await issue.change(many[1:])
    with pytest.raises(Conflict, match="at most 20"):
        await issue.change(many[:1])


async def test_the_users_of_a_form_service_stay_apart(desk: Crm) -> None:
    mailer, hanna, other = "mailer@forms.example.net", address(), address()
    issue = await Issue(desk, mailer).open(Reply_To=f"Hanna <{hanna}>", Cc=PIET)
    assert await issue.recipients() == (hanna, [], [PIET])
    threaded = await issue.reply(mailer, Reply_To=other)
    assert threaded.outcome is MailOutcome.ISSUE
    assert (await desk.get("contacts", threaded.contact_id))["email"] == other
    assert (await issue.reply(mailer, Reply_To=hanna, Cc=address())).outcome is MailOutcome.ANSWER
    assert (await issue.recipients())[1] == []
    await deliver(desk.database, message(sender=mailer, Reply_To=hanna, Precedence="bulk"))
    [(id_,)] = await desk.pg.sql("SELECT id FROM crm.incoming_mail WHERE category = 'bulk'")
    async with desk.database.write(EMPLOYEE) as tx:
        assert (await set_aside.file_anyway(tx, id_)).contact_id == issue.contact


async def test_a_known_sender_keeps_the_issue_until_it_proves_to_be_a_form(desk: Crm) -> None:
    known = await desk.create("contacts", full_name="Known", email="known@example.net")
    for is_form in (False, False, True, True):
        named = (await desk.create("contacts", full_name="Another customer", email=address()))["email"]
        issue = await Issue(desk, known["email"]).open(Reply_To=named)
        assert await issue.recipients() == ((named, [], []) if is_form else (issue.sender, [named], []))


async def test_a_second_reply_to_in_one_issue_is_only_suggested(desk: Crm) -> None:
    issue, second = await Issue(desk).open(Reply_To=PIET), address()
    await issue.reply(issue.sender, Reply_To=second)
    assert await issue.recipients() == (issue.sender, [PIET], [second])


async def test_the_number_in_a_subject_matches_no_reply(desk: Crm, tmp_path: Path) -> None:
    lena = address()
    case = await desk.get("queries", (await deliver(desk.database, message(sender=lena, Cc=PIET))).record_id)
    (receipt,) = (await send_all(desk, tmp_path)).values()
    numbered, _, token = receipt["Subject"].rpartition(" ")
    assert numbered == f"Re: Printer (issue #{case['number']})"
    for subject, matches in ((numbered, False), (f"[#{case['number']}]", False), (f"Re: Printer {token}", True)):
        filed = await deliver(desk.database, message(sender=lena, subject=subject))
        assert (filed.record_id == case["id"]) == matches
    await desk.pg.sql("DELETE FROM crm.outgoing_mail")


async def test_a_client_of_the_api_sends_only_the_copies_that_it_names() -> None:
    async with api() as env:
        path = f"/queries/{(await env.make('queries', {'subject': 'Printer'}, by='customer'))['id']}"
        assert (await env.ask("POST", f"{path}/cc", {"add": [PIET.upper()]})).json()["cc"] == [PIET]
        for more in ({}, {"cc": [PIET], "internal": True}, {"cc": ["ada@example.com"]}):
            assert (await env.ask("POST", f"{path}/answers", {"body": "Text", **more})).status == 201
        mail = (await env.ask("GET", f"{path}/mail")).json()
        assert [each["to_address"] for each in mail["sent"]] == [mail["to"], mail["to"], "ada@example.com"]
        assert mail["cc"] == ["ada@example.com", PIET]
        assert (await env.ask("POST", f"{path}/cc", {"add": ["a@b.example\nBcc: c@d.example"]})).status == 422
        assert (await env.ask("GET", f"{path}/mail", by="customer")).status == 404
        assert (await env.ask("POST", f"{path}/cc", {"add": [PIET]}, by="customer")).status == 404
        assert (await env.ask("POST", f"{path}/answers", {"body": "x", "cc": [PIET]}, by="customer")).status >= 400


async def test_a_late_answer_does_not_close_an_issue_after_mail_from_a_second_address(desk: Crm, tmp_path) -> None:
    issue = await Issue(desk).open()
    await desk.pg.sql("UPDATE crm.mail_server SET configured = false")
    await issue.answer(status="closed")
    await issue.reply(address())
    assert issue.sender in await send_all(desk, tmp_path)
    await answer_clocks.settle(desk.database)
    assert (await desk.get("queries", issue.id))["status"] == "open"


async def test_an_answer_sent_again_to_another_customer_does_not_name_the_earlier_cc(desk: Crm, tmp_path) -> None:
    issue = await Issue(desk).open()
    await issue.answer(added=[address()])
    await send_all(desk, tmp_path, refused=issue.sender)
    other = await desk.create("contacts", full_name="Other", email=address())
    await desk.update("queries", await desk.get("queries", issue.id), contact_id=other["id"])
    failed = (await issue.sent())[issue.sender]
    async with desk.database.write(EMPLOYEE) as tx:
        await queue_overview.send_again(tx, failed["id"])
    assert (await send_all(desk, tmp_path))[other["email"]]["Cc"] is None


@pytest.mark.parametrize("is_copy", [False, True])
async def test_an_answer_sent_again_after_a_merge_keeps_to_and_cc(desk: Crm, tmp_path, is_copy: bool) -> None:
    issue, colleague = await Issue(desk).open(), address()
    refused = colleague if is_copy else issue.sender
    await issue.answer(added=[colleague])
    await send_all(desk, tmp_path, refused=refused)
    kept, failed = await desk.create("contacts", full_name="Twin"), (await issue.sent())[refused]
    async with desk.database.write(EMPLOYEE) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], kept["id"], issue.contact, {})
        await queue_overview.send_again(tx, failed["id"])
    sent = (await send_all(desk, tmp_path))[refused]
    assert (issue.sender in sent["To"], sent["Cc"]) == (True, colleague)
