"""Service-level clocks as pages show them: the next deadline of a case, and the time left until it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from threefold_crm.clocks import sla
from threefold_crm.request_context import Connection


@dataclass(frozen=True, slots=True)
class ClockView:
    """One deadline of a case. ``what``: "Answer" or "Resolution"."""

    what: str
    state: str
    due: datetime
    late: bool = False
    remaining: int = 0


async def database_now(connection: Connection) -> datetime:
    """The database's time. Deadlines are calculated with it, so pages compare them with it as well."""
    rows = await (await connection.execute("SELECT now() AS now")).fetchall()
    found: datetime = rows[0]["now"]
    return found


def next_clock(
    kind: str, row: Mapping[str, Any], now: datetime, offices: Mapping[tuple[str, int], sla.Office]
) -> ClockView | None:
    """The next deadline of a case: the first answer until an employee has answered, then the resolution."""
    answered = row["first_responded_at"] is not None
    what, due = ("Resolution", row["resolution_due_at"]) if answered else ("Answer", row["first_response_due_at"])
    if due is None:
        return None
    reading = sla.read(
        now,
        start=row["created_at"],
        due_at=due,
        paused_at=row["paused_at"],
        paused_seconds=row["paused_seconds"],
        office=offices.get((kind, row["priority"])),
    )
    return clock_view(what, reading, now)


def clock_view(what: str, reading: sla.ClockReading, now: datetime) -> ClockView:
    """A reading for display. A paused clock has no fixed deadline, so the time left is added to ``now``."""
    state = str(reading.state)
    due = reading.due if state != "paused" else now + timedelta(seconds=reading.remaining)
    return ClockView(what, state, due, reading.late, reading.remaining)
