"""Recognises messages that a program wrote: automatic replies (RFC 3834), lists, spam and bounces. Pure.

A bounce is a mail server's report about a message, in the standard format (RFC 3464) or as free text. Free text is
judged by what is the same in all languages: the sender, addresses, status codes and returned headers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from threefold_crm.mail_in import charsets, mime, quotes
from threefold_crm.mail_in.mime import MimePart

DAEMON: Final = re.compile(r"mail(er)?[-_. ]?(daemon|delivery?[-_. ](sub)?system)|\bmdaemon@", re.IGNORECASE)
POSTMASTER: Final = re.compile(r"\bpost_?master\b", re.IGNORECASE)
_ADMINISTRATOR: Final = re.compile(r"(?<![\w.-])(sys|mail)?admin(istrator)?@", re.IGNORECASE)
_PERSONAL_NAME: Final = re.compile(r"(?![^<]*(?:master|admin|system|mail))\W*+\w[^<]*<", re.IGNORECASE)
_NULL_PATH: Final = re.compile(r"<\s*>|<?mailer-daemon\b", re.IGNORECASE)
_STATUS: Final = re.compile(r"(?<![\w./-])[245]\.[0-7]\.\d{1,3}(?!\.?\d)")
# Neither a telephone number nor a street.
_SMTP_REPLY: Final = re.compile(
    r"(?<![\w.+/-])(?<![\d)] )(?:[45]\d\d[ :-]+#?[45]\.\d\.\d|(?:421|45[0-4]|55[0-4])[ :-]+[^\d\s]).{0,200}"
)
_FAILURE: Final = re.compile(
    r"undeliver|(non|not|not be)[- ]deliver|deliver.{0,30}(fail|error)|returned mail|fail(ure notice|ed mail)"
    r"|unzustellbar|non remis|onbestelbaar|no se puede entregar|non recapitabile",
    re.IGNORECASE,
)
_DELAY_SUBJECT: Final = re.compile(
    r"[^:]*(delay|warning(?!: \S+@)|still being retried)|.*notification: (delay|warn)", re.IGNORECASE
)
_DELAY_TEXT: Final = re.compile(
    r"warning (message )?only|only a temporary|will (be retried|(keep|continue) (to )?try)", re.IGNORECASE
)
_RETURNED: Final = re.compile(
    r"^(?:(?:received|return-path|dkim-signature): (?![>\d])|(?=(?:[\w-]++:.*+\n(?>[ \t].*+\n)*+){0,20}?message-id:))",
    re.IGNORECASE | re.MULTILINE,
)
_ORIGINAL_ID: Final = re.compile(r"^[> \t]*message-id:\s{0,20}(<[!-;=?-~]{1,500}>)", re.IGNORECASE | re.MULTILINE)
_OTHER_ADDRESSES: Final = re.compile(
    r"^[ \t]*(?:to|cc|subject):.*|\b(?:from|sender|message-id): *(?:.{0,60}?<)?\S+|\bsmtp=",
    re.IGNORECASE | re.MULTILINE,
)
_FIELD: Final = re.compile(
    r"^((?:final|original)-recipient|action|status|diagnostic-code|original-envelope-id) ?:(.*(?:\n[ \t]+\S.*)*)",
    re.IGNORECASE | re.MULTILINE,
)
_NOT_FAILED: Final = ("delay", "deliver", "relayed", "expanded")
_STATUS_TYPES: Final = ("message/delivery-status", "message/global-delivery-status")
_ORIGINAL_TYPES: Final = ("message/rfc822", "text/rfc822-headers", "message/global", "message/global-headers")
_MAX_REPORT_SIZE: Final = 100_000
_MAX_RECIPIENTS: Final = 100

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


@dataclass(frozen=True, slots=True)
class Bounce:
    """A mail server's report about a message. ``failed``: False for a delay or a success.

    ``recipients``: all that failed, in lower case. ``status``: such as "5.1.1". ``envelope_id``: ENVID (RFC 3461).
    ``headers``: those of the returned message, decoded, by their names in lower case. Each can be empty.
    """

    failed: bool
    message_id: str
    recipient: str
    reason: str
    recipients: tuple[str, ...] = ()
    status: str = ""
    envelope_id: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)


def has_null_path(message: MimePart) -> bool:
    """Whether the envelope has no sender. Only programs send such messages."""
    return bool(_NULL_PATH.match(message.header("return-path")))


def bounce_of(message: MimePart, subject: str, text: str, *, is_automatic_reply: bool) -> Bounce | None:
    """Read a message as a mail server's delivery report. Returns None if it is not such a report.

    ``is_automatic_reply`` says that the subject is that of an automatic reply; then only the standard format counts.
    """
    parts, text = list(message.walk()), text[:_MAX_REPORT_SIZE]
    status = next((_text(each) for each in parts if each.media_type in _STATUS_TYPES), None)
    start = found.start() if (found := _RETURNED.search(text)) else len(text)
    originals = (each.content for each in parts if each.media_type in _ORIGINAL_TYPES)
    returned = mime.read_headers(next(originals, text[start:].encode()))
    report = f"{text[:start]}\n{status or ''}"
    is_standard = status is not None and message.media_type == "multipart/report"
    is_returned = not set(message.addresses("to")).isdisjoint(returned.addresses("from", "return-path"))
    has_parts = status is not None or is_returned
    if not is_standard and (is_automatic_reply or not _is_report(message, subject, report, has_parts=has_parts)):
        return None
    ids = mime.message_ids(returned.header("message-id")) + _ORIGINAL_ID.findall(text)
    ids += mime.message_ids(message.header("in-reply-to"))
    headers = {name.lower(): charsets.header_text(value) for name, value in reversed(returned.items()[:200])}
    bounce = _with_fields(_from_text(message, subject, report, returned), status or report, returned)
    recipients = bounce.recipients[:_MAX_RECIPIENTS] if bounce.failed else ()
    return replace(bounce, message_id=next(iter(ids), ""), headers=headers, recipients=recipients)


def _text(part: MimePart) -> str:
    return charsets.clean(charsets.decode(part.content[:_MAX_REPORT_SIZE]))


def _is_report(message: MimePart, subject: str, report: str, *, has_parts: bool) -> bool:
    """The less certain it is that a server wrote the message, the more signs it needs. A postmaster can be a person.

    ``has_parts``: it has a status part, or returns a message of its recipient.
    """
    author = message.header("from")
    if message.parameter("report-type").lower() in ("disposition-notification", "feedback-report"):
        return False  # a read receipt or a complaint
    if DAEMON.search(author) or "x-failed-recipients" in message:
        return True
    is_null, is_reply = has_null_path(message), quotes.is_reply_or_forward(subject)
    is_named = not is_reply and bool(_FAILURE.search(subject.partition(":")[0]))
    reply, names_address = _SMTP_REPLY.search(report), bool(_mentioned(message, report))
    is_server = POSTMASTER.search(author) or "@" not in author
    if is_server and (is_null or message.header("auto-submitted").lower().startswith("auto")):
        return bool(reply) or has_parts or is_named or (is_null and names_address and not is_reply)
    has_code = bool(reply and _STATUS.search(reply[0]))
    if is_null:
        return has_code or is_named or (has_parts and names_address and bool(_FAILURE.search(report)))
    is_personal = (
        is_reply or _PERSONAL_NAME.match(author) or "user-agent" in message or re.search(r"\w ?\?(\s|$)", report)
    )
    signs = has_parts + is_named + bool(reply) + names_address
    if is_personal:
        return bool(is_server) and has_parts and signs >= 3
    if _ADMINISTRATOR.search(author) and has_code and (has_parts or (is_named and ":" in subject)):
        own = tuple(each[each.rfind("@") :] for each in message.addresses("to"))
        if names_address and not any(each.endswith(own) for each in _mentioned(message, report)):
            return True  # an administrator who reports a fault names an address of the CRM's domain
    return signs >= 2 and (has_parts or is_named) if is_server else has_parts and is_named and names_address


def _mentioned(message: MimePart, report: str) -> list[str]:
    """The addresses in the text of a report, without those of its sender, its recipient and the postmaster."""
    own = set(message.addresses("from", "to"))
    found = mime.addresses_in(_OTHER_ADDRESSES.sub("", report))
    return [each for each in found if each not in own and not POSTMASTER.match(each) and not DAEMON.match(each)]


def _from_text(message: MimePart, subject: str, report: str, returned: MimePart) -> Bounce:
    mentioned, addressed = _mentioned(message, report), returned.addresses("to", "cc")
    recipients = message.addresses("x-failed-recipients") or [
        each for each in mentioned[:_MAX_RECIPIENTS] if each in addressed
    ]
    recipients = recipients or mentioned[:1] or (addressed if len(addressed) == 1 else [])
    reason = reply[0].strip() if (reply := _SMTP_REPLY.search(report)) else ""
    is_delay = _DELAY_TEXT.search(report) or _DELAY_SUBJECT.match(subject)
    return Bounce(
        not is_delay, "", next(iter(recipients), ""), reason or subject[:200], tuple(recipients), _status(reason)
    )


def _with_fields(bounce: Bounce, report: str, returned: MimePart) -> Bounce:
    """Standard fields win over the text. A repeated field starts the next recipient: empty lines are often missing."""
    blocks: list[dict[str, str]] = [{}]
    for name, value in _FIELD.findall(report):
        if name.lower() in blocks[-1]:
            blocks.append({})
        blocks[-1][name.lower()] = re.sub(r"^[\w-]+ ?; ?", "", " ".join(value.split()))[:300]
    bounce = replace(bounce, envelope_id=blocks[0].get("original-envelope-id", ""))
    blocks = [each for each in blocks if each.get("action") or _status(each.get("status", ""))]
    if not blocks:
        return bounce
    failed = [
        each
        for each in blocks
        if not (each.get("action") or each["status"]).lower().startswith((*_NOT_FAILED, "2", "4"))
    ]
    first = (failed or blocks)[0]
    addressed = set(returned.addresses("to", "cc"))
    named = (
        mime.addresses_in(f"{each.get('original-recipient')} {each.get('final-recipient')}")
        for each in failed or blocks
    )
    recipients = (
        tuple(dict.fromkeys(max(each, key=addressed.__contains__) for each in named if each)) or bounce.recipients
    )
    return replace(
        bounce,
        failed=bool(failed),
        recipient=next(iter(recipients), ""),
        recipients=recipients,
        reason=first.get("diagnostic-code") or first.get("status") or bounce.reason,
        status=_status(first.get("status", "")) or bounce.status,
    )


def _status(text: str) -> str:
    return found[0] if (found := _STATUS.search(text)) else ""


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
class SetAsideReason:
    """The category and the reason with which a message is set aside. ``reason`` is a sentence for employees."""

    category: Category
    reason: str


def accepts_receipt(headers: MimePart, sender: str) -> bool:
    suppressed = re.search(r"all|oof|autoreply", headers.header("x-auto-response-suppress"), re.IGNORECASE)
    # The header of a rule hides whether a program wrote a reply.
    may_loop = _word(headers, "auto-submitted") not in ("", "no") and (
        "in-reply-to" in headers or "references" in headers
    )
    return not suppressed and not may_loop and not is_no_reply(sender)


def is_automatic_subject(subject: str) -> bool:
    return bool(_AUTOMATIC_SUBJECT.match(subject))


def is_forward_by_rule(message: MimePart, sender: str, subject: str) -> bool:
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


def finding_of(
    message: MimePart, sender: str, subject: str, bounce: Bounce | None, author: str
) -> SetAsideReason | None:
    """Why the message is set aside; None if its headers show nothing against a person as its author.

    ``author``: the address of the person whose message a rule forwarded.
    """
    if bounce is not None:
        return _bounce_finding(bounce)
    if _word(message, "x-spam-flag") == "yes" or _word(message, "x-spam") in ("yes", "true"):
        return SetAsideReason(Category.SPAM, "The mail server marked the message as spam.")
    if any("dmarc=fail" in message.header(name).lower() for name in _AUTHENTICATION_HEADERS):
        return SetAsideReason(
            Category.SPAM, "The sender's address may be forged: it failed the mail server's DMARC check."
        )
    is_forward = bool(author) and not (DAEMON.match(author) or POSTMASTER.match(author))
    if sign := _sign_of_program(message, subject, is_passed_on=is_forward or _is_redirected(message, sender)):
        return SetAsideReason(Category.AUTOMATIC, f"A program sent this message ({sign}).")
    if sign := sign_of_list(message):
        return SetAsideReason(Category.BULK, f"The message was sent to many recipients ({sign}).")
    if not sender:
        return SetAsideReason(Category.NO_SENDER, "The message has no valid sender address.")
    return None


def _is_redirected(message: MimePart, sender: str) -> bool:
    """Whether a rule of another mailbox than the sender's passed the message on."""
    owners = set(message.addresses(_RULE_OWNERS))
    if not owners and "x-ms-exchange-generated-message-source" in message:
        owners = set(message.addresses("resent-from"))
    was_received = "resent-from" in message or owners <= set(message.addresses("to", "cc"))
    return bool(owners) and sender not in owners and was_received


