"""Who should get a queued message now. A message can wait for days, and its records can change meanwhile."""

from __future__ import annotations

from typing import Final

from threefold_crm.mail_out import case_cc, outreach_mail
from threefold_crm.request_context import Connection, Row


async def current(connection: Connection, mail: Row) -> Row | None:
    """The ``address``, ``name`` and ``contact_id`` for the message. None if its recipient or its case is deleted.

    ``is_same``: it is the person for whom the message was queued, or the contact that they were merged into.
    ``refusal``: why this outreach or copy must not be sent, or empty.
    """
    if mail["outreach_id"] is None:
        row = await (await connection.execute(_CURRENT, {"id": mail["id"]})).fetchone()
        if row and mail["purpose"] == "copy":
            return await case_cc.recipient(connection, mail["id"], row)
        return row and row | {"refusal": ""}
    person = await outreach_mail.person_of(connection, mail["contact_id"])
    refusal = await outreach_mail.refusal(connection, mail["outreach_id"], person, mail["id"])
    found = {"address": person["email"], "name": person["full_name"], "contact_id": mail["contact_id"]}
    return found | {"is_same": True, "refusal": refusal}


# An answer moves with a merge of its case, so its interaction names the case.
_CURRENT: Final = """
    WITH RECURSIVE mail AS (
        SELECT m.user_id, m.contact_id, coalesce(i.query_id, i.request_id, m.case_id) AS case_id
        FROM crm.outgoing_mail m LEFT JOIN crm.interactions i ON i.id = m.interaction_id WHERE m.id = %(id)s
    ), person (id) AS (
        SELECT contact_id FROM mail
        UNION SELECT kept_id FROM person p JOIN crm.merges ON dropped_id = p.id WHERE undone_at IS NULL
    )
    SELECT u.email AS address, u.full_name AS name, mail.contact_id, true AS is_same
    FROM mail JOIN crm.users u ON u.id = mail.user_id WHERE u.active AND u.role <> 'customer' AND u.deleted_at IS NULL
    UNION ALL
    SELECT CASE WHEN c.email LIKE '%%@invalid.example' THEN '' ELSE c.email END, c.full_name, c.id,
           c.id IN (TABLE person)
    FROM mail JOIN crm.contacts c ON c.id = coalesce(
        (SELECT contact_id FROM crm.queries WHERE id = mail.case_id AND deleted_at IS NULL),
        (SELECT contact_id FROM crm.requests WHERE id = mail.case_id AND deleted_at IS NULL))
    WHERE mail.user_id IS NULL AND c.deleted_at IS NULL
"""
