"""Lets an answer by e-mail stop the clocks of its case only if the mail server has taken it and it has not come back.

The column ``clock`` of the e-mail is what the case assumes:

    expected  the e-mail is about to leave: the answer's status is set, the first response is still open
    unsent    the clocks run, and the status waits in ``sets_status``
    sent      both count

`settle` follows the e-mail's state in a transaction of its own, so a sender never waits for the lock of a case.
An answer counts without its e-mail if the customer has written in this case through the portal, and can still sign in.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final
from uuid import UUID

from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, Unavailable
from threefold_crm.clocks import case_clocks, case_states
from threefold_crm.clocks.policies import policy_of
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications import events
from threefold_crm.request_context import Row, Tx
from threefold_crm.sql import repository
from threefold_crm.sql.crm_database import Database

_POLL_S: Final = 0.5
_FINAL_STATES: Final = ("closed", "cancelled")  # set by hand, they do not rely on an answer


async def track(tx: Tx, case: Row, answer: UUID) -> bool:
    """Make the clocks depend on the queued e-mail of an answer. Returns whether its status must wait."""
    values = {"answer": answer, "case": case["id"], "contact": case["contact_id"], "opener": case["created_by"]}
    row = await (await tx.connection.execute(_TRACK, values)).fetchone()
    return row is not None and row["clock"] == "unsent"


async def tie_status(tx: Tx, case: UUID, answer: UUID, status: str | None) -> None:
    """Record that the case has this status only if that answer is sent."""
    await case_clocks.untie_status(tx, case)
    await tx.connection.execute(
        "UPDATE crm.outgoing_mail SET sets_status = %s WHERE interaction_id = %s AND clock IS NOT NULL",
        [status, answer],
    )


async def run(database: Database, clock: Clock) -> None:
    """Run until cancelled. Any number of processes may do so."""
    while True:
        if database.watch.writable:
            with suppress(Unavailable):
                await settle(database)
        await clock.sleep(_POLL_S)


async def settle(database: Database) -> None:
    """Update the cases whose answers have been sent, delayed or returned. A deleted case waits for its restoration."""
    async with database.read() as connection:
        changed = await (await connection.execute(_CHANGED + " ORDER BY m.id")).fetchall()
    for each in changed:
        reason = "the answer was sent" if each["state"] == "sent" else "the answer was not delivered"
        with suppress(NotFound):
            async with database.write(SYSTEM, reason) as tx:
                case = await case_clocks.lock_case(tx, RECORD_TYPES[each["kind"]], each["current_case"])
                cursor = await tx.connection.execute(_CHANGED + " AND m.id = %s FOR UPDATE OF m", [each["id"]])
                if (mail := await cursor.fetchone()) and mail["current_case"] == case["id"]:
                    await _follow(tx, case, mail)


async def _follow(tx: Tx, case: Row, mail: Row) -> None:
    clock = "sent" if mail["state"] == "sent" else "unsent"
    await tx.connection.execute("UPDATE crm.outgoing_mail SET clock = %s WHERE id = %s", [clock, mail["id"]])
    wanted = await (_after_sending if clock == "sent" else _after_failure)(tx, case, mail)
    changes = {name: value for name, value in wanted.items() if value != case[name]}
    if changes and (row := await repository.change(tx, RECORD_TYPES[mail["kind"]], case["id"], changes, None)):
        await events.after_update(tx, mail["kind"], case, row)


async def _after_sending(tx: Tx, case: Row, mail: Row) -> Row:
    kind, status = mail["kind"], mail["sets_status"]
    changes = {"first_responded_at": min(filter(None, (case["first_responded_at"], mail["settled_at"])))}
    if mail["case_id"] == case["id"] and status in case_states.FOLLOWS[kind][case["status"]]:
        policy = await policy_of(tx.connection, kind, case["priority"])
        changes |= case_states.transition(kind, case | changes, status, tx.now, policy.office)
    return changes


async def _after_failure(tx: Tx, case: Row, mail: Row) -> Row:
    """Take back what relied on the answer. The deadlines stay, so the time since the answer counts."""
    answers = (await (await tx.connection.execute(_ANSWERS, {"case": case["id"]})).fetchall())[0]
    changes: Row = {}
    if case["first_responded_at"] and case["first_responded_at"] >= mail["created_at"]:
        changes["first_responded_at"] = answers["first_counted"]
    stopped_at, unsent_since = case["paused_at"] or case["resolved_at"], answers["unsent_since"]
    is_final = case["status"] in _FINAL_STATES and case["status"] != answers["tied_status"]
    if stopped_at and unsent_since and unsent_since <= stopped_at and not is_final and not case["satisfaction"]:
        await tie_status(tx, case["id"], answers["newest"], case["status"])
        changes |= {"status": case_states.REOPENED[mail["kind"]], "paused_at": None, "resolved_at": None}
    return changes


_TRACK: Final = """
    UPDATE crm.outgoing_mail m
    SET clock = CASE WHEN state = 'waiting' AND s.configured AND s.error = '' THEN 'expected' ELSE 'unsent' END
    FROM crm.mail_server s WHERE interaction_id = %(answer)s AND purpose = 'answer' AND NOT EXISTS (
        SELECT FROM crm.users WHERE contact_id = %(contact)s AND active AND deleted_at IS NULL AND id IN (
            SELECT %(opener)s::uuid
            UNION SELECT created_by FROM crm.interactions WHERE query_id = %(case)s OR request_id = %(case)s))
    RETURNING clock
"""
# An answer moves with a merge of its case, so its interaction names the case.
_CHANGED: Final = """
    SELECT m.id, m.state, m.sets_status, m.case_id, m.created_at, m.settled_at, c.kind, c.id AS current_case
    FROM crm.outgoing_mail m, LATERAL (
        SELECT 'queries' AS kind, q.id FROM crm.interactions i JOIN crm.queries q ON q.id = i.query_id
        WHERE i.id = m.interaction_id AND q.deleted_at IS NULL
        UNION ALL SELECT 'requests', r.id FROM crm.interactions i JOIN crm.requests r ON r.id = i.request_id
        WHERE i.id = m.interaction_id AND r.deleted_at IS NULL LIMIT 1) c
    WHERE m.id = ANY(ARRAY(
            SELECT id FROM crm.outgoing_mail WHERE clock = 'expected' OR (clock = 'sent') <> (state = 'sent')))
      AND NOT (clock = 'expected' AND state IN ('waiting', 'sending') AND m.error = ''
               AND m.created_at > now() - interval '1 minute' AND (SELECT error = '' FROM crm.mail_server))
"""
# unsent_since: the first of the unsent answers that no other answer follows.
_ANSWERS: Final = """
    WITH answers AS (
        SELECT i.id, i.created_at, sets_status, clock IS NOT DISTINCT FROM 'unsent' AS unsent,
               CASE WHEN clock IS NULL THEN i.created_at WHEN state = 'sent' THEN settled_at END AS counted_at
        FROM crm.interactions i LEFT JOIN crm.outgoing_mail m ON m.interaction_id = i.id AND purpose = 'answer'
        WHERE (query_id = %(case)s OR request_id = %(case)s) AND direction = 'out'
          AND (clock IS NOT NULL OR NOT internal AND i.deleted_at IS NULL))
    SELECT min(counted_at) AS first_counted, min(sets_status) AS tied_status,
        (array_agg(id ORDER BY created_at DESC))[1] AS newest,
        min(created_at) FILTER (WHERE created_at > ALL(SELECT created_at FROM answers WHERE NOT unsent)) AS unsent_since
    FROM answers
"""
