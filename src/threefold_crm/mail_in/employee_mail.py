"""Finds the customer of an employee's message that belongs to no case: the author of the message that it forwards."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from threefold_crm.mail_in import bounces, forwards, lists, people, quotes, screening, senders
from threefold_crm.mail_in.parser import Mail
from threefold_crm.mail_in.screening import Category, Finding
from threefold_crm.model.errors import Invalid
from threefold_crm.request_context import Tx

_NO_FORWARD: Final = Finding(Category.EMPLOYEE, "An employee sent this message, and it belongs to no issue.")
_UNCLEAR: Final = Finding(
    Category.EMPLOYEE, "An employee forwarded this message, and it is unclear who the customer is."
)
UNCLEAR_MAILBOX: Final = Finding(
    Category.EMPLOYEE,
    "A mailbox that may be the company's forwarded this message, and it is unclear who the customer is.",
)


async def as_original(tx: Tx, mail: Mail, own_addresses: Collection[str]) -> Mail | Finding:
    """The customer's message within the employee's, or why the employee's message is set aside."""
    found = await asyncio.to_thread(forwards.originals, mail)
    domains = {lists.domain_of(each) for each in (mail.sender, *own_addresses)}
    for original in found:
        if original.sender == mail.sender or not await _can_be_customer(tx, original.sender, own_addresses):
            continue
        # An unknown address in, above or below the company's domain can be a colleague's.
        is_inside = lists.is_within(lists.domain_of(original.sender), domains)
        if not is_inside or await senders.contacts_of(tx, original.sender):
            return original
    return _UNCLEAR if found or quotes.FORWARD_SUBJECT.match(mail.subject) else _NO_FORWARD


async def for_customer(tx: Tx, mail: Mail, address: str, own_addresses: Collection[str]) -> Mail:
    """The message for the customer that an employee has entered; without one, its original. Raises Invalid."""
    if not address.strip() and isinstance(original := await as_original(tx, mail, own_addresses), Mail):
        return original
    customer = people.in_text(address)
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
    is_program = screening.is_no_reply(address) or bounces.DAEMON.match(address)
    if not address or is_program or screening.is_own_address(address, own_addresses):
        return False
    return not await senders.employee_name(tx.connection, address)
