"""Decides for whom a message speaks, and which of its further addresses enter the Cc of its case.

Any sender can write any Reply-To. So Reply-To can name the customer of a new case, but it gives its sender nothing: no
answer, no address in Cc, and no voice in a case that another sender opened.

An employee's message that belongs to no case speaks for the author of the message that it forwards.

A forward can also come from a mailbox of the company that is no employee's, such as sales@ beside the CRM's support@.
The domain of a public mail provider says nothing about the owner of an address. In doubt the forward is set aside:
either guess could show one person's words to another.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from dataclasses import replace
from enum import Enum, auto
from typing import Final

from threefold_crm.mail_in import automatic_mail, forwards, mailing_lists, mime, quotes, senders
from threefold_crm.mail_in import mime as people
from threefold_crm.mail_in.automatic_mail import Category, SetAsideReason
from threefold_crm.mail_in.mime import Person
from threefold_crm.mail_in.parser import Mail
from threefold_crm.mail_out import case_cc
from threefold_crm.mail_out.threads import CaseKey
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.request_context import Row, Tx

_FUNCTION_OR_SEPARATOR: Final = re.compile(r"support|service|help|desk|info|contact|office|customer|team|mail|[\W\d_]")
_MIN_NAME_LENGTH: Final = 4

_DELIVERY_HEADERS: Final = ("delivered-to", "x-original-to", "envelope-to", "resent-from")
_MIN_FORM_USERS: Final = 2  # a known contact that has named this many other people in Reply-To is a form

_NO_FORWARD: Final = SetAsideReason(Category.EMPLOYEE, "An employee sent this message, and it belongs to no issue.")
_UNCLEAR: Final = SetAsideReason(
    Category.EMPLOYEE, "An employee forwarded this message, and it is unclear who the customer is."
)
UNCLEAR_MAILBOX: Final = SetAsideReason(
    Category.EMPLOYEE,
    "A mailbox that may be the company's forwarded this message, and it is unclear who the customer is.",
)


class Forwarder(Enum):
    """Whose mailbox has forwarded a message."""

    COMPANY = auto()
    UNCLEAR = auto()


async def forwarder_of(tx: Tx, mail: Mail, own_addresses: Collection[str]) -> Forwarder | None:
    """Judge the sender of a forward. Returns None for another message, and for an employee's or a customer's."""
    if mail.bounce or mail.mailer or automatic_mail.is_own_address(mail.sender, own_addresses):
        return None
    forwarder = await _owner_of(tx, mail.sender, own_addresses)
    if forwarder is None:
        return None
    has_subject = bool(quotes.FORWARD_SUBJECT.match(mail.subject))
    if automatic_mail.is_from_own_site(mail.sender, mail.reply_to, own_addresses):  # this can be a contact form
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
    others = (each for each in forwards.quoted_authors(mail) if not automatic_mail.is_own_address(each, ours))
    return any(
        not mailing_lists.is_within(mailing_lists.domain_of(each), map(mailing_lists.domain_of, ours))
        for each in others
    )


async def _owner_of(tx: Tx, address: str, own_addresses: Collection[str]) -> Forwarder | None:
    domain = mailing_lists.domain_of(address)
    is_inside = mailing_lists.is_within(domain, map(mailing_lists.domain_of, own_addresses))
    is_near = mailing_lists.is_within(domain, await senders.staff_domains(tx.connection))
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
    ours = (
        each.lower().partition("@")[0]
        for each in own_addresses
        if mailing_lists.is_public(mailing_lists.domain_of(each))
    )
    names = {word for each in ours for word in _FUNCTION_OR_SEPARATOR.split(each) if len(word) >= _MIN_NAME_LENGTH}
    return mailing_lists.is_public(domain) and any(name in mailbox for name in names)


async def attribute(tx: Tx, mail: Mail, key: CaseKey | None, own: Collection[str]) -> tuple[Mail, CaseKey | None]:
    """The message with its author as the sender, and its case. ``key``: the case that it refers to."""
    if not mail.reply_to or mail.bounce:
        return mail, key
    for_person = replace(
        mail,
        sender=mail.reply_to,
        sender_name=mail.reply_to_name,
        mailer=mail.mailer or mail.sender,
        accepts_receipt=False,
    )
    if for_person.mailer == mail.reply_to:
        return replace(mail, mailer=""), key
    if key is None:
        return for_person if mail.mailer or await _is_from_form(tx, mail, own) else mail, None
    opener = await (await tx.connection.execute(_OPENER, [key[1]])).fetchone()
    if opener and opener["mailer"] and opener["mailer"] == for_person.mailer:  # a form may thread all its messages
        return for_person, key if opener["sender"] == mail.reply_to else None
    if mail.mailer and _domain(mail.mailer) != _domain(mail.sender):
        return replace(mail, sender=mail.mailer, sender_name="", mailer=""), key
    return mail, key


def others(mail: Mail, own: Collection[str]) -> tuple[list[str], list[str]]:
    """The addresses in Reply-To, and those in To and Cc, without the sender's and the CRM's."""
    ours = _ours(mail, own)

    def without_ours(people: tuple[Person, ...]) -> list[str]:
        addresses = dict.fromkeys(each.address for each in people if each.address not in (mail.sender, mail.mailer))
        return [each for each in addresses if not automatic_mail.is_own_address(each, ours)]

    recipients = mail.to + mail.cc
    return without_ours(mail.reply_to_all), without_ours(recipients) if len(recipients) > 1 else []


def of_people(mail: Mail, own: Collection[str]) -> list[str]:
    """The addresses in the source of a message, without the CRM's and the list's. An erasure searches them."""
    ours = {*own, mail.via.address} if mail.via else own
    return [each for each in mail.addresses if not automatic_mail.is_own_address(each, ours)]


async def keep_others(tx: Tx, mail: Mail, case: Row, own: Collection[str]) -> None:
    """Add the further addresses of the customer's message to its case: to its Cc or, in doubt, as suggestions."""
    reply_to, recipients = others(mail, own)
    doubtful = _possible_aliases(mail, own)
    opener = await (await tx.connection.execute(_OPENER, [case["id"]])).fetchone() if reply_to else None
    if opener and opener["reply_to"] != []:  # a changing Reply-To may be the next user of a form
        doubtful.update(reply_to)
    is_trusted = not mail.mailer and not mail.named_by and mail.finding is None
    addresses = {
        each: is_trusted and each not in doubtful and not await senders.employee_name(tx.connection, each)
        for each in (*reply_to, *recipients)
        if not automatic_mail.is_no_reply(each)
    }
    if addresses:
        await case_cc.add_received(tx, case, addresses)


