"""E-mail from a customer who is in the recycle bin makes no second contact, and is filed when the contact returns."""

from __future__ import annotations

from collections.abc import AsyncIterator
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm
from tests.support.crm.mail_samples import address, deliver, message
from threefold_crm.mail_in import set_aside
from threefold_crm.mail_in.filing import MailOutcome
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import merging

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Crm]:
    async with crm(wait=60) as running:
        yield running


async def contact_with(desk: Crm, email: str) -> UUID:
    return (await desk.create("contacts", full_name="Dora Deleted", email=email))["id"]


async def test_a_reply_reaches_its_issue_when_the_contact_is_restored(desk: Crm) -> None:
    sender, message_id = address(), f"<{uuid4().hex}@example.com>"
    issue = await deliver(desk.database, message(sender=sender, Message_ID=message_id))
    await desk.delete("contacts", issue.contact_id)
    reply = await deliver(desk.database, message("Any news?", sender=sender, In_Reply_To=message_id))
    assert reply.outcome is MailOutcome.SET_ASIDE
    async with desk.database.write(SYSTEM) as tx:
        assert await set_aside.restore_customer(tx, issue.contact_id) == 1
    said = await desk.pg.sql("SELECT query_id, internal FROM crm.interactions WHERE body = 'Any news?'")
    assert said == [(issue.record_id, False)]


@pytest.mark.parametrize("way", ["direct", "login", "merged", "forward", "reply-to"])
async def test_filing_the_message_restores_the_one_contact(desk: Crm, way: str) -> None:
    sender = address()
    contact = await contact_with(desk, address() if way in ("login", "merged") else sender)
    raw = message(sender=sender.upper())
    if way == "login":
        await desk.create("users", full_name="Dora", email=sender, role="customer", contact_id=contact)
    elif way == "merged":
        dropped = await contact_with(desk, sender)
        async with desk.database.write(SYSTEM) as tx:
            await merging.merge(tx, RECORD_TYPES["contacts"], contact, dropped, {})
    elif way == "forward":
        await desk.create("users", full_name="Emil", email="emil@example.org", role="employee")
        text = f"---------- Forwarded message ---------\nFrom: Dora <{sender}>\nSubject: Help\n\nIt is broken."
        raw = message(text, sender="emil@example.org", subject="Fwd: Help")
    elif way == "reply-to":
        raw = message(sender=sender, Reply_To="dora@private.example")
    await desk.delete("contacts", contact)
    contacts = await desk.pg.sql("SELECT count(*) FROM crm.contacts")

    aside = await deliver(desk.database, raw)
    assert (aside.category, aside.contact_id) == ("deleted customer", contact)
    ((waiting,),) = await desk.pg.sql(f"SELECT id FROM crm.incoming_mail WHERE contact_id = '{contact}'")
    async with desk.database.write(SYSTEM) as tx:
        filed = await set_aside.file_anyway(tx, waiting)
    assert (filed.outcome, filed.contact_id) == (MailOutcome.ISSUE, contact)
    assert await desk.pg.sql("SELECT count(*) FROM crm.contacts") == contacts


async def test_a_deleted_duplicate_does_not_hold_back_the_mail_of_a_customer(desk: Crm) -> None:
    sender = address()
    await desk.delete("contacts", await contact_with(desk, sender))
    kept = await contact_with(desk, sender)
    filed = await deliver(desk.database, message(sender=sender))
    assert (filed.outcome, filed.contact_id) == (MailOutcome.ISSUE, kept)
