"""Devices: public keys that are enrolled by invitation and can be revoked.

A device belongs to one user. Its private key was generated on the device and cannot be exported. A revocation is
permanent: the device then needs a new key and a new invitation. Every request reads its device from the database
(authentication.py), so a revocation takes effect as soon as it is committed.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

import psycopg
from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.edge import audit, user_sessions
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_errors import UnknownDevice
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.request_context import Connection, Row, Tx

_MAX_NAME_LENGTH: Final = 80
_COLUMNS: Final = "id, user_id, name, enrolled_at, seen_at, revoked_at, revoked_by"


def plain_name(name: str) -> str:
    """A valid device name: one line, with single spaces. Raises Invalid."""
    text = " ".join(name.split())
    if not text or not text.isprintable():
        raise Invalid("a device name is required", {"device": "a name by which you recognise the device"})
    if len(text) > _MAX_NAME_LENGTH:
        raise Invalid("the device's name is too long", {"device": f"at most {_MAX_NAME_LENGTH} characters"})
    return text


async def enrol(tx: Tx, device: UUID, user: UUID, name: str, proof: Proof) -> None:
    """Enrol a device. Raises Conflict if its key was enrolled before, even if it is revoked now."""
    try:
        await tx.connection.execute(
            "INSERT INTO edge.devices (id, user_id, name, thumbprint, jwk) VALUES (%s, %s, %s, %s, %s)",
            (device, user, name, proof.thumbprint, Jsonb(proof.jwk)),
        )
    except psycopg.errors.UniqueViolation:
        raise _key_in_use() from None


async def replace_key(tx: Tx, device: UUID, proof: Proof) -> None:
    """Give a device the key of this proof, and end the sessions of its former key. Raises Conflict like `enrol`."""
    try:
        await tx.connection.execute(
            "UPDATE edge.devices SET thumbprint = %s, jwk = %s WHERE id = %s",
            (proof.thumbprint, Jsonb(proof.jwk), device),
        )
    except psycopg.errors.UniqueViolation:
        raise _key_in_use() from None
    await user_sessions.end_on_device(tx, device)


def _key_in_use() -> Conflict:
    return Conflict("this key is enrolled already", hint="make a new key for each enrolment")


async def lock_user(tx: Tx, user: UUID) -> None:
    """Make revocations and enrolments without an invitation take turns, so that neither overlooks the other."""
    await tx.connection.execute("SELECT FROM crm.users WHERE id = %s FOR NO KEY UPDATE", (user,))


async def of_key(connection: Connection, thumbprint: str) -> Row:
    """The device with this key, and its user. Raises UnknownDevice."""
    cursor = await connection.execute(
        """SELECT d.id, d.name, d.user_id, u.email FROM edge.devices d JOIN crm.users u ON u.id = d.user_id
           WHERE d.thumbprint = %s AND d.revoked_at IS NULL AND u.active AND u.deleted_at IS NULL""",
        (thumbprint,),
    )
    found = await cursor.fetchone()
    if found is None:
        raise UnknownDevice(
            "this device is not enrolled, or was revoked",
            hint="open an invitation link on it: make one on another device of yours, or ask an administrator",
        )
    return found


async def of_user(connection: Connection, user: UUID) -> list[Row]:
    """The user's devices, newest first, revoked ones last."""
    cursor = await connection.execute(
        f"SELECT {_COLUMNS} FROM edge.devices WHERE user_id = %s"  # noqa: S608 - a constant
        " ORDER BY revoked_at IS NOT NULL, enrolled_at DESC, id DESC",
        (user,),
    )
    return await cursor.fetchall()


async def rename(tx: Tx, user: UUID, device: UUID, name: str) -> Row:
    statement = "UPDATE edge.devices SET name = %s WHERE id = %s AND user_id = %s"
    cursor = await tx.connection.execute(f"{statement} RETURNING {_COLUMNS}", (plain_name(name), device, user))
    return _require_device(await cursor.fetchone())


async def revoke(tx: Tx, user: UUID, device: UUID) -> Row:
    """Revoke a device and end its sessions. Revoking it again is not an error."""
    await lock_user(tx, user)
    statement = """UPDATE edge.devices
        SET revoked_at = coalesce(revoked_at, now()), revoked_by = coalesce(revoked_by, %s)
        WHERE id = %s AND user_id = %s"""
    cursor = await tx.connection.execute(f"{statement} RETURNING {_COLUMNS}", (tx.actor.user, device, user))
    row = _require_device(await cursor.fetchone())
    await user_sessions.end_on_device(tx, device)
    await audit.add(tx.connection, audit.AuditEvent("device-revoked", tx.actor, "devices", device))
    return row


async def revoke_all(tx: Tx, user: UUID) -> tuple[int, int]:
    """Revoke all devices, sessions and open invitations of a user. Returns the number of devices and of sessions."""
    await lock_user(tx, user)
    devices = await tx.connection.execute(
        "UPDATE edge.devices SET revoked_at = now(), revoked_by = %s WHERE user_id = %s AND revoked_at IS NULL",
        (tx.actor.user, user),
    )
    sessions = await tx.connection.execute(
        "UPDATE edge.sessions SET ended_at = now() WHERE user_id = %s AND ended_at IS NULL", (user,)
    )
    await tx.connection.execute(
        """UPDATE edge.invitations SET withdrawn_at = now()
           WHERE user_id = %s AND used_at IS NULL AND withdrawn_at IS NULL""",
        (user,),
    )
    await audit.add(tx.connection, audit.AuditEvent("person-revoked", tx.actor, "users", user))
    return devices.rowcount, sessions.rowcount


def _require_device(row: Row | None) -> Row:
    if row is None:
        raise NotFound("there is no such device")
    return row
