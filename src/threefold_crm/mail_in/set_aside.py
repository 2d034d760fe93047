"""What employees do with messages that were set aside: file them after all, accept their list, or dismiss them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final
from uuid import UUID

from threefold_crm.mail_in import accepted_lists, addressing, filing, parser, senders
from threefold_crm.mail_in.automatic_mail import Category, SetAsideReason
from threefold_crm.mail_in.filing import Filed
from threefold_crm.mail_in.parser import Mail
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications import inbox
from threefold_crm.records import service as records
from threefold_crm.request_context import RecordChange, Row, Tx

KEPT_AFTER_DISMISSAL: Final = timedelta(days=30)
MAX_FILED_AT_ONCE: Final = 50

_SELECT: Final = """
    SELECT fingerprint, arrived_at, category, reason, sender, cc, addresses, forwarded_by, raw FROM crm.incoming_mail
    WHERE id = %s AND outcome IN ('set aside', 'dismissed') AND raw IS NOT NULL FOR UPDATE
"""
_LIST_OF: Final = """
    SELECT list_name FROM crm.incoming_mail
    WHERE id = %s AND outcome IN ('set aside', 'dismissed') AND raw IS NOT NULL AND category = 'bulk'
"""
_WAITING: Final = """
    SELECT id FROM crm.incoming_mail
    WHERE id = %(id)s OR outcome = 'set aside' AND category = 'bulk' AND list_name = %(name)s AND raw IS NOT NULL
    ORDER BY arrived_at, id
"""
_WITHOUT_LIST_NAME: Final = """
    SELECT id, substring(raw FOR 32768) AS head FROM crm.incoming_mail
    WHERE (id = %(id)s OR outcome = 'set aside') AND category = 'bulk' AND list_name = '' AND raw IS NOT NULL
    ORDER BY id <> %(id)s, filed_at DESC LIMIT 1000
"""
_OF_DELETED_CUSTOMER: Final = """
    SELECT id FROM crm.incoming_mail
    WHERE contact_id = %s AND outcome = 'set aside' AND category = 'deleted customer' AND raw IS NOT NULL
    ORDER BY arrived_at, id LIMIT %s
"""
_DISMISS: Final = """
    UPDATE crm.incoming_mail SET outcome = 'dismissed', dismissed_at = now()
    WHERE id = ANY(%s) AND outcome = 'set aside' RETURNING id
"""
_DROP_SOURCES: Final = """
    UPDATE crm.incoming_mail SET raw = NULL, preview = '', addresses = '{}' WHERE id IN (
        SELECT id FROM crm.incoming_mail
        WHERE outcome = 'dismissed' AND raw IS NOT NULL AND dismissed_at < now() - %s LIMIT 500)
