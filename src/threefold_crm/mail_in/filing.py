"""Files a message: as a new query, as a message in its case, or set aside with a reason.

One transaction holds the records and the row in crm.incoming_mail, whose fingerprint is unique. So a message makes one
entry, however often and by however many processes it is filed. A lock serialises these transactions; two messages of an
unknown sender therefore make one contact.

Only a message from the case's customer or from an address in its Cc is shown to that customer. Other people's are
internal. Messages of programs make no record at all, so that they cause no notification, which a program could answer.

A received message is connected to the sent e-mail that it returns or answers. The message that a bounce returns is
found also if a relay has replaced its Message-ID, and the bounce is recorded. A reply to outreach counts as an answer,
or as an opt-out.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

import psycopg

from threefold.kernel.errors import NotFound, Unavailable
from threefold.kernel.report import log_event
from threefold_crm.clocks import case_clocks, case_states
from threefold_crm.mail_in import accepted_lists, addressing, automatic_mail, parser, senders, stored_mail
from threefold_crm.mail_in.addressing import Forwarder
from threefold_crm.mail_in.automatic_mail import Bounce, Category, SetAsideReason
from threefold_crm.mail_in.bodies import IncomingFile
from threefold_crm.mail_in.parser import Mail, Remark
from threefold_crm.mail_out import (
    attempts,
    case_cc,
    compose,
    identifiers,
    mail_queue,
    outreach_mail,
    threads,
    transitions,
)
from threefold_crm.mail_out.threads import CaseKey
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications import inbox
from threefold_crm.records import attachments
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

LIVE_KIND: Final = "incoming_mail"  # the kind of the live events about incoming mail
REASON: Final = "received by e-mail"  # for the data log
MAX_MESSAGES: Final = 30  # of one sender within FLOOD_WINDOW
FLOOD_WINDOW: Final = timedelta(minutes=10)
MAX_RECEIPTS: Final = 3  # to one address within an hour
_MAX_RECEIPT_DELAY: Final = timedelta(days=1)
_PREVIEW_LENGTH: Final = 2000
_BULKY_SIZE: Final = 2**20
_LOCK_KEY: Final = 0x7EF036  # arbitrary; unique among the advisory locks of this database
_NO_SUBJECT: Final = "(no subject)"

_RELAY_ID: Final = re.compile(r"[\w.+-]{10,}")
_ADDED_TO_SUBJECT: Final = re.compile(r"^(?:re: ?)+|\[#\w{10}\]|\s", re.IGNORECASE)
_DATE_TOLERANCE: Final = timedelta(seconds=2)
_OPENING_LENGTH: Final = 300  # of a bounce's text; the returned message may follow

_WITH_TOKEN: Final = re.compile(rf"unsubscribe ({outreach_mail.OPT_OUT_TOKEN.pattern})")
_REQUEST: Final = re.compile(r"\W*(please\W+)?(unsubscribe( me)?|opt[- ]?out|stop)(\W+please)?\W*", re.IGNORECASE)
_OPTED_OUT: Final = SetAsideReason(Category.OPT_OUT, "The sender opted out. The contact is now marked Do not contact.")


class MailOutcome(StrEnum):
    """What became of a message. The values are stored."""

    ISSUE = "issue"
    ANSWER = "answer"
    NOTE = "note"
    SET_ASIDE = "set aside"
    DISMISSED = "dismissed"
    ERASED = "erased"


@dataclass(frozen=True, slots=True)
class Filed:
    """The result for one message. ``repeated``: it was filed earlier, with this result."""

    outcome: MailOutcome
    record_kind: str | None = None
    record_id: UUID | None = None
    interaction_id: UUID | None = None
    contact_id: UUID | None = None
    category: str = ""
    reason: str = ""
    warning: str = ""
    receipt: bool = False
    repeated: bool = False


async def file(
    tx: Tx, mail: Mail, arrived_at: datetime, own_addresses: Collection[str], erased: Collection[bytes] = ()
) -> Filed:
    """File a message once. It is saved when the caller's commit is confirmed, also if it is repeated.

    ``erased``: the fingerprints in the erasure ledger. Raises only errors after which a later attempt can succeed.
    """
    await lock(tx)
    # A visible row may not be durable yet. This writes, so the commit waits for all earlier WAL too.
    known = await (await tx.connection.execute(_CONFIRM, [mail.fingerprint])).fetchone()
    if known is not None:
        return Filed(**{**known, "outcome": MailOutcome(known["outcome"])}, repeated=True)
    if mail.fingerprint in erased:
        await store(tx, Mail(mail.fingerprint), Filed(MailOutcome.ERASED), arrived_at)
        return Filed(MailOutcome.ERASED)
    try:
        # A savepoint. Notifications come last, because they read the sender from the stored row.
        async with tx.connection.transaction(), inbox.notify_together(tx):
            mail = parser.from_author(mail, own_addresses)
            key = await case_of(tx, mail)
            mail = await accepted_lists.admit(tx, mail, own_addresses, has_case=key is not None)
            mail, key = await addressing.attribute(tx, mail, key, own_addresses)
            entered, filed = await _decide(tx, mail, key, arrived_at, own_addresses)
            await store(tx, entered, filed, arrived_at, own_addresses)
    except Exception as error:
        if _is_temporary(error):
            raise
        log_event("a message cannot be filed and is set aside", level="warning", error=type(error).__name__)
        reason = "The message could not be filed because of an error in the CRM."
        filed = Filed(MailOutcome.SET_ASIDE, category=Category.UNREADABLE, reason=reason)
        await store(tx, mail, filed, arrived_at, own_addresses)
    return filed


async def lock(tx: Tx) -> None:
    await tx.connection.execute("SELECT pg_advisory_xact_lock(%s)", [_LOCK_KEY])


async def store(tx: Tx, mail: Mail, filed: Filed, arrived_at: datetime, own_addresses: Collection[str] = ()) -> None:
    """Write or replace the row of a message. It has the source, unless the message is filed without its files."""
    is_aside = filed.outcome is MailOutcome.SET_ASIDE
    is_cut = mail.finding is not None and mail.finding.category is Category.TOO_LARGE
    tx.bulky = tx.bulky or len(mail.raw) > _BULKY_SIZE
    values = asdict(filed) | {name: getattr(mail, name) for name in ("fingerprint", "sender", "sender_name", "subject")}
    values["reply_to"], values["cc"] = addressing.others(mail, own_addresses)
    values |= {
        "mailer": mail.mailer,
        "id": tx.new_id(),
        "arrived_at": arrived_at,
        "preview": mail.text[:_PREVIEW_LENGTH] if is_aside else "",
        "quoted": "" if is_aside else mail.quoted,
        "raw": mail.raw or None if is_aside or not is_cut else None,
        "addresses": addressing.of_people(mail, own_addresses),
        "via": mail.named_by,
        "html_digest": stored_mail.digest_of(mail.text) if mail.has_html and not is_aside else None,
        "forwarded_by": mail.remark.employee.address if mail.remark else mail.shared_mailbox,
        "list_name": mail.list_name if is_aside else "",
    }
    row = (await (await tx.connection.execute(_STORE, values)).fetchall())[0]
    tx.changed.add(RecordChange(LIVE_KIND, row["id"]))


async def case_of(tx: Tx, mail: Mail) -> CaseKey | None:
    """The case that a message refers to: by In-Reply-To and References, then by a token."""
    references = [await returned_message_id(tx.connection, mail.bounce)] if mail.bounce else []
    found = await threads.case_of_messages(tx.connection, [*references, *mail.references])
    return found or await threads.case_of_token(tx.connection, [*mail.recipients, mail.subject])


async def enter(tx: Tx, mail: Mail, key: CaseKey | None, own_addresses: Collection[str], *, receipt: bool) -> Filed:
    """Add a message to its case. Without a case, or if the case or its customer is gone, open a query.

    ``receipt``: confirm a new query to its sender.
    """
    contacts = await senders.contacts_of(tx, mail.sender)
    case = await _lock_case(tx, key)
    if key is None or case is None:
        filed = await _open_query(tx, mail, contacts, receipt=receipt)
        case = {"id": filed.record_id, "contact_id": filed.contact_id}
    else:
        filed = await _add_message(tx, mail, contacts, key[0], case)
    if filed.outcome is not MailOutcome.NOTE and filed.contact_id == case["contact_id"]:
        await addressing.keep_others(tx, mail, case, own_addresses)
    if filed.record_kind and filed.record_id:
        await count_answer(tx, mail, (filed.record_kind, filed.record_id))
    return filed


def _is_temporary(error: Exception) -> bool:
    """Whether the database is the cause, and not the message."""
    if isinstance(error, psycopg.errors.ProgramLimitExceeded):
        return False
    of_schema = (psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn)
    return isinstance(error, (Unavailable, psycopg.OperationalError, psycopg.InterfaceError, *of_schema))


async def is_employees_own(tx: Tx, mail: Mail, key: CaseKey | None) -> bool:
    """Whether an employee or a shared mailbox sent a message without a case. `enter` would make that a customer."""
    is_internal = bool(mail.shared_mailbox or await senders.employee_name(tx.connection, mail.sender))
    return is_internal and not await _lock_case(tx, key)


async def _decide(
    tx: Tx, mail: Mail, key: CaseKey | None, arrived_at: datetime, own_addresses: Collection[str]
) -> tuple[Mail, Filed]:
    """Returns the message as it is filed, which for an employee's forward is the original, and the result."""
    forwarder = await addressing.forwarder_of(tx, mail, own_addresses)
    if forwarder is Forwarder.COMPANY or (forwarder and not await _lock_case(tx, key)):
        mail = replace(mail, shared_mailbox=mail.sender)
    received = mail
    finding = await _loop(tx, mail, own_addresses) or await take_opt_out(tx, mail)
    finding = finding or mail.finding or await _flood(tx, mail, arrived_at)
    if finding is None and await is_employees_own(tx, mail, key):
        found = await addressing.as_original(tx, mail, own_addresses)
        if forwarder is Forwarder.UNCLEAR or (forwarder and isinstance(found, SetAsideReason)):
            found = addressing.UNCLEAR_MAILBOX
        mail, finding = (found, None) if isinstance(found, Mail) else (mail, found)
    if finding is not None:
        return mail, await _set_aside(tx, mail, finding, key)
    if deleted := await senders.deleted_contact_of(tx, mail.sender):
        category = Category.DELETED_CUSTOMER
        return received, Filed(
            MailOutcome.SET_ASIDE, contact_id=deleted, category=category, reason=senders.DELETED_SENDER
        )
    return mail, await enter(tx, mail, key, own_addresses, receipt=await _gets_receipt(tx, mail, arrived_at))


