"""Keeps one locked login for each extra seat of an agreement.

A login is an inactive user with the role employee. A trigger keeps it inactive while its seat is locked (040-plan.sql).
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.model.actor import SEAT_NAME, Actor, Role
from threefold_crm.model.errors import Conflict, Forbidden
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications.event_types import EVENT_TYPES
from threefold_crm.readiness.plan import tables
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, Row, Tx

TABLE: Final = "plan_seats"
_USERS: Final = RECORD_TYPES["users"]
# The address of a login has no mailbox, so its notifications appear on the page only.
NO_MAIL: Final = """
    INSERT INTO crm.notification_choices (event, user_id, on_page, by_mail) SELECT unnest(%s::text[]), %s, true, false
"""
MAILED_EVENTS: Final = [name for name, event in EVENT_TYPES.items() if event.default.by_mail]


def login_of(number: int, user: UUID) -> tuple[str, str]:
    """The name and the address of a seat's login. A name under `.invalid` never exists (RFC 2606)."""
    return f"{SEAT_NAME} {number}", f"seat-{number}@{user.hex[-6:]}.invalid"


async def refuse_seat(connection: Connection, actor: Actor) -> None:
    """Refuse the login of an extra seat with Forbidden, unless it was made an administrator."""
    if actor.role is Role.EMPLOYEE:
        cursor = await connection.execute("SELECT FROM crm.plan_seats WHERE user_id = %s", [actor.user])
        if cursor.rowcount:
            raise Forbidden("an extra seat cannot do this", hint="ask an employee of the company")


async def prepare(tx: Tx, agreement: Row) -> None:
    """Add or remove seats until the agreement has its number. Raises Conflict if that removes an unlocked seat."""
    wanted = 0 if agreement["deleted_at"] else agreement["seats"]
    cursor = await tx.connection.execute(
        "SELECT * FROM crm.plan_seats WHERE agreement_id = %s AND deleted_at IS NULL"
        " ORDER BY incident_id IS NULL, number",
        [agreement["id"]],
    )
    seats = await cursor.fetchall()
    for seat in seats[wanted:]:
        await _remove(tx, seat)
    cursor = await tx.connection.execute("SELECT coalesce(max(number), 0) + 1 AS first FROM crm.plan_seats")
    first = (await cursor.fetchall())[0]["first"]
    for number in range(first, first + wanted - len(seats)):
        user = await _create(tx, number)
        await tables.insert(tx, TABLE, {"agreement_id": agreement["id"], "number": number, "user_id": user})


async def usable_login(tx: Tx, seat: Row) -> UUID:
    """The seat's user, or a new one if that user was deleted."""
    user: UUID = seat["user_id"]
    return user if await _exists(tx, user) else await _create(tx, seat["number"])


async def _exists(tx: Tx, user: UUID) -> bool:
    cursor = await tx.connection.execute("SELECT FROM crm.users WHERE id = %s AND deleted_at IS NULL", [user])
    return bool(cursor.rowcount)


async def _create(tx: Tx, number: int) -> UUID:
    user = tx.new_id()
    name, email = login_of(number, user)
    await records.create(
        tx, _USERS, {"id": user, "full_name": name, "email": email, "role": "employee", "active": False}
    )
    await tx.connection.execute(NO_MAIL, [MAILED_EVENTS, user])
    return user


async def _remove(tx: Tx, seat: Row) -> None:
    if seat["incident_id"] is not None:
        raise Conflict("seats of this agreement are unlocked", hint="lock them on the incident's page first")
    await tables.update(tx, TABLE, seat, {"deleted_at": tx.now})
    if await _exists(tx, seat["user_id"]):
        await records.delete(tx, _USERS, seat["user_id"], None)
