"""Decides for whom a message speaks, and which of its further addresses enter the Cc of its case.

Any sender can write any Reply-To. So Reply-To can name the customer of a new case, but it gives its sender nothing: no
answer, no address in Cc, and no voice in a case that another sender opened.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from threefold_crm.mail_in import deleted_senders, mime, screening, senders, shared_mailboxes
from threefold_crm.mail_in.parser import Mail
from threefold_crm.mail_in.people import Person
from threefold_crm.mail_in.screening import Category
from threefold_crm.mail_out import copies
from threefold_crm.mail_out.threads import CaseKey
from threefold_crm.request_context import Row, Tx

_DELIVERY_HEADERS: Final = ("delivered-to", "x-original-to", "envelope-to", "resent-from")
_MIN_FORM_USERS: Final = 2  # a known contact that has named this many other people in Reply-To is a form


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
        return [each for each in addresses if not screening.is_own_address(each, ours)]

    recipients = mail.to + mail.cc
    return without_ours(mail.reply_to_all), without_ours(recipients) if len(recipients) > 1 else []


def of_people(mail: Mail, own: Collection[str]) -> list[str]:
    """The addresses in the source of a message, without the CRM's and the list's. An erasure searches them."""
    ours = {*own, mail.via.address} if mail.via else own
    return [each for each in mail.addresses if not screening.is_own_address(each, ours)]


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
        if not screening.is_no_reply(each)
    }
    if addresses:
        await copies.add_received(tx, case, addresses)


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
    found = {each for each in recipients if _domain(each) in domains or screening.is_own_address(each, ours)}
    return found or {each.address for each in mail.to}


async def _is_from_form(tx: Tx, mail: Mail, own: Collection[str]) -> bool:
    """Whether a program sent the message for the person in Reply-To, as the contact form of a web site does."""
    is_own = screening.is_own_address(mail.sender, own)
    if not is_own and await senders.employee_name(tx.connection, mail.sender):
        return False
    if mail.shared_mailbox or await shared_mailboxes.forwarder_of(tx, mail, own):
        return False
    if screening.is_own_address(mail.reply_to, own) or screening.is_no_reply(mail.reply_to):
        return False
    if is_own or screening.is_from_own_site(mail.sender, mail.reply_to, own):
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
    if deleted := await deleted_senders.contact_of(tx, mail.sender):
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
