"""The marks "Unread" (for each employee) and "Customer replied" of cases.

Each case has a counter of its messages, which grows under the lock of the case. A page reads the counter before it
reads the messages, and reports that number as seen. So a message that arrives later stays unread. Reading writes
neither the case nor the data log.

Locks: a change of a case writes crm.case_activity after it has locked the case. A reader locks no record.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.datalog.change_hub import READS
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql import repository

ENDED: Final = ("answered", "closed", "done", "cancelled")  # the states of case_states.ENDED
CASE_COLUMN: Final = {"queries": "query_id", "requests": "request_id"}  # of interactions


@dataclass(frozen=True, slots=True)
class CaseMarks:
    """The cases of a list that are unread, and those in which the customer waits for an answer."""

    unread: frozenset[UUID] = frozenset()
    replied: frozenset[UUID] = frozenset()


@dataclass(frozen=True, slots=True)
class ReadPosition:
    """What the page of a case reports as read. ``pending``: there is something to report."""

    seen: int
    notifications: list[UUID]
    pending: bool


async def count_message(tx: Tx, kind: str, id_: UUID, *, replied: bool | None) -> Row:
    """Count a new message of a locked case, and return the case.

    ``replied``: whether the customer now waits for an answer. None leaves it unchanged.
    """
    params = {"id": id_, "author": tx.actor.user, "replied": replied}
    cursor = await tx.connection.execute(_statement(_COUNT_MESSAGE, kind), params)
    return (await cursor.fetchall())[0]


async def count_merge(tx: Tx, kind: str, into: UUID) -> None:
    """The messages of another case were moved into this locked case. They count as one new message."""
    statement = _statement("SELECT {last_is_customers} AS replied FROM {cases} c WHERE id = %s", kind)
    row = (await (await tx.connection.execute(statement, [into])).fetchall())[0]
    await count_message(tx, kind, into, replied=bool(row["replied"]))


async def note_status(tx: Tx, kind: str, id_: UUID, old: str, new: str) -> None:
    """Keep track of whether a locked case is open, so that the queue's filters read only open cases."""
    if (old in ENDED) != (new in ENDED):
        await tx.connection.execute(_SET_OPEN, [id_, kind, new not in ENDED])


async def reading(connection: Connection, actor: Actor, id_: UUID) -> ReadPosition:
    """The state of a case for its page. Call it before reading the messages that the page shows."""
    cursor = await connection.execute(_statement(_READING, CASES[0]), {"id": id_, "user": actor.user})
    row = (await cursor.fetchall())[0]
    return ReadPosition(row["seen"], row["notifications"], bool(row["unread"] or row["notifications"]))


async def mark_read(tx: Tx, id_: UUID, seen: int) -> None:
    """Mark the first ``seen`` messages of a case as read by the actor."""
    await tx.connection.execute(_MARK_READ, {"id": id_, "user": tx.actor.user, "seen": seen})
    _reload_lists(tx)


async def mark_unread(tx: Tx, kind: str, id_: UUID) -> None:
    """Show the case as unread to the actor until the actor opens it again. Raises NotFound."""
    cursor = await tx.connection.execute(_statement(_ENSURE_ACTIVITY, kind), [id_])
    if await cursor.fetchone() is None:
        raise NotFound("issue not found", hint="it may be in the recycle bin")
    await tx.connection.execute(_MARK_UNREAD, [id_, tx.actor.user])
    _reload_lists(tx)


def _reload_lists(tx: Tx) -> None:
    if tx.actor.user is not None:
        tx.changed.add(RecordChange(READS, tx.actor.user))


async def marks(connection: Connection, actor: Actor, kinds: Sequence[str], ids: Sequence[UUID]) -> CaseMarks:
    """The marks of the listed records. Record types other than cases have none."""
    parts = [_statement(_MARKS, kind) for kind in kinds if kind in CASES]
    if not parts or not ids:
        return CaseMarks()
    cursor = await connection.execute(sql.SQL(" UNION ALL ").join(parts), {"ids": list(ids), "user": actor.user})
    rows = await cursor.fetchall()
    return CaseMarks(*(frozenset(row["id"] for row in rows if row[name]) for name in ("unread", "replied")))


async def marked_queue(
    connection: Connection,
    actor: Actor,
    *,
    replied: bool,
    mine: bool = False,
    team: UUID | None = None,
    unassigned: bool = False,
    limit: int = 50,
) -> list[Row]:
    """The open cases that are unread, newest message first; or those with a customer's reply, longest wait first."""
    # coalesce hides the status from the planner, which would count it and `is_open` as two independent filters.
    conditions = ["a.replied", "coalesce({replied}, false)"] if replied else ["{unread}", "coalesce({is_open}, false)"]
    if mine or unassigned:
        conditions.append("c.assignee_id = %(user)s" if mine else "c.assignee_id IS NULL")
    if team is not None:
        conditions.append("c.team_id = %(team)s")
    order = "at" if replied else "at DESC"
    part = _QUEUE_PART.replace("{conditions}", " AND ".join(conditions)).replace("{order}", order)
    parts = sql.SQL(" UNION ALL ").join(_statement(part, kind) for kind in CASES)
    statement = sql.SQL(_QUEUE).format(parts=parts, order=sql.SQL(order))
    params = {"user": actor.user, "team": team, "limit": limit}
    return await (await connection.execute(statement, params, prepare=False)).fetchall()  # the plan depends on the user


