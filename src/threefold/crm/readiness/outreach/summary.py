"""The outreach of an incident in numbers, for its review and its export. It names no customers."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final
from uuid import UUID

from threefold.crm.readiness.outreach import messages, results
from threefold.crm.request_context import Connection
from threefold.printing.document import Section, Table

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


async def figures(connection: Connection, incident_id: UUID) -> dict[str, Any]:
    """The sums over all messages, and each of the ``messages``, oldest first. ``sent`` includes ``answered``."""
    listed: list[dict[str, Any]] = []
    times: list[datetime] = []
    for message in reversed(await messages.of_incident(connection, incident_id)):
        found = await results.of_message(connection, message)
        subject, _ = (await messages.wording_of(connection, message)).texts[0].filled(message["shared"])
        counts = {name: found.total[key] for name, key in _COUNTS.items()}
        listed.append({"number": message["number"], "subject": subject, "state": message["state"], **counts})
        times += filter(None, (found.first_sent_at, found.last_sent_at))
    return {
        "messages": listed,
        **{name: sum(each[name] for each in listed) for name in _COUNTS if name != "affected"},
        "first_sent_at": min(times, default=None),
        "last_sent_at": max(times, default=None),
        "sending": any(each["state"] in messages.UNFINISHED or each["waiting"] for each in listed),
    }


async def section(connection: Connection, incident_id: UUID) -> Section:
    rows = tuple(
        (f"{each['number']}. {each['subject']}", STATE_LABELS[each["state"]], *(f"{each[name]:,}" for name in _COUNTS))
        for each in (await figures(connection, incident_id))["messages"]
    )
    columns = ("Message", "State", *(name.replace("_", " ").capitalize() for name in _COUNTS))
    return Section("Messages to customers", (Table(columns, rows, "No message was sent."),))