async def _loop(tx: Tx, mail: Mail, own_addresses: Collection[str]) -> SetAsideReason | None:
    if mail.bounce is not None:
        return None
    if await threads.is_own(tx.connection, mail.message_id):
        return SetAsideReason(Category.LOOP, "The CRM sent this message, and it came back.")
    if automatic_mail.is_own_address(mail.sender, own_addresses):
        return SetAsideReason(Category.LOOP, "The sender is the CRM's own address.")
    return None


async def _flood(tx: Tx, mail: Mail, arrived_at: datetime) -> SetAsideReason | None:
    """Count by the time of arrival: after an outage, many ordinary messages are filed in a short time."""
    cursor = await tx.connection.execute(_RECENT, [mail.sender, arrived_at - FLOOD_WINDOW, arrived_at, MAX_MESSAGES])
    if cursor.rowcount < MAX_MESSAGES:
        return None
    minutes = FLOOD_WINDOW.seconds // 60
    return SetAsideReason(Category.FLOOD, f"This address sent more than {MAX_MESSAGES} messages in {minutes} minutes.")


async def _gets_receipt(tx: Tx, mail: Mail, arrived_at: datetime) -> bool:
    if not mail.accepts_receipt or tx.now - arrived_at > _MAX_RECEIPT_DELAY:
        return False
    cursor = await tx.connection.execute(_RECEIPTS, [mail.sender, tx.now - 2 * _MAX_RECEIPT_DELAY])
    return cursor.rowcount < MAX_RECEIPTS


