"""The outreach of an incident in numbers, for its review and its export. It names no customers."""

from __future__ import annotations

from typing import Any, Final
from uuid import UUID

from threefold.ui.printing.document import DocumentSection, DocumentTable
from threefold_crm.readiness.outreach import messages, results
from threefold_crm.readiness.outreach.texts import Text
from threefold_crm.request_context import Connection

STATE_LABELS: Final = {
    "running": "Being sent",
    "paused": "Paused",
    "held": "Waiting for release",
    "stopped": "Stopped",
    "done": "Finished",
}
_COUNTS: Final = {
    "affected": "all",
    "sent": "reached",
    "answered": "answered",
    "waiting": "waiting",
    "failed": "failed",
    "left_out": "left_out",
}
# A customer is told by the first message that reaches them, so an update or the all-clear does not move `last_told_at`.
_TOLD: Final = """
    SELECT count(*) AS customers, min(first) AS first_sent_at, max(first) AS last_told_at, max(last) AS last_sent_at
    FROM (SELECT min(settled_at) AS first, max(settled_at) AS last FROM crm.outgoing_mail
          WHERE outreach_id = ANY(%s::uuid[]) AND state = 'sent' GROUP BY contact_id) told
"""


async def figures(connection: Connection, incident_id: UUID) -> dict[str, Any]:
    """The sums over all messages, and each of the ``messages``, oldest first. ``sent`` includes ``answered``."""
    listed: list[dict[str, Any]] = []
    stored = await messages.of_incident(connection, incident_id)
    for message in reversed(stored):
        found = await results.of_message(connection, message)
        subject, _ = Text(**message["texts"][0]).filled(message["shared"])
        counts = {name: found.total[key] for name, key in _COUNTS.items()}
        listed.append({"number": message["number"], "subject": subject, "state": message["state"], **counts})
    cursor = await connection.execute(_TOLD, [[each["id"] for each in stored]], prepare=False)
    return {
        "messages": listed,
        **{name: sum(each[name] for each in listed) for name in _COUNTS if name != "affected"},
        **(await cursor.fetchall())[0],
        "sending": any(each["state"] in messages.UNFINISHED or each["waiting"] for each in listed),
    }


async def section(connection: Connection, incident_id: UUID) -> DocumentSection:
    rows = tuple(
        (f"{each['number']}. {each['subject']}", STATE_LABELS[each["state"]], *(f"{each[name]:,}" for name in _COUNTS))
        for each in (await figures(connection, incident_id))["messages"]
    )
    columns = ("Message", "State", *(name.replace("_", " ").capitalize() for name in _COUNTS))
    return DocumentSection("Messages to customers", (DocumentTable(columns, rows, "No message was sent."),))
