"""Sessions: each has a random 256-bit token, is bound to one device's key, and expires.

A browser keeps the token in a cookie that is HttpOnly and SameSite=Strict. An API client sends it in the Authorization
header (RFC 9449). The token is useless without a proof by the device's key. The database has only the token's hash.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.edge.authentication import token_digest
from threefold_crm.request_context import Connection, Row, Tx

COOKIE: Final = "__Host-threefold"


@dataclass(frozen=True, slots=True)
class Lifetimes:
    """The time limits of a session: it lasts for ``idle`` without a request, and for ``whole`` at most."""

    idle: timedelta = timedelta(days=3)
    whole: timedelta = timedelta(days=30)


@dataclass(frozen=True, slots=True)
class NewSession:
    id: UUID
    token: str
    expires_at: datetime


async def begin(tx: Tx, user: UUID, device: UUID, *, how: str, bearer: bool, lifetimes: Lifetimes) -> NewSession:
    """Open a session. ``how``: enrolment, passkey or password. ``bearer``: an API client, not a browser."""
    token = secrets.token_urlsafe(32)
    opened = NewSession(tx.new_id(), token, tx.now + lifetimes.whole)
    await tx.connection.execute(
        """INSERT INTO edge.sessions (id, token_hash, user_id, device_id, how, bearer, idle_until, expires_at)
           VALUES (%s, %s, %s, %s, %s, %s, now() + %s, %s)""",
        (opened.id, token_digest(token), user, device, how, bearer, lifetimes.idle, opened.expires_at),
    )
    return opened


async def of_user(connection: Connection, user: UUID) -> list[Row]:
    """The user's valid sessions, newest first."""
    cursor = await connection.execute(
        """SELECT s.id, s.device_id, d.name AS device, s.how, s.created_at, s.seen_at, s.expires_at
           FROM edge.sessions s JOIN edge.devices d ON d.id = s.device_id
           WHERE s.user_id = %s AND s.ended_at IS NULL AND s.idle_until > now() AND s.expires_at > now()
             AND d.revoked_at IS NULL
           ORDER BY s.created_at DESC, s.id DESC""",
        (user,),
    )
    return await cursor.fetchall()


async def end(tx: Tx, user: UUID, session: UUID) -> None:
    cursor = await tx.connection.execute(
        "UPDATE edge.sessions SET ended_at = now() WHERE id = %s AND user_id = %s AND ended_at IS NULL", (session, user)
    )
    if not cursor.rowcount:
        raise NotFound("session not found", hint="it may have ended already")


async def end_all(tx: Tx, user: UUID, *, but: UUID | None = None) -> int:
    """End all sessions of a user except ``but``. Returns how many were ended."""
    cursor = await tx.connection.execute(
        "UPDATE edge.sessions SET ended_at = now() WHERE user_id = %s AND ended_at IS NULL AND id IS DISTINCT FROM %s",
        (user, but),
    )
    return cursor.rowcount


async def end_on_device(tx: Tx, device: UUID) -> None:
    await tx.connection.execute(
        "UPDATE edge.sessions SET ended_at = now() WHERE device_id = %s AND ended_at IS NULL", (device,)
    )


def cookie(token: str, lifetime: timedelta, *, name: str = COOKIE) -> str:
    """The value of the Set-Cookie header. With the prefix ``__Host-`` browsers require Secure, Path=/ and no Domain."""
    return f"{name}={token}; Max-Age={int(lifetime.total_seconds())}; Path=/; Secure; HttpOnly; SameSite=Strict"


def no_cookie() -> str:
    return f"{COOKIE}=; Max-Age=0; Path=/; Secure; HttpOnly; SameSite=Strict"