async def _set_aside(tx: Tx, mail: Mail, finding: SetAsideReason, key: CaseKey | None) -> Filed:
    bounce = mail.bounce
    if bounce is not None and bounce.failed:
        await record_bounce(tx, bounce, mail.text)
    contacts = await senders.contacts_of(tx, bounce.recipient if bounce else mail.sender)
    kind, id_ = key or (None, None)
    contact = contacts[0] if contacts else None
    return Filed(MailOutcome.SET_ASIDE, kind, id_, contact_id=contact, category=finding.category, reason=finding.reason)


async def _lock_case(tx: Tx, key: CaseKey | None) -> Row | None:
    """The case, or the one that it was merged into. None if it or its customer is deleted or erased."""
    if key is None:
        return None
    try:
        case = await case_clocks.lock_merge_target(tx, RECORD_TYPES[key[0]], key[1])
    except (NotFound, Conflict):
        return None
    return case if (await tx.connection.execute(_CUSTOMER_EXISTS, [case["contact_id"]])).rowcount else None


async def _open_query(tx: Tx, mail: Mail, contacts: list[UUID], *, receipt: bool) -> Filed:
    contact = contacts[0] if contacts else await senders.create_unconfirmed(tx, mail.sender, mail.sender_name)
    values = {"contact_id": contact, "subject": mail.subject or _NO_SUBJECT, "body": mail.text}
    case = await records.make(tx, RECORD_TYPES["queries"], values)
    await _attach(tx, mail.files, ("queries", case["id"]), None)
    if mail.remark and (mail.remark.text or mail.remark.files):
        await _add_remark(tx, mail.remark, case)
    await threads.remember(tx, mail.message_id, "queries", case["id"])
    if receipt:
        await mail_queue.send_receipt(tx, "queries", case)
    return Filed(MailOutcome.ISSUE, "queries", case["id"], None, contact, warning=" ".join(mail.notes), receipt=receipt)


