"""Decides whether list mail is filed: that of the company's own groups, and of lists that an employee has accepted."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from threefold_crm.mail_in import automatic_mail, mailing_lists, senders
from threefold_crm.mail_in.automatic_mail import Category, SetAsideReason
from threefold_crm.mail_in.mailing_lists import MailingList
from threefold_crm.mail_in.parser import Mail
from threefold_crm.model import permissions
from threefold_crm.request_context import Connection, Row, Tx

_NEWSLETTER: Final = SetAsideReason(
    Category.BULK, "The message came through the company's group, and looks like a newsletter."
)
_ALL: Final = """
    SELECT l.name, l.accepted_at, u.full_name AS who
    FROM crm.accepted_lists l LEFT JOIN crm.users u ON u.id = l.accepted_by ORDER BY l.name
"""


async def admit(tx: Tx, mail: Mail, own_addresses: Collection[str], *, has_case: bool) -> Mail:
    """The message without its finding if it is wanted list mail, or else with the name by which it can be accepted.

    Only a customer who wrote to the company's own group gets a receipt. ``has_case``: the message refers to a case.
    """
    via, finding = mail.via, mail.finding
    if via is None or finding is None or finding.category is not Category.BULK or not mail.sender:
        return mail
    domains = await senders.staff_domains(tx.connection)
    is_own = via.belongs_to(own_addresses)
    # An employee's domain can be that of a public provider. So its list gets no more than a Reply-To: it can name the
    # customer of a new case, without a receipt.
    if not is_own and via.domain in domains and not (via.author and has_case):
        is_own, mail = True, replace(mail, accepts_receipt=mail.accepts_receipt and not via.author)
    is_newsletter = is_own and (via.is_newsletter or automatic_mail.is_no_reply(mail.sender))
    if is_own and not (is_newsletter or via.is_bulk) and await _is_to_the_desk(tx, mail, via, own_addresses):
        return replace(mail, finding=None)
    # Accepting one newsletter must not accept all that come through the group.
    name = mail.mailer or mail.sender if is_newsletter and mail.sender != via.address else name_of(mail)
    cursor = await tx.connection.execute("SELECT FROM crm.accepted_lists WHERE name = %s", [name])
    if cursor.rowcount or (via.is_doubtful and has_case):
        return replace(mail, finding=None, accepts_receipt=False)
    if is_own and via.address and (is_newsletter or via.is_bulk):
        return replace(mail, finding=_NEWSLETTER, list_name=name)
    claim = f" It came from {via.address}, which names this person as the author." if via.author else ""
    return replace(mail, finding=SetAsideReason(Category.BULK, finding.reason + claim), list_name=name)


def name_of(mail: Mail) -> str:
    """The List-Id of list mail. Without one, the address of the list, or that in From."""
    return mail.via.id or mail.via.address or mail.mailer or mail.sender if mail.via else ""


async def all_of(connection: Connection) -> list[Row]:
    return await (await connection.execute(_ALL)).fetchall()


async def add(tx: Tx, name: str) -> None:
    permissions.check(tx.actor, permissions.Permission.WORK, "queries")
    await tx.connection.execute(
        "INSERT INTO crm.accepted_lists (name, accepted_by) VALUES (%s, %s) ON CONFLICT DO NOTHING",
        [name, tx.actor.user],
    )


async def remove(tx: Tx, name: str) -> None:
    """Set the further mail of a list aside again. It is no error if a colleague has already removed the list."""
    permissions.check(tx.actor, permissions.Permission.WORK, "queries")
    await tx.connection.execute("DELETE FROM crm.accepted_lists WHERE name = %s", [name])


async def _is_to_the_desk(tx: Tx, mail: Mail, via: MailingList, own_addresses: Collection[str]) -> bool:
    """Whether a person wrote to the group. The company's own announcements come from an address of its domain."""
    if mail.sender == via.address:
        return False
    if automatic_mail.is_own_address(via.address, own_addresses) or await senders.employee_name(
        tx.connection, mail.sender
    ):
        return True
    return not mailing_lists.are_related(mailing_lists.domain_of(mail.sender), via.domain)
