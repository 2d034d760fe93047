"""Recognises messages that a program wrote: automatic replies (RFC 3834), lists, spam and bounces (RFC 3464). Pure."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from threefold_crm.mail_in import bounces, quotes
from threefold_crm.mail_in.bounces import Bounce
from threefold_crm.mail_in.mime import Part

_NO_REPLY: Final = re.compile(r"(no[-_.]?reply|do[-_.]?not[-_.]?reply|postmaster|bounces?|owner-[^@]*)[@+-]")
_WEB_SERVER: Final = re.compile(r"(wordpress|www|www-data|apache|website|webforms?|form-?(submission|response)s?)@")
_AUTOMATIC_SUBJECT: Final = re.compile(
    r"(auto(ma[a-z]+)?[- ]?(reply|response|antwoo?r[dt]|svar|vastaus)|out of (the )?office( autoreply| reply)?"
    r"|abwesenheitsnotiz|(réponse|respuesta|r[ei]sposta|odpowiedź) autom\w+"
    r"|автоматический ответ|自動応答|自动[答回]复)\s?[:\uff1a]",
    re.IGNORECASE,
)
_AUTOMATIC_HEADERS: Final = ("x-autoreply", "x-autorespond", "x-autoresponder")
# The second has the check of the message as it reached a Google group.
_AUTHENTICATION_HEADERS: Final = ("authentication-results", "x-original-authentication-results")
_RULE_OWNERS: Final = "x-ms-exchange-inbox-rules-loop"  # each mailbox whose rule passed on or wrote the message


class Category(StrEnum):
    """Why a message is set aside. The values are stored."""

    AUTOMATIC = "automatic"
    BULK = "bulk"
    SPAM = "spam"
    BOUNCE = "bounce"
    DELIVERY_NOTICE = "delivery notice"
    LOOP = "loop"
    FLOOD = "flood"
    EMPLOYEE = "employee"
    NO_SENDER = "no sender"
    TOO_LARGE = "too large"
    UNREADABLE = "unreadable"
    OPT_OUT = "opt-out"
    DELETED_CUSTOMER = "deleted customer"


@dataclass(frozen=True, slots=True)
class Finding:
    """The category and the reason with which a message is set aside. ``reason`` is a sentence for employees."""

    category: Category
    reason: str


def accepts_receipt(headers: Part, sender: str) -> bool:
    suppressed = re.search(r"all|oof|autoreply", headers.header("x-auto-response-suppress"), re.IGNORECASE)
    # The header of a rule hides whether a program wrote a reply.
    may_loop = _word(headers, "auto-submitted") not in ("", "no") and (
        "in-reply-to" in headers or "references" in headers
    )
    return not suppressed and not may_loop and not is_no_reply(sender)


def is_automatic_subject(subject: str) -> bool:
    return bool(_AUTOMATIC_SUBJECT.match(subject))


def is_forward_by_rule(message: Part, sender: str, subject: str) -> bool:
    """Whether a rule of the sender's mailbox forwarded another message. Its automatic replies have the same headers."""
    is_by_rule = sender in message.addresses(_RULE_OWNERS) or _word(message, "auto-submitted") == "auto-forwarded"
    prefix = quotes.FORWARD_SUBJECT.match(subject)
    return is_by_rule and prefix is not None and not is_automatic_subject(subject[prefix.end() :])


def is_no_reply(address: str) -> bool:
    """Whether the name of the address shows that no person reads its mail."""
    return bool(_NO_REPLY.match(address) or _WEB_SERVER.match(address))


def is_from_own_site(sender: str, reply_to: str, own_addresses: Collection[str]) -> bool:
    """Whether an address of the CRM's domain asks for replies to another domain, as a contact form does."""
    domains = {each.lower().rpartition("@")[2] for each in own_addresses if each}
    return bool(reply_to) and sender.rpartition("@")[2] in domains and reply_to.rpartition("@")[2] not in domains


