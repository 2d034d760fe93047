"""The queue as employees see it: lists and states, sending a message again, and cancelling one."""

from __future__ import annotations

from typing import Final
from uuid import UUID

from psycopg import sql

from threefold.kernel.errors import NotFound
from threefold_crm.mail_out import attempts, case_cc, recipients
from threefold_crm.mail_out.mail_queue import LIVE_KIND
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.list_query import PagePosition, cut, page_request
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

STATES: Final = ("waiting", "sent", "failed")  # the filters of the list
MAX_COUNTED: Final = 1000
_SORT: Final = "-created_at"


async def server_state(connection: Connection) -> Row:
    """Whether mail can be sent. ``error`` says why not, also while the queue is ``on_hold``."""
    (row,) = await (await connection.execute(_SERVER, [attempts.ON_HOLD])).fetchall()
    return row


async def release(tx: Tx) -> None:
    await tx.connection.execute("UPDATE crm.mail_server SET on_hold = false")
    tx.changed.add(RecordChange(LIVE_KIND, UUID(int=0)))


async def counts(connection: Connection) -> Row:
    """The numbers of waiting and of failed messages, each up to `MAX_COUNTED`."""
    return (await (await connection.execute(_COUNTS, {"limit": MAX_COUNTED})).fetchall())[0]


async def page(
    connection: Connection, state: str, after: str | None, before: str | None, limit: int = 50
) -> tuple[list[Row], str | None, str | None]:
    """One page of messages, newest first, and the cursors of the previous and the next page. No ``state``: all."""
    request = page_request(after, before, _SORT)
    direction, operator = request.walk(_SORT)
    conditions: list[sql.Composable] = [sql.SQL("state = %(state)s" if state else "true")]
    if request.place is not None:
        conditions.append(sql.SQL("(created_at, id) {} (%(at)s::timestamptz, %(id)s)").format(sql.SQL(operator)))
    statement = sql.SQL(_PAGE).format(where=sql.SQL(" AND ").join(conditions), direction=sql.SQL(direction))
    place = {"at": request.place.value, "id": request.place.id} if request.place else {}
    rows = await (await connection.execute(statement, {"state": state, "limit": limit + 1, **place})).fetchall()
    server = await server_state(connection)
    rows = [row | {"delivery": attempts.delivery_text(row, server)} for row in rows]
    return cut(rows, limit, request, lambda row: PagePosition(_SORT, row["created_at"].isoformat(), row["id"]))


async def send_again(tx: Tx, mail: UUID) -> str:
    """Queue a failed or cancelled message for the recipient's current address, and return that address.

    It gets a new Message-ID, because mail servers drop a message whose Message-ID they have seen.
    """
    row = await (await tx.connection.execute(_LOCK, [mail])).fetchone()
    if row is None:
        raise NotFound("message not found")
    if row["state"] not in {"failed", "cancelled"}:
        raise Conflict("this message is already sent or in the queue", hint="reload the page to see its state")
    recipient = await recipients.current(tx.connection, row)
    if recipient is None:
        raise Conflict(attempts.NO_RECIPIENT, hint="restore or activate it, then send the message again")
    if recipient["refusal"] not in {"", attempts.NO_ADDRESS}:
        hint = "see the incident's outreach" if row["outreach_id"] else "see the recipients of the issue"
        raise Conflict(f"this message is not sent again: {recipient['refusal']}", hint=hint)
    if not recipient["address"]:
        raise Conflict("the recipient has no e-mail address", hint="add one to the contact, then send it again")
    await _requeue(tx, row, recipient)
    return str(recipient["address"])


async def send_failed_again(tx: Tx, outreach: UUID | None = None) -> tuple[int, int]:
    """Queue up to `MAX_COUNTED` failed messages, or those of one outreach. Returns how many, and how many stay failed.

    It passes over those that need a person's decision: the message may have arrived, the case has another customer, or
    the address has opted out or does not exist.
    """
    failed, queued = await (await tx.connection.execute(_LOCK_FAILED, {"outreach": outreach})).fetchall(), 0
    for row in failed:
        to = None if row["in_doubt"] or queued == MAX_COUNTED else await recipients.current(tx.connection, row)
        if not to or not to["address"] or not to["is_same"] or to["refusal"]:
            continue
        address = to["address"].lower()
        is_unknown = address == row["refused_address"] and attempts.is_unknown_address(row["error"])
        if not is_unknown and not await case_cc.has_opted_out(tx.connection, address):
            await _requeue(tx, row, to)
            queued += 1
    return queued, len(failed) - queued


async def _requeue(tx: Tx, mail: Row, recipient: Row) -> None:
    await tx.connection.execute(
        _REQUEUE, recipient | {"lifetime": attempts.lifetime(mail["purpose"]), "id": mail["id"]}
    )
    tx.changed.add(RecordChange(LIVE_KIND, mail["id"]))


async def cancel(tx: Tx, mail: UUID) -> None:
    """Cancel a waiting message, or remove a failed one from the failed messages."""
    cursor = await tx.connection.execute(
        "UPDATE crm.outgoing_mail SET state = 'cancelled', error = %s, settled_at = now()"
        " WHERE id = %s AND state IN ('waiting', 'failed')",
        [f"cancelled by {tx.actor.name}", mail],
    )
    if not cursor.rowcount:
        raise Conflict("this message can no longer be cancelled", hint="reload the page to see its state")
    tx.changed.add(RecordChange(LIVE_KIND, mail))


_SERVER: Final = """
    SELECT configured, since, on_hold, CASE WHEN on_hold THEN %s ELSE error END AS error FROM crm.mail_server
"""
_COUNTS: Final = """
    SELECT (SELECT count(*) FROM (SELECT FROM crm.outgoing_mail WHERE state = 'waiting' LIMIT %(limit)s) w) AS waiting,
           (SELECT count(*) FROM (SELECT FROM crm.outgoing_mail WHERE state = 'failed' LIMIT %(limit)s) f) AS failed
"""
_PAGE: Final = """
    SELECT id, purpose, to_address, to_name, subject, body, case_kind, case_id, state, attempts, in_doubt, error,
           created_at, due_at, settled_at
    FROM crm.outgoing_mail WHERE {where} ORDER BY created_at {direction}, id {direction} LIMIT %(limit)s
"""
_LOCK: Final = "SELECT id, state, purpose, contact_id, outreach_id FROM crm.outgoing_mail WHERE id = %s FOR UPDATE"
# The error of an expired message is temporary, or about the account.
_LOCK_FAILED: Final = """
    SELECT id, purpose, contact_id, outreach_id, in_doubt, error,
           CASE WHEN settled_at < expires_at THEN lower(to_address) END AS refused_address
    FROM crm.outgoing_mail WHERE state = 'failed' AND (%(outreach)s::uuid IS NULL OR outreach_id = %(outreach)s)
    ORDER BY settled_at, id FOR UPDATE SKIP LOCKED
"""
_REQUEUE: Final = """
    UPDATE crm.outgoing_mail SET to_address = %(address)s, to_name = %(name)s, contact_id = %(contact_id)s,
        expires_at = now() + %(lifetime)s, state = 'waiting', due_at = now(),
        body = coalesce((SELECT body FROM crm.interactions WHERE id = interaction_id), body),
        message_id = NULL, claim = NULL, attempts = 0, resends = resends + 1, in_doubt = false, error = '',
        settled_at = NULL, held = false, accepted_as = ''
    WHERE id = %(id)s
"""
