"""The recipients of a case's answers and the state of their e-mails, for employees."""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from threefold_crm.clocks import case_clocks
from threefold_crm.mail_out import copies, overview, queue, rules
from threefold_crm.model import permissions
from threefold_crm.model.record_types import RecordType
from threefold_crm.request_context import Connection, Row, Tx


async def recipients(connection: Connection, case: Row) -> Row:
    """The customer's address (``to``), the ``cc``, its part that has ``opted_out``, and ``suggested`` addresses."""
    known = await copies.of_case(connection, case["id"])
    cc = [address for address, in_cc in known.items() if in_cc]
    return {
        "to": (await queue.customer_of(connection, case["contact_id"]))["email"],
        "cc": cc,
        "opted_out": [address for address in cc if await copies.has_opted_out(connection, address)],
        "suggested": [address for address, in_cc in known.items() if not in_cc][: copies.MAX_COPIES],
    }


async def change_cc(tx: Tx, kind: RecordType, id_: UUID, add: Sequence[str], remove: Sequence[str]) -> Row:
    """Add and remove valid addresses, and return the `recipients`."""
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    case = await case_clocks.lock_case(tx, kind, id_)
    await copies.change(tx, case, add, remove)
    return await recipients(tx.connection, case)


async def sent_for(connection: Connection, interactions: Sequence[UUID]) -> dict[UUID, list[Row]]:
    """The e-mails of each answer, the customer's first. ``delivery`` is the state in words."""
    cursor = await connection.execute(
        "SELECT * FROM crm.outgoing_mail WHERE interaction_id = ANY(%s) ORDER BY purpose, to_address", [[*interactions]]
    )
    rows = await cursor.fetchall()
    server = await overview.server_state(connection) if rows else {}
    sent: dict[UUID, list[Row]] = {}
    for row in rows:
        sent.setdefault(row["interaction_id"], []).append(row | {"delivery": rules.delivery_text(row, server)})
    return sent
