"""Who was reached and who answered: the counts of a message, and its list of recipients."""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Final

from threefold.kernel.errors import BadInput
from threefold_crm.mail_out import refusals
from threefold_crm.model.paging import PagePosition, cut, page_request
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
        coalesce(nullif(r.left_out, ''), m.error, CASE WHEN %(stopped)s THEN '{refusals.STOPPED}' ELSE '' END) AS reason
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
           CASE WHEN reason = '{refusals.ERASED}' THEN '' ELSE coalesce(r.to_address, c.email) END AS email
    FROM (SELECT * FROM ({_RECIPIENTS}) r WHERE %(state)s IN ('', state) {{where}}
          ORDER BY wave {{direction}}, contact_id {{direction}} LIMIT {{limit}}) r
        LEFT JOIN crm.contacts c ON c.id = r.contact_id LEFT JOIN crm.accounts a ON a.id = c.account_id
    ORDER BY wave {{direction}}, contact_id {{direction}}
"""
