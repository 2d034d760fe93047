"""Finds the employees who may be unable to sign in at the desk on the day.

A desk stays unused for months. Meanwhile people change their phones and forget their passwords, and after 400 days a
browser drops the cookie with which a password enrols it again (edge/reenrolment.py). A sign-in shows that the way in
still works, and renews that cookie.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from uuid import UUID

import psycopg
from psycopg.rows import dict_row

from threefold.kernel.errors import Unavailable
from threefold.kernel.output.words import first_line

if TYPE_CHECKING:  # the protection service runs the check, and does not load the web framework
    from threefold_crm.request_context import Connection, Row

_MAX_NAMED: Final = 10  # in a line of text; the start page names all
# The logins of extra seats are left out: they get their devices during an incident.
_ABSENT: Final = """
    WITH people AS (
        SELECT u.id, u.full_name, max(d.seen_at) AS seen_at,
               max(d.seen_at) < now() - interval '6 months' AS is_overdue,
               EXISTS (SELECT FROM edge.devices WHERE user_id = u.id) AS has_joined,
               count(d.cookie_set_at) > 0
                   OR EXISTS (SELECT FROM edge.enrolling_passkeys WHERE user_id = u.id) AS can_reenrol
        FROM crm.users u LEFT JOIN edge.devices d ON d.user_id = u.id AND d.revoked_at IS NULL
        WHERE u.role <> 'customer' AND u.active AND u.deleted_at IS NULL
          AND NOT EXISTS (SELECT FROM crm.plan_seats WHERE user_id = u.id)
        GROUP BY u.id)
    SELECT * FROM people WHERE seen_at IS NULL OR is_overdue OR NOT can_reenrol
    ORDER BY seen_at NULLS FIRST, full_name, id"""


@dataclass(frozen=True, slots=True)
class AbsentPerson:
    """An employee who should sign in. ``reason`` follows the name: "has never signed in"."""

    id: UUID
    name: str
    reason: str


async def listed(connection: Connection) -> list[AbsentPerson]:
    """Return the employees and administrators who have no device, or have not signed in for half a year."""
    rows = await (await connection.execute(_ABSENT)).fetchall()
    return [AbsentPerson(row["id"], row["full_name"], _reason(row)) for row in rows]


def in_words(people: Sequence[AbsentPerson]) -> str:
    """Name these people in one line, for a check or a drill's report. The result is empty if there are none."""
    named = [f"{person.name} {person.reason}" for person in people[:_MAX_NAMED]]
    if len(people) > _MAX_NAMED:
        named.append(f"the desk's start page names {len(people) - _MAX_NAMED} more")
    return "; ".join(named)


async def read_in_words(dsn: str, password: str | None) -> str:
    """Connect to the desk's database, and name its absent people. Raises Unavailable."""
    try:
        async with await psycopg.AsyncConnection.connect(dsn, password=password, row_factory=dict_row) as connection:
            return in_words(await listed(connection))
    except psycopg.Error as error:
        raise Unavailable(f"cannot read the desk's people: {first_line(error)}") from None


def _reason(person: Row) -> str:
    if not person["has_joined"]:
        return "has never signed in"
    if person["seen_at"] is None:
        return "has only revoked devices"
    if person["is_overdue"]:
        return f"has not signed in since {person['seen_at']:%Y-%m-%d}"
    return "must sign out and in once, because the desk was upgraded"
