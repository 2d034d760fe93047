"""What a customer's pages show of open incidents: the newest e-mail that outreach has sent to this customer.

The text is that of the e-mail, so nothing else of the incident reaches a customer, and an erasure removes it. After an
opt-out nothing is shown: the customer gets no update, and the last e-mail would stay as if it were the newest.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.mail_out import attempts, outreach_mail
from threefold_crm.request_context import Connection, Row


async def notices(connection: Connection, contact: UUID | None) -> list[Row]:
    """Return the newest e-mail that the contact got about each open incident, the newest first.

    Each has ``subject``, ``body`` and ``at``. Joined incidents count as one.
    """
    if contact is None or not (rows := await (await connection.execute(_NOTICES, [contact])).fetchall()):
        return []
    person = await outreach_mail.person_of(connection, contact)
    return [] if person["left_out"] == attempts.OPTED_OUT else sorted(rows, key=lambda row: row["at"], reverse=True)


# It begins with the contact's e-mails, so its cost does not depend on the number of recipients.
_NOTICES: Final = f"""
    WITH RECURSIVE merged (id) AS (
        SELECT %s::uuid
        UNION SELECT dropped_id FROM merged JOIN crm.merges ON kept_id = merged.id WHERE undone_at IS NULL
    ), told AS MATERIALIZED (
        SELECT outreach_id, subject, body, created_at FROM crm.outgoing_mail m
        WHERE contact_id = ANY(ARRAY(TABLE merged)) AND purpose = '{attempts.OUTREACH}' AND {outreach_mail.TOLD})
    SELECT DISTINCT ON (coalesce(i.duplicate_of, i.id)) subject, body, told.created_at AS at
    FROM told JOIN crm.outreach_messages o ON o.id = outreach_id JOIN crm.incidents i ON i.id = o.incident_id
    WHERE i.state = 'open' ORDER BY coalesce(i.duplicate_of, i.id), told.created_at DESC
"""  # noqa: S608 - built from constants
