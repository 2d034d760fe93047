"""Looks up sessions and spends proofs in the database, on a connection that commits asynchronously.

One statement does both. If the server takes no writes, a proof is rejected if the server has it as spent or if this
process accepted it before. Each process remembers the accepted proofs for as long as they are valid. It spends them
again on every new connection, before any query, because a switch may have lost the last commits.

Proofs are written in batches before their change, and survive with it. A switch can lose only those of the last reads,
and they expire after a minute. A proof's row names its request, so a repeated write is not mistaken for a replay.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

import psycopg

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold_crm.edge.dpop import Proof
from threefold_crm.request_context import Connection, Row

_SEEN_EVERY: Final = timedelta(seconds=60)
_EXPIRY_INTERVAL_S: Final = 10.0
_SPEND_BATCH: Final = 5000

_VALID: Final = """
    s.ended_at IS NULL AND s.idle_until > now() AND s.expires_at > now()
    AND d.revoked_at IS NULL AND u.active AND u.deleted_at IS NULL"""
_SESSIONS: Final = f"""
    SELECT a.n, a.proof, a.forget, a.request, d.thumbprint = a.thumbprint AS fits,
           s.id AS session, s.bearer, s.expires_at,
           s.seen_at < now() - %(seen_every)s AS unseen,
           u.id AS person, u.full_name, u.email, u.role, u.contact_id, d.id AS device, d.name AS device_name
    FROM unnest(%(n)s::text::int[], %(token)s::text::bytea[], %(thumbprint)s::text::text[], %(proof)s::text::uuid[],
                %(forget)s::text::timestamptz[], %(request)s::text::uuid[])
         AS a(n, token, thumbprint, proof, forget, request)
    JOIN edge.sessions s ON s.token_hash = a.token
    JOIN edge.devices d ON d.id = s.device_id
    JOIN crm.users u ON u.id = s.user_id
    WHERE {_VALID}"""  # noqa: S608 - put together from constants
# Ordered by id, as in every statement that spends proofs: ON CONFLICT locks rows, and two processes must not deadlock.
_SPEND: Final = f"""
    WITH who AS MATERIALIZED ({_SESSIONS}),
    fresh (id, forget_at, request) AS (
        SELECT proof, forget, request FROM who WHERE fits
        UNION ALL
        SELECT * FROM unnest(%(lone)s::text::uuid[], %(lone_forget)s::text::timestamptz[],
                             %(lone_request)s::text::uuid[])
    ),
    spent AS (
        INSERT INTO edge.proofs AS known (id, forget_at, request) SELECT * FROM fresh ORDER BY id
        ON CONFLICT (id) DO UPDATE SET request = known.request WHERE known.request = EXCLUDED.request
        RETURNING id
    )
    SELECT who.*, spent.id AS spent FROM spent FULL JOIN who ON who.proof = spent.id"""  # noqa: S608 - constants
_SPEND_ALL: Final = """
    INSERT INTO edge.proofs (id, forget_at)
    SELECT * FROM unnest(%s::text::uuid[], %s::text::timestamptz[]) AS remembered (id, forget_at) ORDER BY id
    ON CONFLICT DO NOTHING"""
_SPENT_BY_OTHERS: Final = """
    SELECT p.id FROM edge.proofs p JOIN unnest(%s::uuid[], %s::uuid[]) AS a (id, request) USING (id)
    WHERE p.request IS DISTINCT FROM a.request"""
STILL_VALID: Final = f"""
    SELECT s.id, u.role, u.contact_id
    FROM edge.sessions s JOIN edge.devices d ON d.id = s.device_id JOIN crm.users u ON u.id = s.user_id
    WHERE s.id = ANY(%s) AND {_VALID}"""  # noqa: S608 - put together from constants

_TAKES_WRITES: Final = "SELECT current_setting('transaction_read_only') = 'off' AS yes"


@dataclass(frozen=True, slots=True)
class ProofQuery:
    """One request to authenticate.

    ``token``: the hash of the session's token; None to only spend the proof. ``request``: a new UUID for the request,
    stored with the proof, so that a retry of the query is not taken for a replay.
    """

    token: bytes | None
    proof: Proof
    request: str


@dataclass(frozen=True, slots=True)
class ProofResult:
    """The result for a batch.

    ``rows``: the sessions, by index in the batch. ``new``: the ids of the proofs that no other request has spent.
    """

    rows: Mapping[int, Row]
    new: frozenset[UUID]
    writable: bool


class ProofLedger:
    """Spends proofs in the database, and remembers the accepted ones, so that a replayed proof is rejected.

    ``connect`` connects to the server that currently answers reads.
    """

    def __init__(self, connect: Callable[[], Awaitable[Connection]], clock: Clock) -> None:
        self.connection: Connection | None = None
        self.owes = False  # the remembered proofs may be missing in the database
        self._connect = connect
        self._clock = clock
        self._accepted: dict[UUID, datetime] = {}
        self._expired_at = 0.0

    @property
    def broken(self) -> bool:
        return self.connection is None or self.connection.closed

    async def look_up(self, batch: Iterable[ProofQuery]) -> ProofResult:
        """Look up a batch, in which each proof occurs once. Raises psycopg.Error, Unavailable; it can be repeated."""
        queries = list(enumerate(batch))
        connection = self.connection
        if connection is None or connection.closed:
            connection = self.connection = await self._connect()
            self.owes = True
        try:
            if self.owes and not await self._spend_remembered(connection):
                return await self._look_up_read_only(connection, queries)
            try:
                cursor = await connection.execute(_SPEND, _values(queries))
            except psycopg.errors.ReadOnlySqlTransaction:
                return await self._look_up_read_only(connection, queries)
        except psycopg.errors.UndefinedColumn:
            raise Unavailable(
                "the database's tables are of an earlier version", hint="start a CRM with write access: it updates them"
            ) from None
        rows = await cursor.fetchall()
        found = {row["n"]: row for row in rows if row["n"] is not None}
        return ProofResult(found, self._not_remembered(row["spent"] for row in rows if row["spent"] is not None), True)

    async def _look_up_read_only(self, connection: Connection, queries: list[tuple[int, ProofQuery]]) -> ProofResult:
        self.owes = True
        found = {row["n"]: row for row in await (await connection.execute(_SESSIONS, _values(queries))).fetchall()}
        mine = [
            each for n, each in queries if each.token is None or ((row := found.get(n)) is not None and row["fits"])
        ]
        ids, requests = [each.proof.spent_id for each in mine], [each.request for each in mine]
        cursor = await connection.execute(_SPENT_BY_OTHERS, (ids, requests))
        spent = {row["id"] for row in await cursor.fetchall()}
        return ProofResult(found, self._not_remembered(each for each in ids if each not in spent), False)

    def _not_remembered(self, ids: Iterable[UUID]) -> frozenset[UUID]:
        return frozenset(each for each in ids if each not in self._accepted)

    async def _spend_remembered(self, connection: Connection) -> bool:
        """Spend the remembered proofs, in several statements to limit the time of each.

        Returns False if the server takes no writes.
        """
        row = await (await connection.execute(_TAKES_WRITES)).fetchone()
        if row is None or not row["yes"]:
            return False
        self._expire()
        owed = sorted(self._accepted.items())
        for start in range(0, len(owed), _SPEND_BATCH):
            part = owed[start : start + _SPEND_BATCH]
            ids, times = _array([key for key, _ in part]), _array([f'"{until.isoformat()}"' for _, until in part])
            await connection.execute(_SPEND_ALL, (ids, times))
        self.owes = False
        return True

    def remember(self, proofs: Iterable[Proof]) -> None:
        """Remember accepted proofs."""
        if self._clock.monotonic() - self._expired_at > _EXPIRY_INTERVAL_S:
            self._expire()
        self._accepted.update((proof.spent_id, proof.forget_at) for proof in proofs)

    def _expire(self) -> None:
        self._expired_at, now = self._clock.monotonic(), self._clock.now()
        self._accepted = {key: until for key, until in self._accepted.items() if until > now}

    async def drop(self) -> None:
        """Close the connection."""
        if self.connection is not None:
            connection, self.connection = self.connection, None
            with contextlib.suppress(psycopg.Error, OSError):
                await connection.close()


def _values(queries: list[tuple[int, ProofQuery]]) -> dict[str, Any]:
    with_session = [(n, each) for n, each in queries if each.token is not None]
    alone = [each for _, each in queries if each.token is None]
    return {
        "n": _array([n for n, _ in with_session]),
        "token": _array([f'"\\\\x{each.token.hex()}"' for _, each in with_session if each.token is not None]),
        "thumbprint": _array([f'"{each.proof.thumbprint}"' for _, each in with_session]),
        "proof": _array([each.proof.spent_id for _, each in with_session]),
        "forget": _array([f'"{each.proof.forget_at.isoformat()}"' for _, each in with_session]),
        "request": _array([each.request for _, each in with_session]),
        "lone": _array([each.proof.spent_id for each in alone]),
        "lone_forget": _array([f'"{each.proof.forget_at.isoformat()}"' for each in alone]),
        "lone_request": _array([each.request for each in alone]),
        "seen_every": _SEEN_EVERY,
    }


def _array(elements: list[Any]) -> str:
    """An array literal for PostgreSQL. The elements were generated or decoded here, so nothing needs escaping."""
    return f"{{{','.join(map(str, elements))}}}"