def _statement(text: str, kind: str) -> sql.Composed:
    """Fill in the names of one type of case. Aliases: ``a`` is the activity, ``r`` the read mark, ``c`` the case."""
    is_open = sql.SQL("c.status NOT IN ({})").format(sql.SQL(", ").join(map(sql.Literal, ENDED)))
    last_is_customers = sql.SQL(_LAST_IS_CUSTOMERS).format(sql.Identifier(CASE_COLUMN[kind]))
    return sql.SQL(text).format(
        kind=sql.Literal(kind),
        cases=repository.table(kind),
        is_open=is_open,
        unread=sql.SQL(_UNREAD),
        last_is_customers=last_is_customers,
        replied=sql.SQL("{} AND c.status <> 'waiting' AND {}").format(is_open, last_is_customers),
    )


# An employee's own messages are never unread for that employee.
_UNREAD: Final = """
    (coalesce(r.marked_unread, false)
     OR coalesce(r.seen, 0) < CASE WHEN a.last_author = %(user)s THEN a.before_author ELSE a.messages END)
"""
# Confirms `replied`, because a message can be deleted or moved to another case.
_LAST_IS_CUSTOMERS: Final = """
    (SELECT direction = 'in' FROM crm.interactions WHERE {} = c.id AND NOT internal AND deleted_at IS NULL
     ORDER BY created_at DESC, id DESC LIMIT 1)
"""
_COUNT_MESSAGE: Final = """
    WITH c AS (SELECT id, status, contact_id, assignee_id, watchers FROM {cases} WHERE id = %(id)s),
    counted AS (
        INSERT INTO crm.case_activity AS a (case_id, kind, messages, last_author, replied, is_open)
        SELECT id, {kind}, 1, %(author)s, coalesce(%(replied)s::boolean, false), {is_open} FROM c
        ON CONFLICT (case_id) DO UPDATE SET messages = a.messages + 1, last_author = excluded.last_author,
            before_author = CASE WHEN a.last_author = excluded.last_author THEN a.before_author ELSE a.messages END,
            replied = coalesce(%(replied)s::boolean, a.replied), is_open = excluded.is_open, at = now())
    SELECT * FROM c
"""
_SET_OPEN: Final = """
    INSERT INTO crm.case_activity (case_id, kind, is_open) VALUES (%s, %s, %s)
    ON CONFLICT (case_id) DO UPDATE SET is_open = excluded.is_open
"""
_READING: Final = """
    SELECT coalesce(a.messages, 0) AS seen, {unread} AS unread, ARRAY(
        SELECT id FROM crm.notifications WHERE user_id = %(user)s AND record_id = %(id)s AND on_page AND read_at IS NULL
        LIMIT 200) AS notifications
    FROM (SELECT) one_row LEFT JOIN crm.case_activity a ON a.case_id = %(id)s
    LEFT JOIN crm.case_reads r ON r.case_id = a.case_id AND r.user_id = %(user)s
"""
_MARK_READ: Final = """
    INSERT INTO crm.case_reads AS r (case_id, user_id, seen)
    SELECT case_id, %(user)s, least(%(seen)s, messages) FROM crm.case_activity WHERE case_id = %(id)s
    ON CONFLICT (case_id, user_id) DO UPDATE SET seen = greatest(r.seen, excluded.seen), marked_unread = false
"""
_ENSURE_ACTIVITY: Final = """
    WITH c AS (SELECT id, status FROM {cases} WHERE id = %s AND deleted_at IS NULL),
    added AS (INSERT INTO crm.case_activity (case_id, kind, is_open) SELECT id, {kind}, {is_open} FROM c
              ON CONFLICT DO NOTHING)
    SELECT id FROM c
"""
_MARK_UNREAD: Final = """
    INSERT INTO crm.case_reads (case_id, user_id, marked_unread) VALUES (%s, %s, true)
    ON CONFLICT (case_id, user_id) DO UPDATE SET marked_unread = true
"""
_MARKS: Final = """
    SELECT c.id, {unread} AS unread, a.replied AND {replied} AS replied
    FROM crm.case_activity a JOIN {cases} c ON c.id = a.case_id
    LEFT JOIN crm.case_reads r ON r.case_id = a.case_id AND r.user_id = %(user)s
    WHERE a.case_id = ANY(%(ids)s)
"""
_QUEUE_PART: Final = """
    (SELECT {kind} AS kind, c.id, version, subject, status, priority, contact_id, account_id, assignee_id, team_id,
            first_response_due_at, first_responded_at, resolution_due_at, resolved_at, paused_at, paused_seconds,
            escalated_at, created_at, updated_at, a.at, c.number
     FROM crm.case_activity a JOIN {cases} c ON c.id = a.case_id
     LEFT JOIN crm.case_reads r ON r.case_id = a.case_id AND r.user_id = %(user)s
     WHERE a.kind = {kind} AND a.is_open AND c.deleted_at IS NULL AND {conditions}
     ORDER BY a.{order} LIMIT %(limit)s)
"""
_QUEUE: Final = """
    SELECT q.*, c.full_name AS contact, a.name AS account, u.full_name AS assignee
    FROM (SELECT * FROM ({parts}) cases ORDER BY {order}, id LIMIT %(limit)s) q
    LEFT JOIN crm.contacts c ON c.id = q.contact_id
    LEFT JOIN crm.accounts a ON a.id = q.account_id
    LEFT JOIN crm.users u ON u.id = q.assignee_id
    ORDER BY q.{order}, q.id
"""
