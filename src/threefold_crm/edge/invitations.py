"""Invitations: links with a secret, by which one user can enrol one device, once and for a limited time.

The secret is in the link's fragment (``/join#...``). Browsers never send the fragment, so the secret is in no server's
log; the database has only its hash. Anyone with the link can enrol as that user, so it must be sent like a password.

Administrators can invite any user, employees can invite customers, and every user can invite a further device of their
own. An invitation expires early if its user is deactivated or gets another role.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from threefold.kernel.errors import NotFound, Refused
from threefold_crm.edge import audit
from threefold_crm.edge.authentication import token_digest
from threefold_crm.edge.edge_errors import NoLongerValid
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.readiness.plan.seats import refuse_seat
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql.crm_database import Database

LIFETIME: Final = timedelta(hours=72)
OWN_LIFETIME: Final = timedelta(minutes=15)
_ASK_FOR_NEW_ONE: Final = "ask the person who invited you for a new one"
_SELECT_USER: Final = (
    "SELECT id, full_name, email, role, contact_id FROM crm.users WHERE active AND deleted_at IS NULL AND "
)
_REINSTATE: Final = """UPDATE crm.users SET role = 'administrator', active = true
    WHERE lower(email) = lower(%s) AND role <> 'customer' AND deleted_at IS NULL RETURNING id"""
_STATE: Final = """CASE WHEN i.used_at IS NOT NULL THEN 'used' WHEN i.withdrawn_at IS NOT NULL THEN 'withdrawn'
    WHEN i.expires_at <= now() OR NOT u.active OR u.deleted_at IS NOT NULL OR u.role <> i.role THEN 'expired'
    ELSE 'open' END"""
_READ: Final = f"""
    SELECT i.id, i.user_id, u.full_name, u.email, u.role, u.contact_id, i.made_by, i.made_at, i.expires_at,
           {_STATE} AS state
    FROM edge.invitations i JOIN crm.users u ON u.id = i.user_id """  # noqa: S608 - put together from constants


@dataclass(frozen=True, slots=True)
class IssuedInvitation:
    """A new invitation. ``token`` is shown once, in the link, and is not stored."""

    id: UUID
    token: str
    expires_at: datetime
    person: Row


async def invite(tx: Tx, user: UUID, lifetime: timedelta = LIFETIME) -> IssuedInvitation:
    """Invite an existing user. Raises Forbidden, NotFound."""
    cursor = await tx.connection.execute(_SELECT_USER + "id = %s", (user,))
    person = await cursor.fetchone()
    if person is None or (tx.actor.is_customer and user != tx.actor.user):
        raise NotFound("the user does not exist or is not active")
    own = user == tx.actor.user
    if not own and not tx.actor.is_administrator and person["role"] != UserRole.CUSTOMER:
        raise Forbidden("only administrators can invite employees", hint="ask an administrator")
    if not own:  # with a customer's link, a partner's agent would keep an access after the seat is locked
        await refuse_seat(tx.connection, tx.actor)
    invited = IssuedInvitation(tx.new_id(), secrets.token_urlsafe(32), tx.now + lifetime, person)
    await tx.connection.execute(
        """INSERT INTO edge.invitations (id, token_hash, user_id, role, made_by, expires_at)
           VALUES (%s, %s, %s, %s, %s, %s)""",
        (invited.id, token_digest(invited.token), user, person["role"], tx.actor.user, invited.expires_at),
    )
    await audit.add(tx.connection, audit.AuditEvent("invited", tx.actor, "users", user))
    return invited


async def invite_contact(tx: Tx, contact: UUID, lifetime: timedelta = LIFETIME) -> IssuedInvitation:
    """Invite a customer by contact; creates the user if there is none yet."""
    if tx.actor.is_customer:
        raise NotFound("contact not found")
    cursor = await tx.connection.execute(_SELECT_USER + "contact_id = %s ORDER BY id LIMIT 1 FOR UPDATE", (contact,))
    person = await cursor.fetchone()
    if person is None:
        found = await tx.connection.execute(
            "SELECT full_name, email FROM crm.contacts WHERE id = %s AND deleted_at IS NULL FOR UPDATE", (contact,)
        )
        row = await found.fetchone()
        if row is None:
            raise NotFound("contact not found")
        if not row["email"]:
            raise Invalid(
                "this contact has no email address",
                {"contact_id": "has no email address"},
                hint="add an email address to the contact, then invite it",
            )
        values = {"full_name": row["full_name"], "email": row["email"], "role": "customer", "contact_id": str(contact)}
        person = await _new_person(tx, values)
    return await invite(tx, person["id"], lifetime)


async def invite_new(tx: Tx, values: Mapping[str, Any], lifetime: timedelta = LIFETIME) -> IssuedInvitation:
    """Create and invite an employee or administrator. Raises Forbidden, Invalid."""
    if not tx.actor.is_administrator:
        raise Forbidden("only administrators can invite employees", hint="ask an administrator")
    return await invite(tx, (await _new_person(tx, values))["id"], lifetime)


async def _new_person(tx: Tx, values: Mapping[str, Any]) -> Row:
    """Create a user as the system: employees may not create users, but inviting a customer requires one."""
    return await records.make(replace(tx, actor=SYSTEM), RECORD_TYPES["users"], values)


async def find_open(connection: Connection, token: str) -> Row:
    """The open invitation with this token, and its user. Raises NotFound, Gone."""
    cursor = await connection.execute(
        _READ + "WHERE i.token_hash = %s",
        (token_digest(token),),
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("invitation not found", hint="open the complete link, or " + _ASK_FOR_NEW_ONE)
    if row["state"] != "open":
        raise NoLongerValid(_GONE[row["state"]], hint=_ASK_FOR_NEW_ONE)
    return row


_GONE: Final = {
    "used": "the invitation was used already",
    "expired": "the invitation has expired",
    "withdrawn": "the invitation was withdrawn",
}


async def claim(tx: Tx, token: str, device: UUID) -> None:
    """Use the invitation for this device. Only one of several concurrent uses succeeds. Raises NotFound, Gone."""
    cursor = await tx.connection.execute(
        """UPDATE edge.invitations SET used_at = now(), device_id = %s
           WHERE token_hash = %s AND used_at IS NULL AND withdrawn_at IS NULL AND expires_at > now()""",
        (device, token_digest(token)),
    )
    if not cursor.rowcount:
        await find_open(tx.connection, token)
        raise NoLongerValid(_GONE["used"], hint=_ASK_FOR_NEW_ONE)


async def listing(connection: Connection, actor: Actor, limit: int = 200) -> list[Row]:
    """The invitations, newest first: for administrators all, for employees their own."""
    mine = None if actor.is_administrator else actor.user
    newest = " ORDER BY i.made_at DESC, i.id DESC LIMIT %(limit)s"
    cursor = await connection.execute(
        _READ + "WHERE (%(mine)s::uuid IS NULL OR i.made_by = %(mine)s)" + newest, {"mine": mine, "limit": limit}
    )
    return await cursor.fetchall()


async def withdraw(tx: Tx, invitation: UUID) -> Row:
    mine = None if tx.actor.is_administrator else tx.actor.user
    await tx.connection.execute(
        """UPDATE edge.invitations SET withdrawn_at = now() WHERE id = %(id)s AND used_at IS NULL
           AND withdrawn_at IS NULL AND (%(mine)s::uuid IS NULL OR made_by = %(mine)s)""",
        {"id": invitation, "mine": mine},
    )
    cursor = await tx.connection.execute(
        _READ + "WHERE i.id = %(id)s AND (%(mine)s::uuid IS NULL OR i.made_by = %(mine)s)",
        {"id": invitation, "mine": mine},
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("invitation not found")
    if row["state"] == "used":
        raise NoLongerValid(_GONE["used"], hint="revoke the device that was enrolled with it")
    await audit.add(tx.connection, audit.AuditEvent("invitation-withdrawn", tx.actor, "users", row["user_id"]))
    return row


async def _check_unused(tx: Tx, email: str) -> None:
    cursor = await tx.connection.execute(
        "SELECT FROM crm.users WHERE lower(email) = lower(%s) AND deleted_at IS NULL", (email,)
    )
    if cursor.rowcount:
        raise Conflict(
            f"{email} belongs to a user who is not an active administrator",
            hint="this command invites only administrators; invite other users on the page People",
        )


async def first_administrator(database: Database, *, name: str, email: str, again: bool = False) -> str:
    """Invite the first administrator, and return the token. Access to the database is the only permission needed.

    Raises Refused if an administrator has a device already, unless ``again``, which restores access when all
    administrators have lost their devices. If no administrator is left, an employee can become one.
    """
    async with database.write(SYSTEM, "first administrator") as tx:
        await tx.connection.execute("SELECT pg_advisory_xact_lock(hashtext('threefold first administrator'))")
        cursor = await tx.connection.execute(
            """SELECT u.id, lower(u.email) = lower(%s) AS same, EXISTS (
                   SELECT FROM edge.devices d WHERE d.user_id = u.id AND d.revoked_at IS NULL) AS inside
               FROM crm.users u WHERE u.role = 'administrator' AND u.active AND u.deleted_at IS NULL""",
            (email,),
        )
        administrators = await cursor.fetchall()
        if not again and any(row["inside"] for row in administrators):
            raise Refused(
                "an administrator with a device exists already",
                hint="ask them for an invitation, or confirm that all administrators have lost their devices",
            )
        known = next((row["id"] for row in administrators if row["same"]), None)
        if not administrators and (former := await (await tx.connection.execute(_REINSTATE, [email])).fetchone()):
            known = former["id"]
        if known is None:
            await _check_unused(tx, email)
            known = (await _new_person(tx, {"full_name": name, "email": email, "role": "administrator"}))["id"]
        return (await invite(tx, known)).token