def _bounce_finding(bounce: Bounce) -> SetAsideReason:
    about = f"a message to {bounce.recipient}" if bounce.recipient else "a message"
    detail = f": {bounce.reason.rstrip('.')}." if bounce.reason else "."
    if bounce.failed:
        return SetAsideReason(Category.BOUNCE, f"A mail server could not deliver {about}{detail}")
    return SetAsideReason(Category.DELIVERY_NOTICE, f"A mail server reports a delay or the delivery of {about}{detail}")


def _word(message: MimePart, name: str) -> str:
    """The first word of a header, in lower case."""
    found = re.match(r"[a-z0-9_-]{1,40}", message.header(name).lower())
    return found[0] if found else ""


def _sign_of_program(message: MimePart, subject: str, *, is_passed_on: bool) -> str:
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
        "empty Return-Path": has_null_path(message),
        "a report": message.media_type == "multipart/report",
        "the subject of an automatic reply": is_automatic_subject(subject),
    }
    return next((name for name, applies in signs.items() if applies), "")


def sign_of_list(message: MimePart) -> str:
    """The header that marks the message as list mail; empty if there is none."""
    if (precedence := _word(message, "precedence")) in ("bulk", "list", "junk"):
        return f"Precedence: {precedence}"
    return next((name for name in ("List-Id", "List-Unsubscribe") if name in message), "")
