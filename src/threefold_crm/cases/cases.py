"""Operations on cases: open, answer, assign, watch and rate them, and list the queue.

records/service.py updates the service-level clocks with each change (case_clocks.py). A case belongs to one customer,
who can read and answer only their own cases. Two cases can be merged only if they belong to the same customer.

Employees also see the recipients of a case's answers and the state of their e-mails, and change its Cc.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import sql

from threefold_crm.clocks import answer_clocks, case_clocks, case_states
from threefold_crm.clocks.escalation import escalate_due
from threefold_crm.clocks.policies import clocks
from threefold_crm.mail_out import attempts, case_cc, mail_queue, queue_overview
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid
from threefold_crm.model.field_validation import validate_new
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, RECORD_TYPES, RecordType
from threefold_crm.records import service as records
from threefold_crm.records.merging import merge_cases
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql import repository

__all__ = [
    "answer",
    "assign",
    "change_cc",
    "clocks",
    "escalate_due",
    "list_queue",
    "mail_sent_for",
    "merge_cases",
    "open_case",
    "rate",
    "recipients",
    "set_status",
    "take",
    "watch",
]

_CASE_COLUMN: Final = {"queries": "query_id", "requests": "request_id"}
_UNCHANGED: Final = UUID(int=0)


async def open_case(tx: Tx, kind: RecordType, values: Mapping[str, Any]) -> Row:
    """Create a case. Its deadlines follow from the service level of its priority.

    A case that a customer opens always belongs to that customer, whatever ``values`` contains.
    """
    return await records.create(tx, kind, values)


async def answer(
    tx: Tx,
    kind: RecordType,
    id_: UUID,
    body: str,
    *,
    channel: str = "mail",
    internal: bool = False,
    status: str | None = None,
) -> Row:
    """Add a message to a case and return the new interaction.

    An employee's answer stops the clock of the first response, unless it is internal. A customer's answer reopens the
    case. A public answer with the channel "mail" is also queued as an e-mail to the customer, and then the clocks and
    a ``status`` that stops them depend on that e-mail (answer_clocks.py).
    """
    permissions.check(tx.actor, permissions.Permission.ANSWER, kind.name)
    customer = tx.actor.is_customer
    if customer and (internal or status is not None):
        raise Forbidden("customers cannot set the status or write internal notes", hint="leave out status and internal")
    case = await case_clocks.lock_merge_target(tx, kind, id_)
    interactions, answer_id, unsent = RECORD_TYPES["interactions"], tx.new_id(), False
    values = {
        "id": answer_id,
        "contact_id": case["contact_id"],
        _CASE_COLUMN[kind.name]: case["id"],
        "channel": "chat" if customer else channel,
        "direction": "in" if customer else "out",
        "internal": internal,
        "body": body,
    }
    clean = validate_new(interactions, values)
    if clean["channel"] == "mail" and not internal:  # first, because the clocks look for the e-mail of a new answer
        await mail_queue.send_answer(tx, kind.name, case, clean)
        unsent = await answer_clocks.track(tx, case, answer_id)
    row = await records.make(tx, interactions, values)
    if status is not None:
        stops_clocks = case_states.is_paused(kind.name, status)
        if unsent and stops_clocks:
            case_states.check(kind.name, case["status"], status)
        else:
            await records.change(tx, kind, case["id"], {"status": status}, None)
        await answer_clocks.tie_status(tx, case["id"], answer_id, status if stops_clocks else None)
    return row


async def set_status(tx: Tx, kind: RecordType, id_: UUID, status: str) -> Row:
    """Change the status. Raises Conflict if the current status does not allow it.

    The status 'waiting' pauses the clocks, and the next status resumes them.
    """
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    return await records.change(tx, kind, id_, {"status": status}, None)


async def assign(
    tx: Tx,
    kind: RecordType,
    id_: UUID,
    assignee_id: UUID | None = _UNCHANGED,
    team_id: UUID | None = _UNCHANGED,
) -> Row:
    """Assign a case. None removes the assignee or the team; an omitted argument leaves it unchanged."""
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    given = {"assignee_id": assignee_id, "team_id": team_id}
    changes = {name: value for name, value in given.items() if value is not _UNCHANGED}
    if not changes:
        raise Invalid("no assignee or team given", {"assignee_id": "this or team_id is required"})
    return await records.change(tx, kind, id_, changes, None)


async def take(tx: Tx, kind: RecordType, id_: UUID) -> Row:
    """Assign a case to the actor. Raises Conflict if another user has taken it first."""
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    if tx.actor.user is None:
        raise Forbidden("only a user can take an issue")
    case = await case_clocks.lock_case(tx, kind, id_)
    if case["assignee_id"] == tx.actor.user:
        return case
    if case["assignee_id"] is not None:
        raise Conflict(
            "a colleague has just taken this issue", hint="open the issue to see the assignee or to reassign it"
        )
    return await records.change(tx, kind, id_, {"assignee_id": tx.actor.user}, None)


async def watch(tx: Tx, kind: RecordType, id_: UUID, *, watching: bool = True) -> Row:
    """Add the actor to the watchers of a case, or remove them."""
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    if tx.actor.user is None:
        raise Forbidden("only a user can watch an issue")
    case = await case_clocks.lock_case(tx, kind, id_)
    others = [user for user in case["watchers"] if user != tx.actor.user]
    wanted = [*others, tx.actor.user] if watching else others
    if set(wanted) == set(case["watchers"]):
        return case
    changed = await repository.change(tx, kind, id_, {"watchers": wanted}, None)
    return changed or case


async def rate(tx: Tx, kind: RecordType, id_: UUID, satisfaction: int) -> Row:
    """Set the customer's rating of a resolved case. The customer can change it later."""
    permissions.check(tx.actor, permissions.Permission.RATE, kind.name)
    case = await case_clocks.lock_case(tx, kind, id_)
    if case["status"] not in case_states.RESOLVED[kind.name]:
        raise Conflict(f"this {kind.word} is not resolved yet", hint="rate it after it is resolved")
    return await records.change(tx, kind, id_, {"satisfaction": satisfaction}, None)