async def _add_remark(tx: Tx, remark: Remark, query: Row) -> None:
    address = remark.employee.address
    heading = f"{await senders.employee_name(tx.connection, address) or address} forwarded this e-mail"
    values = {
        "contact_id": query["contact_id"],
        "query_id": query["id"],
        "channel": "mail",
        "direction": "out",
        "internal": True,
        "body": f"{heading}:\n\n{remark.text}" if remark.text else f"{heading} with these files.",
    }
    note = await records.make(tx, RECORD_TYPES["interactions"], values)
    await _attach(tx, remark.files, ("queries", query["id"]), note["id"])


async def _add_message(tx: Tx, mail: Mail, contacts: list[UUID], kind: str, case: Row) -> Filed:
    employee = await senders.employee_name(tx.connection, mail.sender)
    if mail.shared_mailbox and case["contact_id"] not in contacts:
        employee = mail.shared_mailbox
    contact, warning = case["contact_id"], _EMPLOYEE_WARNING if employee else ""
    if not employee and contact not in contacts:
        contact = contacts[0] if contacts else await senders.create_unconfirmed(tx, mail.sender, mail.sender_name)
        if not await case_cc.is_in_cc(tx.connection, case["id"], mail.sender):
            warning = _STRANGER_WARNING
            await _reopen(tx, kind, case)
    values = {
        "contact_id": contact if warning else case["contact_id"],  # a public message is visible to this contact
        f"{RECORD_TYPES[kind].one}_id": case["id"],
        "channel": "mail",
        "direction": "out" if employee else "in",
        "internal": bool(warning),
        "body": mail.text or stored_mail.NO_TEXT,
    }
    message = await records.make(tx, RECORD_TYPES["interactions"], values)
    await _attach(tx, mail.files, (kind, case["id"]), message["id"])
    if not warning:  # remembered ids are sent to the customer, in References
        await threads.remember(tx, mail.message_id, kind, case["id"])
    outcome, notes = MailOutcome.NOTE if warning else MailOutcome.ANSWER, " ".join((warning, *mail.notes)).strip()
    return Filed(outcome, kind, case["id"], message["id"], None if employee else contact, warning=notes)


