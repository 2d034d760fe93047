"""Connects a received message to the outreach that it answers: as an answer, or as an opt-out."""

from __future__ import annotations

import re
from typing import Final

from threefold_crm.mail_in.parser import Mail
from threefold_crm.mail_in.screening import Category, Finding
from threefold_crm.mail_out import identifiers, opt_out
from threefold_crm.mail_out.threads import CaseKey
from threefold_crm.request_context import Connection, Row, Tx

_WITH_TOKEN: Final = re.compile(rf"unsubscribe ({opt_out.TOKEN.pattern})")
_REQUEST: Final = re.compile(r"\W*(please\W+)?(unsubscribe( me)?|opt[- ]?out|stop)(\W+please)?\W*", re.IGNORECASE)
_OPTED_OUT: Final = Finding(Category.OPT_OUT, "The sender opted out. The contact is now marked Do not contact.")


async def take_opt_out(tx: Tx, mail: Mail) -> Finding | None:
    """Record an opt-out by the header List-Unsubscribe, or by a reply that begins with the line "unsubscribe".

    A reply with further text may hold a question. It has no finding, so that it also becomes an issue.
    """
    if found := _WITH_TOKEN.fullmatch(mail.subject.strip()):  # mail programs mark this message as automatic
        sent, is_all = await opt_out.mail_of(tx.connection, found[1]), True
    else:
        first, _, rest = mail.text.strip().partition("\n")
        asks = mail.finding is None and any(_REQUEST.fullmatch(each[:100]) for each in (first, mail.subject))
        sent = await _answered(tx.connection, mail) if asks else None
        if sent and sent["to_address"].lower() != mail.sender:
            return None
        is_all = not (rest if _REQUEST.fullmatch(first[:100]) else first).strip()
    if sent is None:
        return None
    await opt_out.record(tx, sent)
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
