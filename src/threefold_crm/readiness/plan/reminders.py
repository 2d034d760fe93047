"""Reminds the administrators before an agreement ends, and when it has ended.

A reminder is recorded in the transaction that notifies, under its agreement, end date and threshold. So each is sent
once, also by two processes, and a new end date has new reminders. If several thresholds have passed, only the last one
is sent.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.report import log_event
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.notifications import event_types
from threefold_crm.notifications.inbox import Notice, administrators, notify
from threefold_crm.readiness.plan.plan_contents import REMINDER_DAYS, day_text
from threefold_crm.readiness.plan.plan_reading import today
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql.crm_database import Database

EVERY_S: Final = 300.0
_RETRY_S: Final = 5.0
_ENDED: Final = -1  # the threshold of the day after the last day
_DUE: Final = """
    SELECT id, ends_on, days FROM (
        SELECT id, ends_on, (SELECT min(d) FROM unnest(%(days)s::int[]) d WHERE ends_on - %(today)s <= d) AS days
        FROM crm.plan_agreements WHERE deleted_at IS NULL) a
    WHERE days IS NOT NULL AND NOT EXISTS (
        SELECT FROM crm.plan_reminders r WHERE (r.agreement_id, r.ends_on, r.days) = (a.id, a.ends_on, a.days))
    ORDER BY id
"""
_RECORD: Final = "INSERT INTO crm.plan_reminders VALUES (%(id)s, %(ends_on)s, %(days)s) ON CONFLICT DO NOTHING"


async def reminding(database: Database, clock: Clock, every: float = EVERY_S) -> None:
    """Run until cancelled. It writes only when a reminder is due."""
    while True:
        try:
            async with database.read() as connection:
                due = await _due(connection)
            if due:
                async with database.write(SYSTEM, "reminder") as tx:
                    await send_due(tx)
        except Unavailable as error:
            log_event("the reminders of agreements are waiting for the database", level="debug", reason=str(error))
            await clock.sleep(min(every, _RETRY_S))
        else:
            await clock.sleep(every)


async def send_due(tx: Tx) -> int:
    """Send the reminders that are due, and return their number."""
    users = await administrators(tx.connection)
    sent = 0
    for row in await _due(tx.connection) if users else ():
        if (await tx.connection.execute(_RECORD, row)).rowcount:
            end = f"{'ended' if row['days'] == _ENDED else 'ends'} on {day_text(row['ends_on'])}"
            await notify(tx, Notice(event_types.AGREEMENT, "plan_agreements", row["id"], status=end), users)
            sent += 1
    return sent


async def _due(connection: Connection) -> list[Row]:
    params = {"days": [*REMINDER_DAYS, _ENDED], "today": await today(connection)}
    return await (await connection.execute(_DUE, params)).fetchall()