async def list_queue(
    connection: Connection,
    actor: Actor,
    *,
    mine: bool = False,
    team: UUID | None = None,
    unassigned: bool = False,
    limit: int = 50,
) -> list[Row]:
    """The open cases, ordered by their next deadline. Cases that wait for the customer come last."""
    permissions.check(actor, permissions.Permission.WORK, "queries")
    parts, params = [], []
    for name in CASES:
        for status in (case_states.running(name), (case_states.WAITING,)):
            part = sql.SQL(_PART).format(
                kind=sql.Literal(name),
                table=repository.table(name),
                states=sql.SQL(", ").join(map(sql.Literal, status)),
                waiting=sql.Literal(status == (case_states.WAITING,)),
                mine=sql.SQL(" AND assignee_id = %s" if mine else " AND assignee_id IS NULL" if unassigned else ""),
                team=sql.SQL(" AND team_id = %s" if team else ""),
            )
            parts.append(part)
            params += [*([actor.user] if mine else []), *([team] if team else []), limit]
    statement = sql.SQL(_QUEUE).format(sql.SQL(" UNION ALL ").join(parts))
    return await (await connection.execute(statement, [*params, limit])).fetchall()


_PART: Final = """
    (SELECT {kind} AS kind, id, version, number, subject, status, priority, contact_id, account_id, assignee_id,
            team_id, crm.next_due(first_responded_at, first_response_due_at, resolution_due_at) AS due_at,
            first_response_due_at, first_responded_at, resolution_due_at, resolved_at, paused_at, paused_seconds,
            escalated_at, created_at, updated_at, {waiting} AS is_waiting
     FROM {table}
     WHERE status IN ({states}) AND deleted_at IS NULL{mine}{team}
     ORDER BY crm.next_due(first_responded_at, first_response_due_at, resolution_due_at), id LIMIT %s)
"""
_QUEUE: Final = """
    SELECT q.*, c.full_name AS contact, a.name AS account, u.full_name AS assignee
    FROM (SELECT * FROM ({}) cases ORDER BY is_waiting, due_at, id LIMIT %s) q
    LEFT JOIN crm.contacts c ON c.id = q.contact_id
    LEFT JOIN crm.accounts a ON a.id = q.account_id
    LEFT JOIN crm.users u ON u.id = q.assignee_id
    ORDER BY is_waiting, due_at, q.id
"""


async def recipients(connection: Connection, case: Row) -> Row:
    """The customer's address (``to``), the ``cc``, its part that has ``opted_out``, and ``suggested`` addresses."""
    known = await case_cc.of_case(connection, case["id"])
    cc = [address for address, in_cc in known.items() if in_cc]
    return {
        "to": (await mail_queue.customer_of(connection, case["contact_id"]))["email"],
        "cc": cc,
        "opted_out": [address for address in cc if await case_cc.has_opted_out(connection, address)],
        "suggested": [address for address, in_cc in known.items() if not in_cc][: case_cc.MAX_COPIES],
    }


async def change_cc(tx: Tx, kind: RecordType, id_: UUID, add: Sequence[str], remove: Sequence[str]) -> Row:
    """Add and remove valid addresses, and return the `recipients`."""
    permissions.check(tx.actor, permissions.Permission.WORK, kind.name)
    case = await case_clocks.lock_case(tx, kind, id_)
    await case_cc.change(tx, case, add, remove)
    return await recipients(tx.connection, case)


async def mail_sent_for(connection: Connection, interactions: Sequence[UUID]) -> dict[UUID, list[Row]]:
    """The e-mails of each answer, the customer's first. ``delivery`` is the state in words."""
    cursor = await connection.execute(
        "SELECT * FROM crm.outgoing_mail WHERE interaction_id = ANY(%s) ORDER BY purpose, to_address", [[*interactions]]
    )
    rows = await cursor.fetchall()
    server = await queue_overview.server_state(connection) if rows else {}
    sent: dict[UUID, list[Row]] = {}
    for row in rows:
        sent.setdefault(row["interaction_id"], []).append(row | {"delivery": attempts.delivery_text(row, server)})
    return sent
