"""Filing mail that a group, a list or an employee passed on, and erasing its source, in a real PostgreSQL."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.crm.mail_in.test_filing import Thread, count, row_id
from tests.support.crm.database import Crm, crm, customer
from tests.support.crm.mail_samples import OWN, address, deliver, message
from threefold.kernel.errors import NotFound
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.mail_in import accepted_lists, filing, parser, set_aside, stored_mail
from threefold_crm.mail_in.filing import Filed, MailOutcome
from threefold_crm.mail_out import case_cc
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.pages.employee import record_page
from threefold_crm.records import attachments

pytestmark = pytest.mark.asyncio(loop_scope="module")
ADA, BOB = "ada@firm.example", "bob@firm.example"
GROUP = {"Precedence": "list", "List_ID": "<support.example.org>"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Crm]:
    async with crm(wait=60) as running:
        for name, email in (("Ada", ADA), ("Bob", BOB)):
            await running.create("users", full_name=name, email=email, role="employee")
        yield running


def forward_of(author: str, text: str = "It leaks.", subject: str = "Toner") -> str:
    return (
        f"Between us.\n\n---- Forwarded message ----\nFrom: {author}\nDate: 28 Dec 2026\nSubject: {subject}\n\n{text}"
    )


async def customer_of(desk: Crm, filed: Filed) -> str:
    assert filed.outcome is MailOutcome.ISSUE, filed
    return (await desk.get("contacts", (await desk.get("queries", filed.record_id))["contact_id"]))["email"]


async def file_anyway(desk: Crm, raw: bytes, entered: str = "") -> Filed:
    async with desk.database.write(SYSTEM) as tx:
        return await set_aside.file_anyway(tx, await row_id(desk, raw), entered)


async def tables_with(desk: Crm, text: str) -> list[str]:
    tables = [name for (name,) in await desk.pg.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'crm'")]
    pattern = f"{text}|{text.encode().hex()}"
    return [each for each in tables if await count(desk, f"{each} t WHERE to_jsonb(t)::text ~* %s", pattern)]


@pytest.mark.parametrize(
    "headers",
    [
        {"sender": f"\"'Tove' via Support\" <{OWN}>", "X_Original_Sender": "AUTHOR", "Reply_To": "AUTHOR", **GROUP},
        {"sender": "Tove <AUTHOR>", "X_Original_Sender": "AUTHOR", "Reply_To": OWN, **GROUP},
        {"sender": "Tove via Help <help@firm.example>", "To": "help@firm.example", "X_Original_From": "Tove <AUTHOR>",
         "List_ID": "<help.firm.example>"},
        {"sender": "Tove via Help <help@lists.example.org>", "To": "help@lists.example.org", "Cc": "Tove <AUTHOR>",
         "Reply_To": "help@lists.example.org", "List_Id": "Help <help.lists.example.org>"},
        {"sender": "Tove <AUTHOR>", "To": "help@example.org", "Sender": "help@example.org", "Precedence": "list"},
        {"sender": f"Shop via Desk <{OWN}>", "X_Original_From": "noreply@example.net", "Reply_To": "AUTHOR", **GROUP},
        {"sender": f"Tove via Support <{OWN}>", "Reply_To": "AUTHOR", "List_Id": "<17.hosted.example.net>"},
    ],
)  # fmt: skip
async def test_mail_through_the_companys_group_is_an_issue_of_its_author(desk: Crm, headers: dict) -> None:
    author = address()
    filed = await deliver(desk.database, message(**{k: v.replace("AUTHOR", author) for k, v in headers.items()}))
    assert await customer_of(desk, filed) == author
    assert await count(desk, "mail_copies WHERE case_id = %s", filed.record_id) == 0
    assert await count(desk, "outgoing_mail WHERE case_id = %s AND to_address <> %s", filed.record_id, author) == 0


async def test_the_group_does_not_admit_programs(desk: Crm) -> None:
    thread = await Thread(desk).open()
    for category, headers in (
        ("bulk", {"List_Unsubscribe_Post": "List-Unsubscribe=One-Click"}),
        ("bulk", {"X_Original_Sender": "noreply@example.net"}),
        ("automatic", {"Auto_Submitted": "auto-replied"}),
        ("spam", {"X_Original_Authentication_Results": "mx.example.org; dmarc=fail"}),
        ("loop", {"Message_ID": await thread.receipt_id()}),
        ("loop", {"X_Original_Sender": OWN}),
    ):
        raw = message(**{"sender": f"X via Support <{OWN}>", "X_Original_Sender": address(), **GROUP, **headers})
        assert (await deliver(desk.database, raw)).category == category, headers
    announcement = message(sender="team@example.org", To=address(), List_Id="<news.example.org>")
    assert (await deliver(desk.database, announcement)).category == "bulk"


async def test_a_stranger_cannot_name_the_customer_as_the_author(desk: Crm) -> None:
    thread, stranger = await Thread(desk).open(), "stranger@gmail.com"
    await desk.create("users", full_name="Gil", email="employee@gmail.com", role="employee")
    claim = {"sender": stranger, "X_Original_From": thread.sender, "List_Post": f"<mailto:{stranger}>", **GROUP}
    assert (await thread.reply(**claim)).outcome is MailOutcome.NOTE
    assert f"It came from {stranger}" in (await thread.reply(To=stranger, **claim)).reason


async def test_a_relay_service_is_set_aside_unless_it_answers_an_issue(desk: Crm) -> None:
    thread, relay = await Thread(desk).open(), {"List_Unsubscribe": "<mailto:off@relay.example.com>"}
    assert (await thread.reply(**relay)).outcome is MailOutcome.ANSWER
    assert (await deliver(desk.database, message(**relay))).category == "bulk"


@pytest.mark.parametrize(
    ("name", "headers"),
    [
        ("users.example.net", {"List_Id": "Users <Users.example.net>"}),
        ("ulf@example.net", {"sender": "ulf@example.net", "List_Unsubscribe": "<mailto:off@example.net>"}),
        ("news@example.net", {"sender": "news@example.net", **GROUP}),
        ("help.example.org", {"To": "help@example.org", "List_Id": "<help.example.org>", "Precedence": "bulk"}),
    ],
)
async def test_a_list_is_accepted_until_it_is_removed(desk: Crm, name: str, headers: dict) -> None:
    waiting, other = [message(**headers) for _ in range(2)], message(List_Id="<other.example.net>")
    for raw in (*waiting, other):
        assert (await deliver(desk.database, raw)).category == "bulk"
    if "Precedence" not in headers:  # as an earlier release has stored them
        await desk.pg.sql("UPDATE crm.incoming_mail SET list_name = '' WHERE list_name = %s", [name])
    async with desk.database.write(SYSTEM) as tx:
        assert await set_aside.accept_list(tx, await row_id(desk, waiting[1])) == set_aside.Accepted(name, 2, 0)
    filed = await deliver(desk.database, message(**headers))
    assert (filed.outcome, filed.receipt) == (MailOutcome.ISSUE, False)
    assert (await deliver(desk.database, other)).outcome is MailOutcome.SET_ASIDE
    async with desk.database.write(SYSTEM) as tx:
        await accepted_lists.remove(tx, name)
    assert (await deliver(desk.database, message(**headers))).category == "bulk"


@pytest.mark.parametrize("is_forwarded_twice", [False, True])
async def test_the_author_of_an_employees_forward_is_the_customer(desk: Crm, is_forwarded_twice: bool) -> None:
    text = forward_of(f"Vera <{(author := address())}>")
    text = forward_of(BOB, text, "Fwd: Toner") if is_forwarded_twice else text
    filed = await deliver(desk.database, message(text, sender=ADA, subject="Fwd: Toner"))
    assert (await customer_of(desk, filed), filed.receipt) == (author, False)
    issue = await desk.get("queries", filed.record_id, customer(filed.contact_id))
    assert (issue["subject"], issue["body"], issue["status"]) == ("Toner", "It leaks.", "new")
    [(note, words)] = await desk.pg.sql("SELECT id, body FROM crm.interactions WHERE query_id = %s", [issue["id"]])
    assert words.startswith("Ada forwarded this e-mail:\n\nBetween us.")
    with pytest.raises(NotFound):
        await desk.get("interactions", note, customer(filed.contact_id))


async def test_the_forward_of_a_customer_stays_whole(desk: Crm) -> None:
    filed = await deliver(desk.database, message(forward_of(address()), sender=(sender := address()), subject="Fwd: A"))
    assert await customer_of(desk, filed) == sender


@pytest.mark.parametrize("author", ["Vera Dahl", BOB, "unknown@firm.example", OWN, "noreply@example.com"])
async def test_an_unclear_forward_needs_the_customers_address(desk: Crm, author: str) -> None:
    raw, entered = message(forward_of(author), sender=ADA, subject="Fwd: Toner"), address()
    assert "unclear who the customer is" in (await deliver(desk.database, raw)).reason
    with pytest.raises(Invalid, match="address is required"):
        await file_anyway(desk, raw)
    filed = await file_anyway(desk, raw, entered)
    assert await customer_of(desk, filed) == entered
    assert (await desk.get("queries", filed.record_id))["body"] == ""
    assert (
        await count(desk, "interactions WHERE query_id = %s AND internal AND body ~ 'It leaks'", filed.record_id) == 1
    )


async def test_a_clear_forward_that_was_set_aside_needs_no_address(desk: Crm) -> None:
    raw = message(forward_of(author := address()), sender=ADA, subject="Fwd: Toner", X_Spam_Flag="yes")
    await deliver(desk.database, raw)
    assert await customer_of(desk, await file_anyway(desk, raw)) == author


async def test_the_html_is_shown_until_the_text_is_edited(desk: Crm) -> None:
    filed = await deliver(desk.database, raw := message("My PIN is 1234.", html="My PIN is <b>1234</b>."))
    issue = await desk.get("queries", filed.record_id)
    async with desk.database.read() as connection:
        for body, as_html in ((issue["body"], True), ("My PIN is removed.", False)):
            first = await record_page.first_message(connection, SYSTEM, issue | {"body": body})
            assert first["as_html"] is as_html
        assert await stored_mail.source_of(connection, first["mail"]["mail_id"]) == raw


async def test_an_erasure_removes_the_sources_that_name_the_person(desk: Crm, tmp_path: Path) -> None:
    email, other = "xq@example.com", await Thread(desk).open()
    person = f"Xanthe Quill <{email}>"
    attached = [("a.eml", "message/rfc822", message(sender=person, subject=each)) for each in "AB"]
    filed = await deliver(desk.database, message("", html="<b>Xanthe Quill</b>", sender=person))
    await other.reply("Me too.", sender=person)
    await other.reply("Ask Xanthe Quill.")
    for raw in (
        message(forward_of(person), sender=ADA, subject="Fwd: Toner"),
        message(sender=ADA, files=attached[:1]),
        message(sender=ADA, files=attached),
        message(Cc=person),
        waiting := message("Still needed.", Cc=f"{address()}, {person}", Precedence="bulk"),
    ):
        await deliver(desk.database, raw)
    async with desk.database.write(SYSTEM) as tx:
        await erasure.erase(tx, filed.contact_id, "on request", ErasureLedger(tmp_path / "ledger"))
    assert await tables_with(desk, email) == await tables_with(desk, "Xanthe") == []
    assert await count(desk, "incoming_mail WHERE record_id = %s AND raw IS NOT NULL", other.id) == 1
    assert (await desk.get("queries", (await file_anyway(desk, waiting)).record_id))["body"] == "Still needed."
    assert await tables_with(desk, "erased@invalid") == ["incoming_mail"]


async def erase(desk: Crm, email: str, directory: Path) -> dict:
    contact = await desk.create("contacts", full_name="Nn", email=email)
    async with desk.database.write(SYSTEM) as tx:
        return await erasure.erase(tx, contact["id"], "on request", ErasureLedger(directory / "ledger"))


async def has_source(desk: Crm, raw: bytes) -> bool:
    return await count(desk, "incoming_mail WHERE id = %s AND raw IS NOT NULL", await row_id(desk, raw)) == 1


async def test_a_doubtful_author_has_no_voice_in_an_issue(desk: Crm) -> None:
    thread, eve = await Thread(desk).open(), "eve@provider.example"
    await desk.create("users", full_name="Cy", email="cy@provider.example", role="employee")
    await desk.pg.sql("INSERT INTO crm.accepted_lists (name) VALUES ('ulf@other.example')")
    own = {"sender": "Eve via Help <help@example.org>", "List_Id": "<help.example.org>"}
    for headers in (
        {**own, "Reply_To": eve},
        {**own, "X_Original_Sender": eve},
        {"sender": eve, "List_Post": f"<mailto:{eve}>"},
        {"sender": "eve@other.example", "List_Id": "<ulf@other.example>"},
    ):
        filed = await thread.reply(X_Original_From=thread.sender, Precedence="list", **headers)
        assert filed.outcome is MailOutcome.SET_ASIDE, headers


async def test_a_lists_author_adds_no_address_to_cc(desk: Crm) -> None:
    thread = await Thread(desk).open()
    filed = await thread.reply(sender=f"V via Desk <{OWN}>", X_Original_Sender=thread.sender, Cc=address(), **GROUP)
    async with desk.database.read() as connection:
        assert (await stored_mail.details_of(connection, [filed.interaction_id]))[filed.interaction_id]["via"] == OWN
        [suggested] = await desk.pg.sql("SELECT address FROM crm.mail_copies WHERE case_id = %s", [thread.id])
        assert not await case_cc.is_in_cc(connection, thread.id, suggested[0])


async def test_a_claimed_author_does_not_reach_the_flood_limit(desk: Crm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(filing, "MAX_MESSAGES", 1)
    await deliver(desk.database, message(X_Original_From=(author := address()), Precedence="list"))
    assert await customer_of(desk, await deliver(desk.database, message(sender=author))) == author


async def test_a_colleague_at_a_subdomain_is_not_the_customer(desk: Crm) -> None:
    text = forward_of("carl@de.firm.example", forward_of(author := address()), "Fwd: Toner")
    assert await customer_of(desk, await deliver(desk.database, message(text, sender=ADA))) == author


async def test_an_entered_customer_is_checked_and_gets_a_neutral_subject(desk: Crm) -> None:
    await deliver(desk.database, raw := message(forward_of(BOB), sender=ADA, subject="A fraud"))
    for entered in (OWN, BOB, "noreply@example.com"):
        with pytest.raises(Invalid, match="that of an employee"):
            await file_anyway(desk, raw, entered)
    assert (await desk.get("queries", (await file_anyway(desk, raw, address())).record_id))["subject"] == "Your message"


async def test_an_erasure_keeps_the_mail_of_others(desk: Crm, tmp_path: Path) -> None:
    await desk.create("users", full_name="Di", email="di@firm.example", role="employee")
    attached = [("a.eml", "message/rfc822", message(sender=each)) for each in ("one@example.com", address())]
    kept = [message(sender=ADA, files=attached), message(To="all@example.org", Cc=f"di@firm.example, {OWN}",
                                                         List_Id="<all.example.org>")]  # fmt: skip
    for raw in kept:
        await deliver(desk.database, raw)
    assert "incoming_mail" in [each["place"] for each in (await erase(desk, "one@example.com", tmp_path))["remaining"]]
    for email in (OWN, "all@example.org", "di@firm.example"):
        await erase(desk, email, tmp_path)
    assert [await has_source(desk, raw) for raw in kept] == [True, True]


@pytest.mark.parametrize("edited", ["queries", "interactions", "file"])
async def test_the_original_outlives_an_edit(desk: Crm, edited: str) -> None:
    raw = message(forward_of(address()), sender=ADA, files=[("a.txt", "text/plain", b"1")])
    id_ = (await deliver(desk.database, raw)).record_id
    [(file, note)] = await desk.pg.sql("SELECT id, interaction_id FROM crm.attachments WHERE record_id = %s", [id_])
    if edited == "file":
        async with desk.database.write(SYSTEM) as tx:
            await attachments.delete(tx, file)
    else:
        await desk.update(edited, await desk.get(edited, id_ if edited == "queries" else note), body="Removed.")
    assert await has_source(desk, raw)


@pytest.mark.parametrize("form", ["inline", "own subject", "attached", "reply-to", "both", "spam"])
@pytest.mark.parametrize("mailbox", ["orders@example.org", "desk@shop.example.org"])
async def test_a_shared_mailbox_forwards_like_an_employee(desk: Crm, mailbox: str, form: str) -> None:
    author = address()
    attached = ("a.eml", "message/rfc822", message("It leaks.", sender=author))
    differences = {
        "own subject": {"subject": "For you"},
        "attached": {"text": "Between us.", "subject": "For you", "files": [attached]},
        "reply-to": {"Reply_To": author},
        "both": {"subject": "For you", "Reply_To": author},
        "spam": {"X_Spam_Flag": "yes", "To": "alias@example.net"},
    }
    raw = message(**{"text": forward_of(author), "sender": mailbox, "subject": "Fwd: A"} | differences.get(form, {}))
    filed = await deliver(desk.database, raw)
    if form == "spam":
        filed = await file_anyway(desk, raw)
    assert (await customer_of(desk, filed), filed.receipt) == (author, False)
    assert (await desk.get("queries", filed.record_id))["body"] == "It leaks."
    notes = await desk.pg.sql("SELECT internal, body FROM crm.interactions WHERE query_id = %s", [filed.record_id])
    assert notes == [(True, f"{mailbox} forwarded this e-mail:\n\nBetween us.")]
    assert await count(desk, "contacts WHERE email = %s", mailbox) == 0


@pytest.mark.parametrize("subject", ["For you", "VS: Toner", "RE: FW: Toner"])
async def test_a_forward_that_nothing_announces_makes_no_mailbox_the_customer(desk: Crm, subject: str) -> None:
    def quoting(author: str, mailbox: str) -> bytes:
        headers = f"From: Odd <{author}>\nSent: 31 December 2026 13:37\nTo: {mailbox}\nSubject: Toner"
        return message(f"Between us.\n\n{headers}\n\nIt leaks.", sender=mailbox, subject=subject)

    author = address()
    raw = quoting(author, "export@example.org")
    assert (await deliver(desk.database, raw)).outcome is MailOutcome.SET_ASIDE
    filed = await file_anyway(desk, raw, author)
    assert await customer_of(desk, filed) == author
    assert "Between us." not in (await desk.get("queries", filed.record_id))["body"]
    reply = await deliver(desk.database, quoting(OWN, "caretaker@example.org"))
    assert await customer_of(desk, reply) == "caretaker@example.org"


async def test_a_shared_mailboxs_forward_to_an_issue_is_a_note_and_makes_no_contact(desk: Crm) -> None:
    thread = await Thread(desk).open()
    filed = await thread.reply(forward_of(thread.sender), sender="billing@example.org")
    assert (filed.outcome, filed.contact_id) == (MailOutcome.NOTE, None)


@pytest.mark.parametrize("mailbox", ["orders@firm.example", "colleague@example.org"])
async def test_an_employee_decides_whether_a_doubtful_mailbox_is_the_customer(desk: Crm, mailbox: str) -> None:
    await desk.create("contacts", full_name="A colleague", email="colleague@example.org")
    for entered in (author := address(), mailbox):
        raw = message(forward_of(author), sender=mailbox, subject="Fwd: Toner")
        assert "may be the company's" in (await deliver(desk.database, raw)).reason
        filed = await file_anyway(desk, raw, entered)
        assert await customer_of(desk, filed) == entered
        assert ("Between us." in (await desk.get("queries", filed.record_id))["body"]) == (entered == mailbox)


async def test_the_domain_of_a_public_provider_is_not_the_companys(desk: Crm) -> None:
    async def forwarded_by(sender: str) -> Filed:
        mail = parser.parse(message(forward_of("author@gmail.com"), sender=sender, subject="Fwd: Toner"))
        async with desk.database.write(SYSTEM) as tx:
            return await filing.file(tx, mail, tx.now, ["acme.support@gmail.com"])

    assert await customer_of(desk, await forwarded_by("it.support@gmail.com")) == "it.support@gmail.com"
    assert await customer_of(desk, await forwarded_by(ADA)) == "author@gmail.com"
    assert (await forwarded_by("acme.sales@gmail.com")).outcome is MailOutcome.SET_ASIDE
