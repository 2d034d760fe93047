"""Enrols a device again at an emergency desk, after its browser has deleted its key.

Safari deletes what a site's scripts have stored after seven days of use without a visit, and a desk has no visits for
months. Safari keeps the cookies that a server has set. So each sign-in at a desk sets the device's cookie, a random
256-bit token. That cookie opens nothing by itself, and only stands for the device when it needs a new key:

- With the cookie, the user's passkey or password gives the same device a new key. So a password stays useless in any
  other browser, and a revoked device stays revoked.
- Without the cookie, a passkey enrols a new device, because it proves both a possession and a PIN or fingerprint.
  Passkeys are synchronised, so any passkey may be on a stolen phone. A revocation therefore takes this right from all
  passkeys that the user has at that time.
"""

from __future__ import annotations

import secrets
from datetime import timedelta
from typing import Final
from uuid import UUID

from threefold_crm.edge import devices, user_sessions
from threefold_crm.edge.authentication import token_digest
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_errors import UnknownDevice
from threefold_crm.edge.headers import RequestHeaders
from threefold_crm.request_context import Connection, Row, Tx

COOKIE: Final = "__Host-threefold-device"
_COOKIE_LIFETIME: Final = timedelta(days=400)  # browsers keep no cookie longer
ASK_FOR_INVITATION: Final = "ask an administrator for a new invitation"

# A device that is older than these cookies is recognised by the cookie of its last session, even of an expired one.
_OF_COOKIE: Final = """
    SELECT d.id, d.user_id FROM edge.devices d JOIN crm.users u ON u.id = d.user_id
    WHERE d.revoked_at IS NULL AND u.active AND u.deleted_at IS NULL AND (
        d.cookie_hash = %(device)s AND d.cookie_set_at > now() - %(lifetime)s
        OR d.cookie_set_at IS NULL AND d.id = (
            SELECT device_id FROM edge.sessions WHERE token_hash = %(session)s AND ended_at IS NULL AND NOT bearer))"""
_PASSKEY_MAY_ENROL: Final = """
    SELECT FROM edge.enrolling_passkeys p JOIN crm.users u ON u.id = p.user_id
    WHERE p.id = %s AND u.active AND u.deleted_at IS NULL"""


async def renew_cookie(tx: Tx, device: UUID, sent: RequestHeaders) -> str:
    """Record a sign-in of this device, and return the Set-Cookie header that renews its cookie.

    A valid cookie keeps its token, so that a lost response does not lock the device out.
    """
    token = sent.cookie(COOKIE)
    cursor = await tx.connection.execute(
        "SELECT FROM edge.devices WHERE id = %s AND cookie_hash = %s", (device, token_digest(token))
    )
    if not cursor.rowcount:
        token = secrets.token_urlsafe(32)
    await tx.connection.execute(
        "UPDATE edge.devices SET cookie_hash = %s, cookie_set_at = now(), seen_at = now() WHERE id = %s",
        (token_digest(token), device),
    )
    return user_sessions.cookie(token, _COOKIE_LIFETIME, name=COOKIE)


async def device_of_cookie(connection: Connection, sent: RequestHeaders) -> Row | None:
    """Return the device that the request's cookies stand for, unless it is revoked or its user is deactivated."""
    values = {
        "device": token_digest(sent.cookie(COOKIE)),
        "session": token_digest(sent.cookie(user_sessions.COOKIE)),
        "lifetime": _COOKIE_LIFETIME,
    }
    return await (await connection.execute(_OF_COOKIE, values)).fetchone()


async def enrol_again(tx: Tx, user: UUID, passkey: bytes | None, name: str, proof: Proof, sent: RequestHeaders) -> None:
    """Enrol the proof's key for a user who has just proved this passkey, or else the password.

    Raises UnknownDevice if that takes an invitation, and Conflict if the key was enrolled before.
    """
    await devices.lock_user(tx, user)
    known = await device_of_cookie(tx.connection, sent)
    if known is not None and known["user_id"] == user:
        await devices.replace_key(tx, known["id"], proof)
        return

    may_enrol = await tx.connection.execute(_PASSKEY_MAY_ENROL, (passkey,))
    if not may_enrol.rowcount:
        raise UnknownDevice("a device of yours was revoked, or your access has ended", hint=ASK_FOR_INVITATION)
    await devices.enrol(tx, tx.new_id(), user, name, proof)
