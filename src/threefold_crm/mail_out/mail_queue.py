"""Adds messages to the queue of outgoing mail, in the transaction of their cause. sender.py sends them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final
from uuid import UUID

from threefold_crm.mail_out import attempts, identifiers, outreach_mail, threads
from threefold_crm.mail_out.threads import CaseKey
from threefold_crm.model.customer_words import CustomerWords
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

LIVE_KIND: Final = "mail"  # the kind of the live events about outgoing mail
MAX_ERROR: Final = 500


@dataclass(frozen=True, slots=True)
class Letter:
    """One message to one recipient.

    ``purpose``: "answer", "receipt", "notification" or "outreach". ``link``: a path in the CRM; outreach gets the one
    that opts out. ``contact_id``: the customer that the message is for or about; an erasure finds it by that.
    ``user_id``: the employee that it is for.
    """

    purpose: str
    to_address: str
    to_name: str
    subject: str
    text: str
    link: str = ""
    case: CaseKey | None = None
    contact_id: UUID | None = None
    user_id: UUID | None = None
    interaction_id: UUID | None = None
    author: str = ""
    outreach_id: UUID | None = None


async def enqueue(tx: Tx, letter: Letter) -> UUID:
    """Queue a message and return its id. A message without an address is kept as failed."""
    thread: list[str] = []
    if letter.case is not None and letter.purpose != "notification":
        await threads.ensure_token(tx, letter.case)
        thread = await threads.references_of(tx.connection, letter.case[1])
    id_ = tx.new_id()
    kind, case_id = letter.case or (None, None)
    values = {name: getattr(letter, name) for name in Letter.__slots__ if name != "case"}
    values |= {"id": id_, "case_kind": kind, "case_id": case_id, "thread": thread}
    values |= {"lifetime": attempts.lifetime(letter.purpose), "error": "" if letter.to_address else attempts.NO_ADDRESS}
    if letter.outreach_id is not None:
        values["link"] = outreach_mail.new_opt_out_link(id_)
    await tx.connection.execute(_INSERT, values)
    tx.changed.add(RecordChange(LIVE_KIND, id_))
    return id_


async def send_answer(tx: Tx, kind: str, case: Row, interaction: Row) -> None:
    """Queue an employee's answer for the customer of the case."""
    customer = await customer_of(tx.connection, case["contact_id"])
    words = await customer_words(tx.connection)
    letter = Letter(
        "answer",
        customer["email"],
        customer["full_name"],
        identifiers.with_number(case["subject"], case["number"], words.text("language")),
        interaction["body"],
        f"/cases/{kind}/{case['id']}",
        (kind, case["id"]),
        case["contact_id"],
        interaction_id=interaction["id"],
        author=tx.actor.public_name,
    )
    await enqueue(tx, letter)


async def send_receipt(tx: Tx, kind: str, case: Row) -> None:
    """Queue the automatic reply to a message that opened a case."""
    customer = await customer_of(tx.connection, case["contact_id"])
    if customer["email"]:
        address, name, key = customer["email"], customer["full_name"], (kind, case["id"])
        words = await customer_words(tx.connection)
        link = f"/cases/{kind}/{case['id']}"
        subject = identifiers.with_number(case["subject"], case["number"], words.text("language"))
        text = words.text("receipt")
        await enqueue(tx, Letter("receipt", address, name, subject, text, link, key, case["contact_id"]))


async def describe_answer(tx: Tx, interaction: Row) -> str:
    """What an employee is told after writing an answer. It never says "sent": no mail server has the message yet."""
    if interaction["internal"]:
        return "Internal note saved."
    mails = await (await tx.connection.execute(_QUEUED, [interaction["id"]])).fetchall()
    if not mails:
        return "Answer saved."
    queued = ", ".join(mail["to_address"] for mail in mails if mail["state"] == "waiting")
    note = attempts.status_note(mails[0])
    if not queued or not mails[0]["configured"]:
        return f"Answer saved, but not sent: {attempts.NOT_CONFIGURED if queued else attempts.NO_ADDRESS}.{note}"
    return f"Answer saved. The e-mail to {queued} is in the queue.{note}"


async def mark_bounced(tx: Tx, message_id: str, reason: str) -> bool:
    """Record that a later mail server returned a message. Returns whether it is one of the CRM's messages."""
    own = identifiers.parse_own(message_id)
    if own is None:
        return False
    await tx.connection.execute(
        "UPDATE crm.outgoing_mail SET state = 'failed', error = %s, claim = NULL, settled_at = now()"
        " WHERE id = %s AND resends = %s AND state <> 'cancelled'",
        [" ".join(reason.split())[:MAX_ERROR] or "the message was returned", *own],
    )
    tx.changed.add(RecordChange(LIVE_KIND, own[0]))
    return await threads.is_own(tx.connection, message_id)


async def customer_words(connection: Connection) -> CustomerWords:
    """Read the texts for customers, which the company can replace at an emergency desk."""
    (row,) = await (await connection.execute("SELECT customer_words FROM crm.settings")).fetchall()
    return CustomerWords(row["customer_words"] or {})


async def customer_of(connection: Connection, contact: UUID) -> Row:
    """The name and the address of a contact. The address of an erased contact is empty."""
    cursor = await connection.execute(
        "SELECT full_name, CASE WHEN email LIKE '%%@invalid.example' THEN '' ELSE email END AS email"
        " FROM crm.contacts WHERE id = %s",
        [contact],
    )
    return await cursor.fetchone() or {"full_name": "", "email": ""}


_QUEUED: Final = """
    SELECT to_address, state, clock, sets_status, configured FROM crm.outgoing_mail, crm.mail_server
    WHERE interaction_id = %s ORDER BY purpose, to_address
"""
_INSERT: Final = """
    INSERT INTO crm.outgoing_mail (id, purpose, to_address, to_name, author, subject, body, link, case_kind, case_id,
                                   interaction_id, contact_id, user_id, outreach_id, thread, error, state, expires_at)
    VALUES (%(id)s, %(purpose)s, %(to_address)s, %(to_name)s, %(author)s, %(subject)s, %(text)s, %(link)s,
            %(case_kind)s, %(case_id)s, %(interaction_id)s, %(contact_id)s, %(user_id)s, %(outreach_id)s, %(thread)s,
            %(error)s, CASE WHEN %(error)s = '' THEN 'waiting' ELSE 'failed' END, now() + %(lifetime)s)
"""
