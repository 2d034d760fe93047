"""Escalates each overdue case once: assigns it to the team that the policy names, and raises its priority by one."""

from __future__ import annotations

from typing import Final

from psycopg import sql

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.report import log_event
from threefold_crm.clocks import answer_clocks, case_states
from threefold_crm.clocks.policies import policy_of
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import CASES, RECORD_TYPES
from threefold_crm.notifications import events, inbox
from threefold_crm.request_context import Row, Tx
from threefold_crm.sql import repository
from threefold_crm.sql.crm_database import Database

_BATCH_SIZE: Final = 100
EVERY_S: Final = 30.0


async def escalate_due(tx: Tx) -> list[Row]:
    """Escalate overdue cases and return their new rows.

    Several processes may do this at the same time, because rows that another one has locked are skipped. The deadlines
    do not change with the new priority: the case is already late.
    """
    escalated = []
    for name in CASES:
        kind = RECORD_TYPES[name]
        statement = sql.SQL(
            "SELECT id, priority, team_id FROM {} WHERE status IN ({}) AND escalated_at IS NULL AND deleted_at IS NULL"
            " AND crm.next_due(first_responded_at, first_response_due_at, resolution_due_at) <= now()"
            " ORDER BY crm.next_due(first_responded_at, first_response_due_at, resolution_due_at)"
            " LIMIT %s FOR UPDATE SKIP LOCKED"
        ).format(repository.table(name), sql.SQL(", ").join(map(sql.Literal, case_states.running(name))))
        for case in await (await tx.connection.execute(statement, [_BATCH_SIZE])).fetchall():
            policy = await policy_of(tx.connection, name, case["priority"])
            changes = {
                "escalated_at": tx.now,
                "priority": max(1, case["priority"] - 1),
                "team_id": policy.escalate_to or case["team_id"],
            }
            row = await repository.change(tx, kind, case["id"], changes, None)
            if row is not None:
                escalated.append(row)
                await events.escalated(tx, name, row)
    return escalated


async def escalation(database: Database, clock: Clock, every: float = EVERY_S) -> None:
    """Run until cancelled. While the database is unavailable, it waits; the database's time decides what is overdue.

    Each round also deletes old notifications.
    """
    while True:
        try:
            await answer_clocks.settle(database)
            async with database.write(SYSTEM, "overdue") as tx, inbox.notify_together(tx):
                found = await escalate_due(tx)
                await inbox.expire(tx)
            if found:
                log_event("issues were escalated", cases=len(found))
        except Unavailable as error:
            log_event("escalation is waiting for the database", reason=str(error))
            found = []
        if len(found) < _BATCH_SIZE:
            await clock.sleep(every)
