"""Lists the reports of customers that have no answer, and notifies the administrators of new ones.

A report is an issue that no user has opened: it came through the form, or by e-mail. The first one is announced at
once. Those that follow within ten minutes share the next notification, so a flood of reports is no flood of e-mails.
The transaction that notifies also records the reports, so a restart neither repeats nor loses an announcement.
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.notifications import event_types, inbox, unread
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql.crm_database import Database

_POLL_S: Final = 5.0
_MAX_NAMED: Final = 10
_WAITING: Final = f"""
    FROM crm.queries q WHERE created_by IS NULL AND first_responded_at IS NULL AND deleted_at IS NULL
      AND status NOT IN {unread.ENDED}"""
_OLDEST: Final = (
    f"SELECT id, number, subject, created_at, count(*) OVER () AS total {_WAITING} ORDER BY number LIMIT %s"
)
_DUE: Final = f"""
    SELECT id {_WAITING} AND NOT EXISTS (SELECT FROM crm.desk_announced_reports WHERE case_id = q.id)
      AND NOT EXISTS (SELECT FROM crm.desk_announced_reports WHERE at > now() - interval '10 minutes')"""
_RECORD: Final = f"INSERT INTO crm.desk_announced_reports (case_id) {_DUE} ON CONFLICT DO NOTHING RETURNING case_id"


@dataclass(frozen=True, slots=True)
class WaitingReports:
    """The number of reports without an answer, and the oldest of them."""

    count: int
    oldest: list[Row]

    @property
    def headline(self) -> str:
        if self.count == 1:
            return "1 report of a customer has no answer."
        return f"{self.count:,} reports of customers have no answer."

    @property
    def warning(self) -> str:
        """Name the reports by their numbers, because an erasure does not reach the timeline that keeps this."""
        numbers = ", ".join(f"#{row['number']}" for row in self.oldest)
        return f"{self.headline.rstrip('.')}: {numbers}{' and others' if self.count > len(self.oldest) else ''}."


async def read(connection: Connection) -> WaitingReports:
    rows = await (await connection.execute(_OLDEST, [_MAX_NAMED])).fetchall()
    return WaitingReports(rows[0]["total"] if rows else 0, rows)


async def announce_regularly(database: Database, clock: Clock) -> None:
    """Run until cancelled. It writes only when an announcement is due, because each commit costs requests."""
    while True:
        with suppress(Unavailable):  # the next round repeats it
            async with database.read() as connection:
                is_due = bool((await connection.execute(f"{_DUE} LIMIT 1")).rowcount)
            if is_due:
                async with database.write(SYSTEM) as tx:
                    await announce(tx)
        await clock.sleep(_POLL_S)


async def announce(tx: Tx) -> None:
    """Send each administrator one notification about the reports that are due."""
    administrators = await inbox.administrators(tx.connection)
    if not administrators:
        return
    async with inbox.notify_together(tx):
        for row in await (await tx.connection.execute(_RECORD)).fetchall():
            await inbox.notify(tx, inbox.Notice(event_types.REPORT, "queries", row["case_id"]), administrators)
