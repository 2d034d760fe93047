"""Connects a received message to the sent e-mail that it returns or answers.

The message that a bounce returns is found also if a relay has replaced its Message-ID, and the bounce is recorded. A
reply to outreach counts as an answer, or as an opt-out.
"""

from __future__ import annotations

import re
from datetime import UTC, timedelta
from email.utils import parsedate_to_datetime
from typing import Final

from threefold_crm.mail_in.automatic_mail import Bounce, Category, SetAsideReason
from threefold_crm.mail_in.parser import Mail
from threefold_crm.mail_out import attempts, compose, identifiers, mail_queue, outreach_mail, transitions
from threefold_crm.mail_out.threads import CaseKey
from threefold_crm.request_context import Connection, Row, Tx

_RELAY_ID: Final = re.compile(r"[\w.+-]{10,}")
_ADDED_TO_SUBJECT: Final = re.compile(r"^(?:re: ?)+|\[#\w{10}\]|\s", re.IGNORECASE)
_DATE_TOLERANCE: Final = timedelta(seconds=2)
_OPENING_LENGTH: Final = 300  # of a bounce's text; the returned message may follow

_WITH_TOKEN: Final = re.compile(rf"unsubscribe ({outreach_mail.OPT_OUT_TOKEN.pattern})")
_REQUEST: Final = re.compile(r"\W*(please\W+)?(unsubscribe( me)?|opt[- ]?out|stop)(\W+please)?\W*", re.IGNORECASE)
_OPTED_OUT: Final = SetAsideReason(Category.OPT_OUT, "The sender opted out. The contact is now marked Do not contact.")


async def returned_message_id(connection: Connection, bounce: Bounce) -> str:
    """The Message-ID that the CRM gave the returned message. Unless exactly one message fits, that of the bounce."""
    for each in (bounce.message_id, bounce.headers.get(attempts.ID_HEADER.lower(), "")):
        if identifiers.parse_own(each):
            return each
    sent = await (await connection.execute(_SENT_TO, [_addresses(bounce)])).fetchall()
    relay_id = bounce.message_id.strip("<>").partition("@")[0]
    found = [mail for mail in sent if relay_id in _RELAY_ID.findall(mail["accepted_as"])]
    if not found:
        found = [mail for mail in sent if _has_subject_and_date(mail, bounce)]
        if any(mail["resends"] for mail in found):  # it may return the earlier sending
            return bounce.message_id
    return str(found[0]["message_id"]) if len(found) == 1 else bounce.message_id


async def record_bounce(tx: Tx, bounce: Bounce, text: str) -> None:
    """Fail the message, or queue it again if it came back for a limit of the account. ``text``: of the bounce."""
    returned = await returned_message_id(tx.connection, bounce)
    opening = "" if attempts.cause_of(bounce.reason) is attempts.RefusalCause.MESSAGE else text[:_OPENING_LENGTH]
    limit = next(filter(attempts.is_own_limit, (bounce.reason, *opening.split("\n\n"))), None)
    own = identifiers.parse_own(returned)
    words = attempts.without_recipient(limit or "", bounce.recipient)
    if not (words and own and await transitions.hold_returned(tx, own, words, _addresses(bounce))):
        status = "" if bounce.status == "5.0.0" or bounce.status in bounce.reason else bounce.status  # 5.0.0: no cause
        await mail_queue.mark_bounced(tx, returned, limit or f"{status} {bounce.reason}")


def _addresses(bounce: Bounce) -> list[str]:
    return [spelling for each in bounce.recipients for spelling in compose.spellings(each)]


def _has_subject_and_date(mail: Row, bounce: Bounce) -> bool:
    """The date excludes what a person has sent from the same mailbox. A relay may set it to the time of sending."""
    try:
        date = parsedate_to_datetime(bounce.headers.get("date", ""))
    except (ValueError, OverflowError):
        return False
    date = date.replace(tzinfo=date.tzinfo or UTC)
    own, returned = (_ADDED_TO_SUBJECT.sub("", each) for each in (mail["subject"], bounce.headers.get("subject", "")))
    times = filter(None, (mail["created_at"], mail["settled_at"]))
    return own == returned and any(abs(date - each) <= _DATE_TOLERANCE for each in times)


_SENT_TO: Final = """
    SELECT message_id, accepted_as, subject, resends, created_at, settled_at FROM crm.outgoing_mail
    WHERE lower(to_address) = ANY(%s) AND (message_id IS NOT NULL OR resends > 0) ORDER BY settled_at DESC LIMIT 1000
"""


async def take_opt_out(tx: Tx, mail: Mail) -> SetAsideReason | None:
    """Record an opt-out by the header List-Unsubscribe, or by a reply that begins with the line "unsubscribe".

    A reply with further text may hold a question. It has no finding, so that it also becomes an issue.
    """
    if found := _WITH_TOKEN.fullmatch(mail.subject.strip()):  # mail programs mark this message as automatic
        sent, is_all = await outreach_mail.mail_of_link(tx.connection, found[1]), True
    else:
        first, _, rest = mail.text.strip().partition("\n")
        asks = mail.finding is None and any(_REQUEST.fullmatch(each[:100]) for each in (first, mail.subject))
        sent = await _answered(tx.connection, mail) if asks else None
        if sent and sent["to_address"].lower() != mail.sender:
            return None
        is_all = not (rest if _REQUEST.fullmatch(first[:100]) else first).strip()
    if sent is None:
        return None
    await outreach_mail.record_opt_out(tx, sent)
    return _OPTED_OUT if is_all else None


async def count_answer(tx: Tx, mail: Mail, case: CaseKey) -> None:
    """Mark the recipient as answered, if the message replies to outreach. The first answer counts."""
    if sent := await _answered(tx.connection, mail):
        await tx.connection.execute(_ANSWER, sent | {"kind": case[0], "case": case[1]})


async def _answered(connection: Connection, mail: Mail) -> Row | None:
    """The outreach that a message refers to. Without References: the sender's newest one whose subject it repeats."""
    own = [parsed[0] for parsed in map(identifiers.parse_own, mail.references) if parsed]
    values = {"own": own, "sender": "" if own else mail.sender, "subject": mail.subject}
    return await (await connection.execute(_ANSWERED, values)).fetchone()


_ANSWERED: Final = """
    SELECT id, outreach_id, contact_id, to_address, created_at FROM crm.outgoing_mail
    WHERE id = ANY(%(own)s::uuid[]) AND outreach_id IS NOT NULL
    UNION ALL SELECT m.id, outreach_id, contact_id, to_address, m.created_at
    FROM crm.outreach_messages o JOIN crm.outgoing_mail m ON outreach_id = o.id AND lower(to_address) = %(sender)s
    WHERE m.state = 'sent' AND position(lower(subject) IN lower(%(subject)s)) > 0
    ORDER BY created_at DESC LIMIT 1
"""
_ANSWER: Final = """
    UPDATE crm.outreach_recipients SET answered_at = now(), case_kind = %(kind)s, case_id = %(case)s
    WHERE contact_id = %(contact_id)s AND message_id = %(outreach_id)s AND answered_at IS NULL
"""
