"""Service levels: the policy for a record type and priority, or the default times; and the office hours."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from threefold_crm.clocks.sla import ClockReading, Office, read
from threefold_crm.model.crm_errors import Forbidden, Stale
from threefold_crm.request_context import Connection, Row, Tx

# Minutes to the first response and to the resolution, by priority, if there is no policy.
DEFAULTS: Final = {1: (60, 480), 2: (240, 1_440), 3: (480, 4_320), 4: (1_440, 10_080)}


@dataclass(frozen=True, slots=True)
class SlaPolicy:
    """A service level, in minutes. ``office``: the office hours if only those count, otherwise None."""

    first_response: int
    resolution: int
    office: Office | None = None
    escalate_to: UUID | None = None


async def policy_of(connection: Connection, kind: str, priority: int) -> SlaPolicy:
    cursor = await connection.execute(
        """
        SELECT first_response_minutes, resolution_minutes, office_hours, escalate_to_id, zone, opens, closes, days
        FROM (SELECT) AS always
        LEFT JOIN crm.policies p ON record_kind = %s AND priority = %s AND deleted_at IS NULL
        CROSS JOIN crm.office o
        """,
        [kind, priority],
    )
    row = (await cursor.fetchall())[0]
    if row["first_response_minutes"] is None:
        return SlaPolicy(*DEFAULTS[priority])
    office = _office(row) if row["office_hours"] else None
    return SlaPolicy(row["first_response_minutes"], row["resolution_minutes"], office, row["escalate_to_id"])


async def offices(connection: Connection) -> Mapping[tuple[str, int], Office]:
    """The office hours of the service levels that count only those, by record type and priority."""
    cursor = await connection.execute(
        """
        SELECT record_kind, priority, zone, opens, closes, days FROM crm.policies p CROSS JOIN crm.office o
        WHERE record_kind IN ('queries', 'requests') AND deleted_at IS NULL AND office_hours
        """
    )
    return {(row["record_kind"], row["priority"]): _office(row) for row in await cursor.fetchall()}


@dataclass(frozen=True, slots=True)
class VersionedOfficeHours:
    """The office hours with their version, which a change must name."""

    office: Office
    version: int


async def office_of(connection: Connection) -> Office:
    """The current office hours."""
    return (await office_hours(connection)).office


async def office_hours(connection: Connection) -> VersionedOfficeHours:
    rows = await (await connection.execute("SELECT zone, opens, closes, days, version FROM crm.office")).fetchall()
    return VersionedOfficeHours(_office(rows[0]), rows[0]["version"])


async def set_office(tx: Tx, office: Office, version: int) -> VersionedOfficeHours:
    """Change the office hours. Existing deadlines stay; a current pause is counted with the new hours.

    ``version``: the version that the change is based on. Raises Stale if there is a newer one.
    """
    if not tx.actor.is_administrator:
        raise Forbidden("only administrators can change the office hours", hint="ask an administrator")
    cursor = await tx.connection.execute(
        "UPDATE crm.office SET zone = %s, opens = %s, closes = %s, days = %s WHERE version = %s RETURNING version",
        [office.zone, office.opens, office.closes, sorted(set(office.days)), version],
    )
    row = await cursor.fetchone()
    if row is None:
        raise Stale(
            f"the office hours have changed since version {version}, which your change is based on",
            hint="read them again and repeat your change if it is still needed",
        )
    return VersionedOfficeHours(office, row["version"])


async def clocks(connection: Connection, kind: str, case: Row) -> dict[str, ClockReading]:
    """The clocks ``first_response`` and ``resolution`` of a case, if it has them."""
    policy = await policy_of(connection, kind, case["priority"])
    now = (await (await connection.execute("SELECT now() AS now")).fetchall())[0]["now"]
    found = {}
    for name, met in (("first_response", "first_responded_at"), ("resolution", "resolved_at")):
        due_at = case[f"{name}_due_at"]
        if due_at is not None:
            found[name] = read(
                now,
                start=case["created_at"],
                due_at=due_at,
                met_at=case[met],
                paused_at=case["paused_at"] or case["resolved_at"],  # a case can end without a first response
                paused_seconds=case["paused_seconds"],
                office=policy.office,
            )
    return found


def _office(row: Row) -> Office:
    return Office(row["zone"], row["opens"], row["closes"], tuple(row["days"]))
