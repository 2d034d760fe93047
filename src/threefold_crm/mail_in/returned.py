"""Finds the message that a bounce returns, also if a relay has replaced its Message-ID, and records the bounce."""

from __future__ import annotations

import re
from datetime import UTC, timedelta
from email.utils import parsedate_to_datetime
from typing import Final

from threefold_crm.mail_in.bounces import Bounce
from threefold_crm.mail_out import compose, identifiers, queue, refusals, rules, transitions
from threefold_crm.request_context import Connection, Row, Tx

_RELAY_ID: Final = re.compile(r"[\w.+-]{10,}")
_ADDED_TO_SUBJECT: Final = re.compile(r"^(?:re: ?)+|\[#\w{10}\]|\s", re.IGNORECASE)
_DATE_TOLERANCE: Final = timedelta(seconds=2)
_OPENING_LENGTH: Final = 300  # of a bounce's text; the returned message may follow


async def message_id(connection: Connection, bounce: Bounce) -> str:
    """The Message-ID that the CRM gave the returned message. Unless exactly one message fits, that of the bounce."""
    for each in (bounce.message_id, bounce.headers.get(rules.ID_HEADER.lower(), "")):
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


async def record(tx: Tx, bounce: Bounce, text: str) -> None:
    """Fail the message, or queue it again if it came back for a limit of the account. ``text``: of the bounce."""
    returned = await message_id(tx.connection, bounce)
    opening = "" if refusals.cause_of(bounce.reason) is refusals.Cause.MESSAGE else text[:_OPENING_LENGTH]
    limit = next(filter(refusals.is_own_limit, (bounce.reason, *opening.split("\n\n"))), None)
    own = identifiers.parse_own(returned)
    words = refusals.without_recipient(limit or "", bounce.recipient)
    if not (words and own and await transitions.hold_returned(tx, own, words, _addresses(bounce))):
        status = "" if bounce.status == "5.0.0" or bounce.status in bounce.reason else bounce.status  # 5.0.0: no cause
        await queue.mark_bounced(tx, returned, limit or f"{status} {bounce.reason}")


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
