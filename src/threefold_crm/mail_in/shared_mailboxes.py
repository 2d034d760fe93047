"""Recognises a forward from a mailbox of the company that is no employee's, such as sales@ beside the CRM's support@.

The domain of a public mail provider says nothing about the owner of an address. In doubt the forward is set aside:
either guess could show one person's words to another.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from enum import Enum, auto
from typing import Final

from threefold_crm.mail_in import forwards, lists, quotes, screening, senders
from threefold_crm.mail_in.parser import Mail
from threefold_crm.request_context import Tx

_FUNCTION_OR_SEPARATOR: Final = re.compile(r"support|service|help|desk|info|contact|office|customer|team|mail|[\W\d_]")
_MIN_NAME_LENGTH: Final = 4


class Forwarder(Enum):
    """Whose mailbox has forwarded a message."""

    COMPANY = auto()
    UNCLEAR = auto()


async def forwarder_of(tx: Tx, mail: Mail, own_addresses: Collection[str]) -> Forwarder | None:
    """Judge the sender of a forward. Returns None for another message, and for an employee's or a customer's."""
    if mail.bounce or mail.mailer or screening.is_own_address(mail.sender, own_addresses):
        return None
    forwarder = await _owner_of(tx, mail.sender, own_addresses)
    if forwarder is None:
        return None
    has_subject = bool(quotes.FORWARD_SUBJECT.match(mail.subject))
    if screening.is_from_own_site(mail.sender, mail.reply_to, own_addresses):  # this can be a contact form
        if not has_subject:
            originals = await asyncio.to_thread(forwards.originals, mail)
            return forwarder if any(each.sender == mail.reply_to for each in originals) else None
        names_author = mail.reply_to in await asyncio.to_thread(forwards.authors, mail)
        return forwarder if names_author else Forwarder.UNCLEAR
    if has_subject or await asyncio.to_thread(forwards.has_message, mail):
        return forwarder
    return Forwarder.UNCLEAR if await asyncio.to_thread(_quotes_outsider, mail, own_addresses) else None


def _quotes_outsider(mail: Mail, own_addresses: Collection[str]) -> bool:
    """Decide whether the text contains the message of a person outside the company."""
    ours = [mail.sender, *own_addresses]
    others = (each for each in forwards.quoted_authors(mail) if not screening.is_own_address(each, ours))
    return any(not lists.is_within(lists.domain_of(each), map(lists.domain_of, ours)) for each in others)


async def _owner_of(tx: Tx, address: str, own_addresses: Collection[str]) -> Forwarder | None:
    domain = lists.domain_of(address)
    is_inside = lists.is_within(domain, map(lists.domain_of, own_addresses))
    is_near = lists.is_within(domain, await senders.staff_domains(tx.connection))
    if not (is_inside or is_near or _has_company_name(address, own_addresses)):
        return None
    contacts = await senders.contacts_of(tx, address)
    if await senders.employee_name(tx.connection, address) or await senders.has_login(tx.connection, contacts):
        return None
    if contacts and await senders.is_confirmed(tx.connection, contacts[0]):
        return Forwarder.UNCLEAR if is_inside else None  # the customers of an internal help desk are colleagues
    return Forwarder.COMPANY if is_inside else Forwarder.UNCLEAR


def _has_company_name(address: str, own_addresses: Collection[str]) -> bool:
    """Decide whether an address at a public provider resembles the CRM's there, as acme.sales does acme.support."""
    mailbox, _, domain = address.partition("@")
    ours = (each.lower().partition("@")[0] for each in own_addresses if lists.is_public(lists.domain_of(each)))
    names = {word for each in ours for word in _FUNCTION_OR_SEPARATOR.split(each) if len(word) >= _MIN_NAME_LENGTH}
    return lists.is_public(domain) and any(name in mailbox for name in names)