def is_own_address(address: str, own_addresses: Collection[str]) -> bool:
    """Whether it is one of the CRM's addresses, also in the form NAME+TOKEN@DOMAIN."""
    return not {address, re.sub(r"\+[^@]*@", "@", address)}.isdisjoint(each.lower() for each in own_addresses)


def finding_of(message: Part, sender: str, subject: str, bounce: Bounce | None, author: str) -> Finding | None:
    """Why the message is set aside; None if its headers show nothing against a person as its author.

    ``author``: the address of the person whose message a rule forwarded.
    """
    if bounce is not None:
        return _bounce_finding(bounce)
    if _word(message, "x-spam-flag") == "yes" or _word(message, "x-spam") in ("yes", "true"):
        return Finding(Category.SPAM, "The mail server marked the message as spam.")
    if any("dmarc=fail" in message.header(name).lower() for name in _AUTHENTICATION_HEADERS):
        return Finding(Category.SPAM, "The sender's address may be forged: it failed the mail server's DMARC check.")
    is_forward = bool(author) and not (bounces.DAEMON.match(author) or bounces.POSTMASTER.match(author))
    if sign := _sign_of_program(message, subject, is_passed_on=is_forward or _is_redirected(message, sender)):
        return Finding(Category.AUTOMATIC, f"A program sent this message ({sign}).")
    if sign := sign_of_list(message):
        return Finding(Category.BULK, f"The message was sent to many recipients ({sign}).")
    if not sender:
        return Finding(Category.NO_SENDER, "The message has no valid sender address.")
    return None


def _is_redirected(message: Part, sender: str) -> bool:
    """Whether a rule of another mailbox than the sender's passed the message on."""
    owners = set(message.addresses(_RULE_OWNERS))
    if not owners and "x-ms-exchange-generated-message-source" in message:
        owners = set(message.addresses("resent-from"))
    was_received = "resent-from" in message or owners <= set(message.addresses("to", "cc"))
    return bool(owners) and sender not in owners and was_received


def _bounce_finding(bounce: Bounce) -> Finding:
    about = f"a message to {bounce.recipient}" if bounce.recipient else "a message"
    detail = f": {bounce.reason.rstrip('.')}." if bounce.reason else "."
    if bounce.failed:
        return Finding(Category.BOUNCE, f"A mail server could not deliver {about}{detail}")
    return Finding(Category.DELIVERY_NOTICE, f"A mail server reports a delay or the delivery of {about}{detail}")


def _word(message: Part, name: str) -> str:
    """The first word of a header, in lower case."""
    found = re.match(r"[a-z0-9_-]{1,40}", message.header(name).lower())
    return found[0] if found else ""


def _sign_of_program(message: Part, subject: str, *, is_passed_on: bool) -> str:
    """Name the first sign that a program wrote the message, or return "" if there is none.

    ``is_passed_on`` says that a rule of Exchange passed the message on. Such a rule marks a person's message as
    generated.
    """
    harmless = ("no", "auto-forwarded", *(["auto-generated"] if is_passed_on else []))
    submitted = (str(each).lower() for each in message.get_all("auto-submitted", []))
    signs = {
        "Auto-Submitted": any(each and not each.startswith(harmless) for each in submitted),
        "X-Autoreply": any(name in message and _word(message, name) != "no" for name in _AUTOMATIC_HEADERS),
        "Precedence: auto_reply": "auto_reply" in (_word(message, "precedence"), _word(message, "x-precedence")),
        "X-Auto-Response-Suppress: All": _word(message, "x-auto-response-suppress") == "all" and not is_passed_on,
        "empty Return-Path": bounces.has_null_path(message),
        "a report": message.media_type == "multipart/report",
        "the subject of an automatic reply": is_automatic_subject(subject),
    }
    return next((name for name, applies in signs.items() if applies), "")


def sign_of_list(message: Part) -> str:
    """The header that marks the message as list mail; empty if there is none."""
    if (precedence := _word(message, "precedence")) in ("bulk", "list", "junk"):
        return f"Precedence: {precedence}"
    return next((name for name in ("List-Id", "List-Unsubscribe") if name in message), "")