async def _reopen(tx: Tx, kind: str, case: Row) -> None:
    """Put the case back into the queue. Customers often reply from a second address."""
    await case_clocks.untie_status(tx, case["id"])
    if case["status"] == case_states.WAITING or case["status"] in case_states.ENDED[kind]:
        await records.change(tx, RECORD_TYPES[kind], case["id"], {"status": case_states.REOPENED[kind]}, None)


async def _attach(tx: Tx, files: Sequence[IncomingFile], key: CaseKey, interaction: UUID | None) -> None:
    new = [attachments.NewFile(each.name, each.media_type, each.data) for each in files]
    await attachments.put_all(tx, RECORD_TYPES[key[0]], key[1], new, interaction=interaction)


_EMPLOYEE_WARNING: Final = (
    "This e-mail came from an employee's address. It is an internal note, and the CRM did not send it to the customer."
)
_STRANGER_WARNING: Final = "This e-mail did not come from the customer's address. Only employees see it."
_CONFIRM: Final = """
    UPDATE crm.incoming_mail SET outcome = outcome WHERE fingerprint = %s
    RETURNING outcome, record_kind, record_id, interaction_id, contact_id, category, reason, warning, receipt
"""
_STORE: Final = """
    INSERT INTO crm.incoming_mail (id, fingerprint, arrived_at, outcome, category, reason, sender, sender_name, subject,
        preview, quoted, warning, receipt, contact_id, record_kind, record_id, interaction_id, raw, mailer, reply_to,
        cc, addresses, html_digest, forwarded_by, list_name, via)
    VALUES (%(id)s, %(fingerprint)s, %(arrived_at)s, %(outcome)s, %(category)s, %(reason)s, %(sender)s, %(sender_name)s,
        %(subject)s, %(preview)s, %(quoted)s, %(warning)s, %(receipt)s, %(contact_id)s, %(record_kind)s, %(record_id)s,
        %(interaction_id)s, %(raw)b, %(mailer)s, %(reply_to)s, %(cc)s, %(addresses)s, %(html_digest)s,
        %(forwarded_by)s, %(list_name)s, %(via)s)
    ON CONFLICT (fingerprint) DO UPDATE SET
        (outcome, category, reason, sender, sender_name, preview, quoted, warning, contact_id, record_kind, record_id,
         interaction_id, raw, mailer, subject, addresses, html_digest, forwarded_by, list_name, via)
      = (excluded.outcome, excluded.category, excluded.reason, excluded.sender, excluded.sender_name, excluded.preview,
         excluded.quoted, excluded.warning, excluded.contact_id, excluded.record_kind, excluded.record_id,
         excluded.interaction_id, excluded.raw, excluded.mailer, excluded.subject, excluded.addresses,
         excluded.html_digest, excluded.forwarded_by, excluded.list_name, excluded.via)
    RETURNING id
"""
# Any sender can name a customer as the author, so such a message does not count unless it was filed.
_RECENT: Final = """
    SELECT FROM crm.incoming_mail WHERE sender = %s AND arrived_at BETWEEN %s AND %s
        AND (via = '' AND mailer = '' OR outcome NOT IN ('set aside', 'dismissed')) LIMIT %s
"""
_RECEIPTS: Final = """
    SELECT FROM crm.incoming_mail
    WHERE sender = %s AND arrived_at > %s AND receipt AND filed_at > now() - interval '1 hour'
"""
_CUSTOMER_EXISTS: Final = """
    SELECT FROM crm.contacts c
    WHERE id = %s AND deleted_at IS NULL AND NOT EXISTS (SELECT FROM crm.erasures WHERE contact_id = c.id)
"""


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