"""


@dataclass(frozen=True, slots=True)
class Accepted:
    """The result of accepting a mailing list.

    ``filed`` counts the list's messages that are now filed, and ``left`` those that are still set aside.
    """

    name: str
    filed: int
    left: int


async def file_anyway(tx: Tx, id_: UUID, customer: str = "") -> Filed:
    """File a message like one of a person, without a receipt. Raises Conflict if it is already filed.

    ``customer``: the customer's address for an employee's message. Raises Invalid if the message needs one.
    """
    permissions.check(tx.actor, permissions.Permission.WORK, "queries")
    await filing.lock(tx)
    row = await (await tx.connection.execute(_SELECT, [id_], binary=True)).fetchone()
    if row is None:
        raise _already_filed()
    mail = _as_personal(await asyncio.to_thread(parser.parse, bytes(row["raw"])), row)
    own = {each.address for each in mail.to + mail.cc} - {*row["cc"], mail.sender}  # as found on arrival
    # Without a further recipient, `own` can be a customer's address. The stored addresses lack only the CRM's.
    ours = set(mail.addresses) - set(row["addresses"]) if row["addresses"] else own
    personal, key = await addressing.attribute(tx, replace(mail, finding=None), await filing.case_of(tx, mail), own)
    mail = replace(personal, finding=mail.finding)
    if await filing.is_employees_own(tx, mail, key):
        mail, key = await addressing.forward_for_customer(tx, mail, customer, ours), None
    await senders.restore_contact(tx, mail.sender)
    async with inbox.notify_together(tx):
        filed = await filing.enter(tx, mail, key, own, receipt=False)
        await filing.store(tx, mail, filed, row["arrived_at"], ours)
    return filed


async def accept_list(tx: Tx, id_: UUID) -> Accepted:
    """Accept the list of a message from now on, and file its waiting messages, oldest first. Raises Conflict."""
    permissions.check(tx.actor, permissions.Permission.WORK, "queries")
    await filing.lock(tx)
    await _name_lists(tx, id_)
    row = await (await tx.connection.execute(_LIST_OF, [id_])).fetchone()
    if row is None:
        raise _already_filed()
    if not (name := row["list_name"]):
        raise Conflict("this message names no list and no sender", hint="file it as an issue")
    await accepted_lists.add(tx, name)
    waiting = await (await tx.connection.execute(_WAITING, {"id": id_, "name": name})).fetchall()
    filed = 0
    for each in waiting:
        with suppress(Invalid):  # an employee's message, which waits for the customer's address
            await file_anyway(tx, each["id"])
            filed += 1
        if filed == MAX_FILED_AT_ONCE:
            break
    return Accepted(name, filed, len(waiting) - filed)


async def restore_customer(tx: Tx, contact: UUID) -> int:
    """Restore a contact, and file the messages that arrived while it was deleted. Returns their number."""
    await filing.lock(tx)  # before the contact's lock, as in each filing
    await records.restore(tx, RECORD_TYPES["contacts"], contact)
    waiting = await (await tx.connection.execute(_OF_DELETED_CUSTOMER, [contact, MAX_FILED_AT_ONCE])).fetchall()
    filed = 0
    for each in waiting:
        with suppress(Invalid):  # an employee's message, which waits for the customer's address
            await file_anyway(tx, each["id"])
            filed += 1
    return filed


async def dismiss(tx: Tx, ids: list[UUID]) -> int:
    """Take messages off the list and return their number. Also drops the sources of those dismissed long ago."""
    permissions.check(tx.actor, permissions.Permission.WORK, "queries")
    rows = await (await tx.connection.execute(_DISMISS, [ids])).fetchall()
    await tx.connection.execute(_DROP_SOURCES, [KEPT_AFTER_DISMISSAL])
    tx.changed.update(RecordChange(filing.LIVE_KIND, row["id"]) for row in rows)
    return len(rows)


def _already_filed() -> Conflict:
    return Conflict("this message is no longer set aside", hint="the list of all messages shows what became of it")


async def _name_lists(tx: Tx, id_: UUID) -> None:
    """Add the name of the list to the messages that an earlier release has set aside."""
    rows = await (await tx.connection.execute(_WITHOUT_LIST_NAME, {"id": id_}, binary=True)).fetchall()
    names = await asyncio.to_thread(lambda: [accepted_lists.name_of(parser.parse(row["head"])) for row in rows])
    await tx.connection.execute(
        "UPDATE crm.incoming_mail m SET list_name = name FROM unnest(%s::uuid[], %s::text[]) given (id, name)"
        " WHERE m.id = given.id",
        [[row["id"] for row in rows], names],
    )


def _as_personal(mail: Mail, row: Row) -> Mail:
    """The message with the person behind it as its sender: a contact form names that person in Reply-To."""
    mail = replace(mail, fingerprint=bytes(row["fingerprint"]), shared_mailbox=row["forwarded_by"])
    if mail.author and mail.author.address == row["sender"]:  # a rule forwarded it
        mail = parser.from_author(mail, [mail.sender])
    if row["category"] == Category.TOO_LARGE:
        finding = SetAsideReason(Category.TOO_LARGE, row["reason"])
        mail = replace(mail, files=(), notes=(row["reason"],), has_html=False, finding=finding)
    is_by_list = mail.via is not None and mail.via.author is not None
    if (row["category"] == Category.LOOP and not is_by_list) or (
        mail.reply_to and row["sender"] in ("", mail.reply_to)
    ):
        return replace(mail, sender=mail.reply_to, sender_name=mail.reply_to_name, mailer=mail.mailer or mail.sender)
    return mail
