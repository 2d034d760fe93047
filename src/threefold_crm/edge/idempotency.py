"""Idempotent changes: a repeated request gets the stored answer, and the change is not made again.

The client generates an ``Idempotency-Key`` for a change and repeats the request until it is answered. The key, a
fingerprint of the request (method, address and body) and the answer are stored in the transaction of the change, so a
repeated request finds all of them or none.

- The first request is still in progress: 409. The first transaction holds a lock that the second cannot get.
- The key is known and the fingerprint is the same: the stored answer.
- The key is known and the fingerprint differs: 422.
- Only successful answers are stored. A refused request changed nothing, so it can be repeated and may succeed.

A stored answer is only as durable as the commit that wrote it. If that commit stopped waiting for the stores, the row
is visible but may be on fewer than two of them. So a replay also writes: it increments a counter. When its commit is
durable, everything before it in the WAL is durable too.

Keys are deleted after `RETENTION`; a key is new again from then on.
"""

from __future__ import annotations

import hashlib
import re
from datetime import timedelta
from typing import Final
from uuid import UUID

import psycopg
from psycopg.types.json import Jsonb

from threefold_crm.model.crm_errors import InProgress, Invalid
from threefold_crm.request_context import Reply, Tx

RETENTION: Final = timedelta(days=14)
REPLAYED: Final = "Idempotency-Replayed"
_KEY: Final = re.compile(r"[!-~]{1,255}")
_UNDER_WAY: Final = "the same request is still in progress"


def valid_key(key: str) -> str:
    """The key, if it is valid. Raises Invalid."""
    if not _KEY.fullmatch(key):
        raise Invalid(
            "invalid Idempotency-Key",
            {"Idempotency-Key": "1 to 255 visible ASCII characters"},
            hint="use a random UUID",
        )
    return key


def fingerprint(method: str, target: str, body: bytes) -> bytes:
    """The fingerprint of a request. ``target``: path and query. ``body``: the SHA-256 of the body."""
    return hashlib.sha256(b"\0".join((method.encode(), target.encode(), body))).digest()


async def replayed(tx: Tx, user: UUID, key: str, request_digest: bytes) -> Reply | None:
    """The stored answer; None if the key is new. The key is then locked until this transaction ends.

    Raises InProgress while another transaction holds the lock, and Invalid if the key was used for another request.
    """
    lock = int.from_bytes(hashlib.sha256(user.bytes + key.encode()).digest()[:8], signed=True)
    cursor = await tx.connection.execute("SELECT pg_try_advisory_xact_lock(%s) AS locked", (lock,))
    row = await cursor.fetchone()
    if row is None or not row["locked"]:
        raise InProgress(_UNDER_WAY, hint="ask again in a moment, with the same Idempotency-Key")
    # A separate statement: its snapshot is taken after the lock, so it sees what the previous holder committed.
    cursor = await tx.connection.execute(
        "SELECT fingerprint, status, media_type, headers, body FROM edge.replies WHERE user_id = %s AND key = %s",
        (user, key),
    )
    kept = await cursor.fetchone()
    if kept is None:
        return None
    if bytes(kept["fingerprint"]) != request_digest:
        raise Invalid(
            "this Idempotency-Key was used for another request",
            {"Idempotency-Key": "used before, with another address or body"},
            hint="make a new key for each change",
        )
    await tx.connection.execute(
        "UPDATE edge.replies SET replays = replays + 1 WHERE user_id = %s AND key = %s", (user, key)
    )
    return Reply(kept["status"], bytes(kept["body"]), kept["media_type"], {**kept["headers"], REPLAYED: "true"})


async def keep(tx: Tx, user: UUID, key: str, request_digest: bytes, reply: Reply) -> None:
    try:
        await tx.connection.execute(
            """INSERT INTO edge.replies (user_id, key, fingerprint, status, media_type, headers, body, about)
               VALUES (%s, %s, %s, %s, %s, %s, %s, %s)""",
            (
                user,
                key,
                request_digest,
                reply.status,
                reply.media_type,
                Jsonb(dict(reply.headers)),
                reply.body,
                _about(tx),
            ),
        )
    except psycopg.errors.UniqueViolation:
        raise InProgress(_UNDER_WAY, hint="ask again in a moment, with the same Idempotency-Key") from None


def _about(tx: Tx) -> list[UUID]:
    """The ids of the changed records and of their contacts, by which an erasure finds the stored answer."""
    return list({each.id for each in tx.changed} | {each.contact for each in tx.changed if each.contact})
