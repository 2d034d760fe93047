"""The extra seats of an agreement: keeps one locked login for each, unlocks them for an incident, and locks them again.

A login is an inactive user with the role employee. A trigger keeps it inactive while its seat is locked (040-plan.sql).

Unlocking and locking also end the seat's invitations, devices, sessions, passkeys and password, in the same transaction
(schema/013-seats.sql). Each request reads its session from the database, so a lock applies at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from psycopg import sql

from threefold.kernel.output.words import plural
from threefold_crm.clocks import case_states
from threefold_crm.model.crm_errors import Conflict, Forbidden
from threefold_crm.model.permissions import SEAT_NAME, Actor, UserRole
from threefold_crm.model.record_types import CASES, RECORD_TYPES
from threefold_crm.notifications.event_types import EVENT_TYPES
from threefold_crm.readiness.incidents import incident_rows as incidents
from threefold_crm.readiness.plan import plan_rows
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

TABLE: Final = "plan_seats"
_USERS: Final = RECORD_TYPES["users"]
# The address of a login has no mailbox, so its notifications appear on the page only.
NO_MAIL: Final = """
    INSERT INTO crm.notification_choices (event, user_id, on_page, by_mail) SELECT unnest(%s::text[]), %s, true, false
"""
MAILED_EVENTS: Final = [name for name, event in EVENT_TYPES.items() if event.default.by_mail]

_SEATS: Final = """
    SELECT s.*, a.partner FROM crm.plan_seats s JOIN crm.plan_agreements a ON a.id = s.agreement_id
    WHERE s.deleted_at IS NULL AND s.incident_id IS NOT DISTINCT FROM %(incident)s
      AND (%(only)s::uuid IS NULL OR %(only)s IN (s.id, s.agreement_id))
    ORDER BY s.number
"""
_SET_ACTIVE: Final = "UPDATE crm.users SET active = %s, role = 'employee', contact_id = NULL WHERE id = %s"
_OPEN_CASES: Final = """
    SELECT id FROM {} WHERE assignee_id = ANY(%s) AND status <> ALL(%s) AND deleted_at IS NULL
    AND merged_into_id IS NULL ORDER BY id
"""


def login_of(number: int, user: UUID) -> tuple[str, str]:
    """The name and the address of a seat's login. A name under `.invalid` never exists (RFC 2606)."""
    return f"{SEAT_NAME} {number}", f"seat-{number}@{user.hex[-6:]}.invalid"


async def refuse_seat(connection: Connection, actor: Actor) -> None:
    """Refuse the login of an extra seat with Forbidden, unless it was made an administrator."""
    if actor.role is UserRole.EMPLOYEE:
        cursor = await connection.execute("SELECT FROM crm.plan_seats WHERE user_id = %s", [actor.user])
        if cursor.rowcount:
            raise Forbidden("an extra seat cannot do this", hint="ask an employee of the company")


async def prepare_logins(tx: Tx, agreement: Row) -> None:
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
        await plan_rows.insert(tx, TABLE, {"agreement_id": agreement["id"], "number": number, "user_id": user})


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
    await plan_rows.update(tx, TABLE, seat, {"deleted_at": tx.now})
    if await _exists(tx, seat["user_id"]):
        await records.delete(tx, _USERS, seat["user_id"], None)


async def unlock_seats(tx: Tx, incident_id: UUID, only: UUID | None = None) -> list[Row]:
    """Unlock the locked seats, and return them. ``only``: the id of one agreement or one seat.

    Raises Forbidden, NotFound, and Conflict if the incident is not open.
    """
    await incidents.lock(tx)  # resolving takes it too, so no seat stays unlocked after that
    await plan_rows.begin_change(tx)
    if (await incidents.get(tx.connection, incident_id))["state"] != "open":
        raise Conflict("the incident is resolved", hint="extra seats can be unlocked only for an open incident")
    seats = await _seats(tx, None, only)
    for seat in seats:
        user = await usable_login(tx, seat)
        seat.update(await plan_rows.update(tx, TABLE, seat, {"user_id": user, "incident_id": incident_id}))
        await _set_active(tx, user, active=True)
    if seats:
        text = f"Unlocked {_described(seats)}."
        await incidents.add_entry(tx, incident_id, "seats", text, {"action": "unlocked", "seats": len(seats)})
    return seats


async def lock_seats(tx: Tx, incident_id: UUID, only: UUID | None = None) -> int:
    """Lock the seats that are unlocked for the incident, and return their number. The caller checks the permission.

    Their open cases become unassigned. ``only``: the id of one agreement or one seat.
    """
    seats = await unlocked_seats(tx, incident_id, only)
    if not seats:
        return 0
    cases = await _unassign(tx, [seat["user_id"] for seat in seats])
    for seat in seats:
        await plan_rows.update(tx, TABLE, seat, {"incident_id": None})
        await _set_active(tx, seat["user_id"], active=False)
    text = f"Locked {_described(seats)}." + (f" {plural(cases, 'open issue')} went back to the queue." if cases else "")
    await incidents.add_entry(tx, incident_id, "seats", text, {"action": "locked", "seats": len(seats)})
    return len(seats)


async def unlocked_seats(tx: Tx, incident_id: UUID, only: UUID | None = None) -> list[Row]:
    """The seats that are unlocked for the incident. No other transaction can lock them before this one ends."""
    await incidents.lock(tx)
    await plan_rows.lock(tx)
    return await _seats(tx, incident_id, only)


async def _seats(tx: Tx, incident: UUID | None, only: UUID | None) -> list[Row]:
    return await (await tx.connection.execute(_SEATS, {"incident": incident, "only": only})).fetchall()


async def _set_active(tx: Tx, user: UUID, *, active: bool) -> None:
    """Activate or deactivate the login of a seat, and make it an employee again.

    This also reaches a user in the recycle bin, and takes back a role that the user got during an incident.
    """
    await tx.connection.execute(_SET_ACTIVE, [active, user])
    tx.changed.add(RecordChange("users", user))


async def _unassign(tx: Tx, users: list[UUID]) -> int:
    count = 0
    for kind in CASES:
        statement = sql.SQL(_OPEN_CASES).format(sql.Identifier("crm", kind))
        cursor = await tx.connection.execute(statement, [users, list(case_states.ENDED[kind])])
        for case in await cursor.fetchall():
            await records.change(tx, RECORD_TYPES[kind], case["id"], {"assignee_id": None}, None)
            count += 1
    return count


def _described(seats: Sequence[Row]) -> str:
    counts = Counter(seat["partner"] for seat in seats)
    return ", ".join(f"{plural(count, 'extra seat')} of {partner}" for partner, count in counts.items())