def _ours(mail: Mail, own: Collection[str]) -> set[str]:
    """The CRM's addresses, and those through which mail servers and a list delivered the message."""
    headers = mime.read_headers(mail.raw) if len(mail.to + mail.cc) > 1 and mail.finding is None else None
    values = [each for name in _DELIVERY_HEADERS for each in headers.get_all(name, [])[:5]] if headers else []
    values += [mail.via.address] if mail.via and mail.via.address else []
    return {*own, *(str(each).rpartition("<")[2].strip("> \r\n\t") for each in values)}


def _possible_aliases(mail: Mail, own: Collection[str]) -> set[str]:
    """The recipients that may lead back to the CRM: those of its domain, and all of To if none is known to be its."""
    ours, domains = _ours(mail, own), {_domain(each) for each in own} - {_domain(mail.sender)}
    recipients = {each.address for each in mail.to + mail.cc}
    found = {each for each in recipients if _domain(each) in domains or automatic_mail.is_own_address(each, ours)}
    return found or {each.address for each in mail.to}


async def _is_from_form(tx: Tx, mail: Mail, own: Collection[str]) -> bool:
    """Whether a program sent the message for the person in Reply-To, as the contact form of a web site does."""
    is_own = automatic_mail.is_own_address(mail.sender, own)
    if not is_own and await senders.employee_name(tx.connection, mail.sender):
        return False
    if mail.shared_mailbox or await forwarder_of(tx, mail, own):
        return False
    if automatic_mail.is_own_address(mail.reply_to, own) or automatic_mail.is_no_reply(mail.reply_to):
        return False
    if is_own or automatic_mail.is_from_own_site(mail.sender, mail.reply_to, own):
        return not mail.references
    if (
        _domain(mail.sender) == _domain(mail.reply_to)
        or mail.sender in (each.address for each in mail.reply_to_all)
        or mail.reply_to in (each.address for each in mail.to)
        or (mail.finding is not None and mail.finding.category in (Category.BULK, Category.SPAM))
        or await senders.employee_name(tx.connection, mail.reply_to)
    ):
        return False
    return not await _is_known_person(tx, mail)


