"""Takes the reports of customers who have no login, and lists the issues and corrections for the application."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime
from typing import Final
from uuid import UUID

from threefold.kernel.errors import Unavailable
from threefold_crm.cases import cases
from threefold_crm.emergency_desk import corrections
from threefold_crm.exchange import exports
from threefold_crm.mail_in import senders
from threefold_crm.model.record_types import NO_COMPANY, PRIORITIES, RECORD_TYPES
from threefold_crm.request_context import Connection, Row, Tx

REPORT_PATH: Final = "/help"
MAX_REPORTS_AN_HOUR: Final = 2000
_BATCH: Final = 200
_COLUMNS: Final = (
    *("number", "created_at", "status", "priority", "subject", "description", "customer_id", "name", "email", "phone"),
    *("company", "do_not_contact", "assignee", "conversation", "open_tasks", "files", "other_phones", "corrections"),
    *("no_advertising", "no_calls"),
)
_OF_ISSUE: Final = "id, number, created_at, updated_at, status, priority, subject, body, contact_id, assignee_id"
_CORRECTION: Final = "Correction of the customer"  # the subject of a row without an issue
_EXPORT: Final = f"""
    WITH issues AS (
        SELECT i.*, m.conversation
        FROM (SELECT {_OF_ISSUE} FROM crm.queries WHERE deleted_at IS NULL
              UNION ALL SELECT {_OF_ISSUE} FROM crm.requests WHERE deleted_at IS NULL) i
        CROSS JOIN LATERAL (
            SELECT max(n.created_at) AS last_at, string_agg(concat(
                to_char(n.created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI "UTC, "'), n.channel, ' ', n.direction,
                CASE WHEN n.internal THEN ', internal' END, ', ' || w.full_name, E':\\n', n.body
            ), E'\\n\\n' ORDER BY n.created_at, n.id) AS conversation
            FROM crm.interactions n LEFT JOIN crm.users w ON w.id = n.created_by
            WHERE (n.query_id = i.id OR n.request_id = i.id) AND n.deleted_at IS NULL) m
        WHERE greatest(i.updated_at, m.last_at) >= coalesce(%s::timestamptz, '-infinity'))
    SELECT i.number, date_trunc('second', i.created_at) AS created_at, i.status, i.priority,
        coalesce(i.subject, '{_CORRECTION}') AS subject, i.body AS description, k.source_id AS customer_id,
        c.full_name AS name, c.email, c.phone, c.other_phones, nullif(a.name, '{NO_COMPANY}') AS company,
        c.do_not_contact, c.no_advertising, c.no_calls, u.email AS assignee, i.conversation,
        {corrections.DESCRIPTION} AS corrections,
        (SELECT string_agg(subject, E'\\n' ORDER BY id) FROM crm.tasks
         WHERE record_id = i.id AND done_at IS NULL AND deleted_at IS NULL) AS open_tasks,
        (SELECT string_agg(name, E'\\n' ORDER BY id) FROM crm.attachments
         WHERE record_id = i.id AND deleted_at IS NULL) AS files
    FROM crm.contacts c
    LEFT JOIN issues i ON i.contact_id = c.id
    LEFT JOIN crm.accounts a ON a.id = c.account_id
    LEFT JOIN crm.desk_customers k ON k.contact_id = c.id AND NOT k.is_gone
    LEFT JOIN crm.users u ON u.id = i.assignee_id
    WHERE (i.id IS NOT NULL OR c.deleted_at IS NULL AND {corrections.DESCRIPTION} IS NOT NULL)
      AND c.id NOT IN (SELECT contact_id FROM crm.erasures)
    ORDER BY i.number, c.full_name, c.id
"""  # noqa: S608 - constants
_RECENT: Final = "SELECT FROM crm.queries WHERE created_by IS NULL AND created_at > now() - interval '1 hour' LIMIT %s"


async def report(tx: Tx, id_: UUID, sent: Row) -> int:
    """Save a report as an issue, once for each ``id_``, and return its number. Raises Unavailable in a flood.

    Like the sender of an e-mail, the address is not proven. So the reporter learns nothing about the contact.
    """
    connection = tx.connection
    await connection.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [sent["email"].lower()])
    if saved := await (await connection.execute("SELECT number FROM crm.queries WHERE id = %s", [id_])).fetchone():
        return int(saved["number"])
    if (await connection.execute(_RECENT, [MAX_REPORTS_AN_HOUR])).rowcount >= MAX_REPORTS_AN_HOUR:
        raise Unavailable("too many reports")
    phone = sent.get("phone", "")
    contact = await _contact_of(tx, sent["email"], sent["name"], phone)
    number = f", with the telephone number {phone}" if phone else ""
    body = f"{sent['body']}\n\nSent with the public form, as {sent['name']}{number}. The sender is not verified."
    values = {"id": id_, "contact_id": contact, "subject": sent["subject"], "body": body}
    return int((await cases.open_case(tx, RECORD_TYPES["queries"], values))["number"])


async def _contact_of(tx: Tx, address: str, name: str, phone: str) -> UUID:
    """Find or create the reporter's contact. Among those that share the address, the name decides.

    Only a new contact gets the number, because a stranger could otherwise redirect the calls to a customer.
    """
    query = "SELECT id FROM crm.contacts WHERE id = ANY(%s) ORDER BY lower(full_name) <> lower(%s), NOT crm.is_fed(id)"
    known = await (await tx.connection.execute(query, [await senders.contacts_of(tx, address), name])).fetchone()
    return UUID(str(known["id"])) if known else await senders.create_unconfirmed(tx, address, name, phone)


async def export(connection: Connection, since: datetime | None) -> AsyncIterator[bytes]:
    """Yield a CSV file with one row for each issue that was opened or continued since then.

    A corrected customer without such an issue gets a row too, however old the correction is: the application lacks it.
    """
    yield exports.BOM + exports.header_of(_COLUMNS)
    async with connection.transaction(), connection.cursor(name="desk_issues") as cursor:
        await connection.execute("SET LOCAL statement_timeout = '5min'; SET LOCAL jit = off")
        await cursor.execute(_EXPORT, [since])
        while rows := await cursor.fetchmany(_BATCH):
            yield exports.lines_of([row | {"priority": PRIORITIES.get(row["priority"])} for row in rows], _COLUMNS)
