"""Who was reached and who answered: the counts of a message, and its list of recipients.

`figures` and `section` give the outreach of a whole incident in numbers, for its review and its export. They name no
customers.
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

from threefold.kernel.errors import BadInput
from threefold.ui.printing.document import DocumentSection, DocumentTable
from threefold_crm.mail_out import attempts
from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.readiness.outreach import outreach_messages
from threefold_crm.readiness.outreach.texts import Text
from threefold_crm.request_context import Connection, Row

STATES: Final = {
    "waiting": "Waiting",
    "sent": "Sent",
    "answered": "Answered",
    "failed": "Failed or bounced",
    "left_out": "Left out",
}
_SORT: Final = "wave"
_BATCH_SIZE: Final = 1000

STATE_LABELS: Final = {
    "running": "Being sent",
    "paused": "Paused",
    "held": "Waiting for release",
    "stopped": "Stopped",
    "done": "Finished",
}
_FIGURE_COUNTS: Final = {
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


@dataclass(slots=True)
class Results:
    """The counters have the keys of `STATES`, ``all``, and ``reached``: sent or answered. ``reasons``: of left out."""

    total: Counter[str] = field(default_factory=Counter)
    waves: dict[int, Counter[str]] = field(default_factory=dict)
    reasons: Counter[str] = field(default_factory=Counter)

    def add(self, row: Row) -> None:
        reached = row["state"] in {"sent", "answered"}
        for counter in (self.total, self.waves.setdefault(row["wave"], Counter())):
            counter.update(dict.fromkeys([row["state"], "all", *["reached"] * reached], row["count"]))
        if row["state"] == "left_out":
            self.reasons[row["reason"]] += row["count"]


async def of_message(connection: Connection, message: Row, wave: int | None = None) -> Results:
    found = Results()
    cursor = await connection.execute(_COUNTS, _parameters(message) | {"wave": wave}, prepare=False)
    for row in await cursor.fetchall():
        found.add(row)
    return found


async def page(
    connection: Connection, message: Row, state: str, after: str | None, before: str | None, limit: int = 50
) -> tuple[list[Row], str | None, str | None]:
    """One page of recipients in the order of sending, and the cursors of the previous and the next page."""
    request = page_request(after, before, _SORT)
    direction, operator = request.walk(_SORT)
    values, where = _parameters(message) | {"state": state}, ""
    if request.place is not None:
        if request.place.value not in {"1", "2", "3"}:
            raise BadInput("invalid cursor", hint="open the first page")
        values |= {"wave": int(request.place.value), "contact": request.place.id}
        where = f"AND (wave, contact_id) {operator} (%(wave)s, %(contact)s)"
    statement = _LIST.format(where=where, direction=direction, limit=limit + 1)
    rows = await (await connection.execute(statement.encode(), values, prepare=False)).fetchall()
    return cut(rows, limit, request, lambda row: PagePosition(_SORT, str(row["wave"]), row["contact_id"]))


async def batches(connection: Connection, message: Row, state: str) -> AsyncIterator[list[Row]]:
    """All recipients, read in one transaction."""
    statement = _LIST.format(where="", direction="ASC", limit="ALL")
    async with connection.transaction(), connection.cursor(name="recipients") as cursor:
        await connection.execute("SET LOCAL statement_timeout = 0")
        await cursor.execute(statement.encode(), _parameters(message) | {"state": state})
        while rows := await cursor.fetchmany(_BATCH_SIZE):
            yield rows


def _parameters(message: Row) -> dict[str, Any]:
    return {"message": message["id"], "stopped": message["state"] == "stopped"}


# The queue cancels an automatic e-mail that has waited too long. For the recipient, that is a failure.
# LIMIT forces a lookup by the key. With statistics from before the message, a join compares all pairs of rows.
_RECIPIENTS: Final = f"""
    SELECT r.wave, r.contact_id, r.answered_at, r.case_kind, r.case_id, r.mail_id, m.to_address, m.in_doubt,
        CASE WHEN m.state = 'sent' THEN m.settled_at END AS sent_at,
        CASE WHEN r.answered_at IS NOT NULL THEN 'answered'
             WHEN r.left_out <> '' OR m.id IS NULL AND %(stopped)s THEN 'left_out'
             WHEN m.state IN ('sent', 'failed') THEN m.state
             WHEN m.state = 'cancelled' THEN CASE WHEN m.settled_at >= m.expires_at THEN 'failed' ELSE 'left_out' END
             ELSE 'waiting' END AS state,
        coalesce(nullif(r.left_out, ''), m.error, CASE WHEN %(stopped)s THEN '{attempts.STOPPED}' ELSE '' END) AS reason
    FROM crm.outreach_recipients r LEFT JOIN LATERAL (
        SELECT * FROM crm.outgoing_mail WHERE id = r.mail_id AND r.mail_id IS NOT NULL LIMIT 1) m ON true
    WHERE r.message_id = %(message)s
"""
_COUNTS: Final = f"""
    SELECT wave, state, CASE WHEN state = 'left_out' THEN reason END AS reason, count(*)
    FROM ({_RECIPIENTS}) r WHERE %(wave)s::integer IS NULL OR wave = %(wave)s GROUP BY 1, 2, 3 ORDER BY 1, 2, 3
"""
_LIST: Final = f"""
    SELECT r.*, c.full_name AS name, c.phone, c.no_calls OR c.do_not_contact AS no_calls, a.name AS company,
           c.do_not_contact, c.no_advertising,
           CASE WHEN reason = '{attempts.ERASED}' THEN '' ELSE coalesce(r.to_address, c.email) END AS email
    FROM (SELECT * FROM ({_RECIPIENTS}) r WHERE %(state)s IN ('', state) {{where}}
          ORDER BY wave {{direction}}, contact_id {{direction}} LIMIT {{limit}}) r
        LEFT JOIN crm.contacts c ON c.id = r.contact_id LEFT JOIN crm.accounts a ON a.id = c.account_id
    ORDER BY wave {{direction}}, contact_id {{direction}}
"""


async def figures(connection: Connection, incident_id: UUID) -> dict[str, Any]:
    """The sums over all messages, and each of the ``messages``, oldest first. ``sent`` includes ``answered``."""
    listed: list[dict[str, Any]] = []
    stored = await outreach_messages.of_incident(connection, incident_id)
    for message in reversed(stored):
        found = await of_message(connection, message)
        subject, _ = Text(**message["texts"][0]).filled(message["shared"])
        counts = {name: found.total[key] for name, key in _FIGURE_COUNTS.items()}
        listed.append({"number": message["number"], "subject": subject, "state": message["state"], **counts})
    cursor = await connection.execute(_TOLD, [[each["id"] for each in stored]], prepare=False)
    return {
        "messages": listed,
        **{name: sum(each[name] for each in listed) for name in _FIGURE_COUNTS if name != "affected"},
        **(await cursor.fetchall())[0],
        "sending": any(each["state"] in outreach_messages.UNFINISHED or each["waiting"] for each in listed),
    }


async def section(connection: Connection, incident_id: UUID) -> DocumentSection:
    rows = tuple(
        (
            f"{each['number']}. {each['subject']}",
            STATE_LABELS[each["state"]],
            *(f"{each[name]:,}" for name in _FIGURE_COUNTS),
        )
        for each in (await figures(connection, incident_id))["messages"]
    )
    columns = ("Message", "State", *(name.replace("_", " ").capitalize() for name in _FIGURE_COUNTS))
    return DocumentSection("Messages to customers", (DocumentTable(columns, rows, "No message was sent."),))