async def _is_known_person(tx: Tx, mail: Mail) -> bool:
    """A form's mailer can be a contact too. It is told from a person by its earlier messages."""
    contacts = await senders.contacts_of(tx, mail.sender)
    if deleted := await senders.deleted_contact_of(tx, mail.sender):
        contacts = [deleted]
    if not contacts:
        return False
    earlier = await (await tx.connection.execute(_EARLIER, [mail.sender])).fetchall()
    named = {row["reply_to"][0] for row in earlier if row["reply_to"]} - {mail.reply_to}
    wrote_alone = any(row["reply_to"] == [] for row in earlier)
    if mail.references or await senders.has_login(tx.connection, contacts):
        return True
    return len(named) < _MIN_FORM_USERS and (wrote_alone or await senders.is_confirmed(tx.connection, contacts[0]))


def _domain(address: str) -> str:
    return address.rpartition("@")[2].lower()


_OPENER: Final = "SELECT sender, mailer, reply_to FROM crm.incoming_mail WHERE record_id = %s AND outcome = 'issue'"
_EARLIER: Final = "SELECT reply_to FROM crm.incoming_mail WHERE sender = %s ORDER BY arrived_at DESC LIMIT 20"


async def as_original(tx: Tx, mail: Mail, own_addresses: Collection[str]) -> Mail | SetAsideReason:
    """The customer's message within the employee's, or why the employee's message is set aside."""
    found = await asyncio.to_thread(forwards.originals, mail)
    domains = {mailing_lists.domain_of(each) for each in (mail.sender, *own_addresses)}
    for original in found:
        if original.sender == mail.sender or not await _can_be_customer(tx, original.sender, own_addresses):
            continue
        # An unknown address in, above or below the company's domain can be a colleague's.
        is_inside = mailing_lists.is_within(mailing_lists.domain_of(original.sender), domains)
        if not is_inside or await senders.contacts_of(tx, original.sender):
            return original
    return _UNCLEAR if found or quotes.FORWARD_SUBJECT.match(mail.subject) else _NO_FORWARD


async def forward_for_customer(tx: Tx, mail: Mail, address: str, own_addresses: Collection[str]) -> Mail:
    """The message for the customer that an employee has entered; without one, its original. Raises Invalid."""
    if not address.strip() and isinstance(original := await as_original(tx, mail, own_addresses), Mail):
        return original
    customer = people.person_in_text(address)
    if not await _can_be_customer(tx, customer.address, own_addresses):
        problem = "is invalid" if address.strip() else "is required"
        problem = "is that of an employee, a program or the CRM" if customer.address else problem
        raise Invalid(
            f"the customer's address {problem}", {"customer": problem}, hint="enter the address that gets the answers"
        )
    if customer.address == mail.sender:  # the mailbox is a customer's after all
        return replace(mail, shared_mailbox="")
    found = await asyncio.to_thread(forwards.originals, mail)
    same = (each for each in found if each.sender == customer.address)
    return next(same, None) or forwards.without_original(mail, customer)


async def _can_be_customer(tx: Tx, address: str, own_addresses: Collection[str]) -> bool:
    is_program = automatic_mail.is_no_reply(address) or automatic_mail.DAEMON.match(address)
    if not address or is_program or automatic_mail.is_own_address(address, own_addresses):
        return False
    return not await senders.employee_name(tx.connection, address)
