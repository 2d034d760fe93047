"""Sign-in with a password, for users without a passkey. It works only on an enrolled device.

Passwords are hashed with argon2id, in a thread, because this is slow by design. A wrong password, an unknown user and
another user's device get the same answer after the same amount of work.

Failed attempts are counted in the database, per owner of the device and e-mail address, whether or not the user exists.
So no user can lock another one out. An attempt is counted *before* the password is checked, so that concurrent attempts
are all counted.
"""

from __future__ import annotations

import asyncio
import hashlib
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from uuid import UUID

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from threefold_crm.edge.edge_errors import BadCredentials, TooMany
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql.crm_database import Database

MIN_LENGTH: Final = 12
MAX_LENGTH: Final = 256
_HASHER: Final = PasswordHasher()  # RFC 9106's second choice: 64 MiB, three passes
_WORKERS: Final = ThreadPoolExecutor(2, "passwords")  # each uses 64 MiB and one core
_WRONG: Final = "wrong e-mail address or password for this device"

# The first three failures cause no delay; then 4, 8, 16 ... s, at most 900 s. A day without a failure resets the count.
_COUNT: Final = """
    INSERT INTO edge.attempts AS a (account, failures, wait_until) VALUES (%(account)s, 1, now())
    ON CONFLICT (account) DO UPDATE SET
        failures = CASE WHEN a.tried_at < now() - interval '1 day' THEN 1 ELSE a.failures + 1 END,
        tried_at = now(),
        wait_until = now() + make_interval(secs => CASE
            WHEN a.tried_at < now() - interval '1 day' OR a.failures < 3 THEN 0
            ELSE least(900, power(2, least(a.failures, 15) - 1)) END)
    WHERE a.wait_until <= now()
    RETURNING failures"""


def acceptable(password: str) -> str:
    """The password, if it is long enough and not trivial; no other rules. Raises Invalid."""
    if len(password) < MIN_LENGTH:
        raise Invalid(
            "the password is too short", {"password": f"at least {MIN_LENGTH} characters; a sentence is good"}
        )
    if len(password) > MAX_LENGTH:
        raise Invalid("the password is too long", {"password": f"at most {MAX_LENGTH} characters"})
    if len(set(password)) < 5:
        raise Invalid("the password is too simple", {"password": "use more than four different characters"})
    return password


async def hashed(password: str) -> str:
    """Hash a password. This takes a tenth of a second: do not call it inside a transaction."""
    return await asyncio.get_running_loop().run_in_executor(_WORKERS, _HASHER.hash, acceptable(password))


async def keep(tx: Tx, user: UUID, digest: str) -> None:
    await tx.connection.execute(
        """INSERT INTO edge.passwords (user_id, hash) VALUES (%s, %s)
           ON CONFLICT (user_id) DO UPDATE SET hash = excluded.hash, changed_at = now()""",
        (user, digest),
    )


async def of_user(connection: Connection, user: UUID) -> Row | None:
    cursor = await connection.execute("SELECT hash, changed_at FROM edge.passwords WHERE user_id = %s", (user,))
    return await cursor.fetchone()


async def check(database: Database, email: str, password: str, owner: UUID) -> None:
    """Check the password of ``owner``, the user of the requesting device. Raises BadCredentials, TooMany."""
    account = hashlib.sha256(owner.bytes + email.strip().lower().encode(errors="replace")).digest()
    async with database.write(SYSTEM) as tx:
        counted = await tx.connection.execute(_COUNT, {"account": account})
        if await counted.fetchone() is None:
            late = await tx.connection.execute(
                "SELECT extract(epoch FROM wait_until - now())::float8 AS wait FROM edge.attempts WHERE account = %s",
                (account,),
            )
            row = await late.fetchone()
            raise TooMany(
                "too many wrong passwords", max(1.0, row["wait"] if row else 1.0), hint="wait, or use your passkey"
            )
    async with database.read() as connection:
        found = await connection.execute(
            """SELECT p.hash FROM crm.users u JOIN edge.passwords p ON p.user_id = u.id
               WHERE u.id = %s AND lower(u.email) = lower(%s) AND u.active AND u.deleted_at IS NULL""",
            (owner, email.strip().replace("\0", "")),
        )
        row = await found.fetchone()
    if not await matches(row["hash"] if row else await _dummy_digest(), password) or row is None:
        raise BadCredentials(_WRONG, hint="use your passkey, or ask an administrator for an invitation")
    async with database.write(SYSTEM) as tx:
        await tx.connection.execute("DELETE FROM edge.attempts WHERE account = %s", (account,))


async def matches(digest: str, password: str) -> bool:
    return await asyncio.get_running_loop().run_in_executor(_WORKERS, _matches, digest, password)


def _matches(digest: str, password: str) -> bool:
    if len(password) > MAX_LENGTH:
        return False
    try:
        return _HASHER.verify(digest, password)
    except (VerificationError, InvalidHashError):
        return False


_dummy_digests: list[str] = []


async def _dummy_digest() -> str:
    """A hash for unknown users: checking it takes as long as checking a real one."""
    if not _dummy_digests:
        _dummy_digests.append(await hashed("the password of no user"))
    return _dummy_digests[0]
