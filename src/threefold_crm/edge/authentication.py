"""Authenticates requests: looks up the session and records the proof of each request, in batches.

Sessions are not cached. Each request reads its session, device and user from the database, so a revocation takes effect
with the next request, in every process. Requests that arrive while a statement runs share the next statement, which
costs one round trip on one connection for all of them.

The same statement marks the proofs as spent. A proof that is spent already is a replay, whichever process saw it first.
The exception is a retry: if the connection broke or the database moved before the result was read, the request asks
again, and recognizes its own id in the proof's row.

The connection commits asynchronously, so that a read does not wait for two stores. Replayed changes are rejected
nevertheless, also after a fail-over: the proof is committed *before* the request begins to work, so it precedes the
request's change in the WAL. A fail-over preserves a prefix of the WAL, so a surviving change implies a surviving proof.
Proofs that a fail-over loses are spent again by each process that accepted them (`ProofLedger`).

One case remains: a read may be replayed within `SKEW` if the process that accepted it has died or has not reached the
new server yet. A deferred request is protected by its name, which contains its proof's id or its key
(deferred_requests.py).

`ProofLedger` looks up the sessions and spends the proofs in the database. One statement does both. If the server takes
no writes, a proof is rejected if the server has it as spent or if this process accepted it before. Each process
remembers the accepted proofs for as long as they are valid. It spends them again on every new connection, before any
query, because a switch may have lost the last commits.

Proofs are written in batches before their change, and survive with it. A switch can lose only those of the last reads,
and they expire after a minute. A proof's row names its request, so a repeated write is not mistaken for a replay.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

import psycopg

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.words import first_line
from threefold.kernel.report import log_event
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_errors import BadProof, Unauthenticated
from threefold_crm.model.permissions import Actor, UserRole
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

_MAX_BATCH: Final = 256  # requests in one statement
_TIMEOUT_SECONDS: Final = 8.0
_MAX_OUTAGE_SECONDS: Final = 5.0  # how long a switch may leave the database unreachable; the same limit as for reads
_RETRY_SECONDS: Final = 0.05  # doubled each time
_MAX_RETRY_SECONDS: Final = 0.5
_SECOND_CANCEL_SECONDS: Final = 0.1
_MARK_SEEN_TIMEOUT_SECONDS: Final = 2.0
_NEW_OUTAGE_AFTER_SECONDS: Final = 10.0
_REPLAYED: Final = "the proof was used before"
_ENDED: Final = "the session does not exist or has ended"

# Skip locked rows: a transaction that ends a session holds them until its commit is on two stores.
_MARK_SEEN: Final = """
    WITH free AS (SELECT id FROM edge.sessions WHERE id = ANY(%s) FOR NO KEY UPDATE SKIP LOCKED),
    seen AS (
        UPDATE edge.sessions SET seen_at = now(), idle_until = now() + %s WHERE id IN (SELECT id FROM free)
        RETURNING device_id
    ),
    theirs AS (
        SELECT id FROM edge.devices WHERE id IN (SELECT device_id FROM seen) FOR NO KEY UPDATE SKIP LOCKED
    )
    UPDATE edge.devices SET seen_at = now() WHERE id IN (SELECT id FROM theirs)"""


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


@dataclass(frozen=True, slots=True)
class UserSession:
    """The session of a request: the user and the device, as the database has them now."""

    id: UUID
    actor: Actor
    email: str
    device_name: str
    bearer: bool
    expires_at: datetime


@dataclass(slots=True)
class _Pending:
    query: ProofQuery
    answer: asyncio.Future[UserSession | None]


def token_digest(token: str) -> bytes:
    """The stored form of a random 256-bit token."""
    return hashlib.sha256(token.encode()).digest()


class Authenticator:
    """Authenticates requests. `run` processes the queue; `admit` and `spend` wait for it.

    ``connect``: connects to the server that currently answers reads.
    """

    def __init__(self, connect: Callable[[], Awaitable[Connection]], clock: Clock, idle: timedelta) -> None:
        self._ledger = ProofLedger(connect, clock)
        self._clock = clock
        self._idle = idle
        self._queue: list[_Pending] = []
        self._wake = asyncio.Event()
        self._query: asyncio.Task[Any] | None = None
        self._server_changed = False
        self._outage_since: float | None = None
        self._last_failure = 0.0

    def reconnect(self) -> None:
        """The database moved to another server: repeat pending queries there, on a new connection.

        The proofs that this process accepted are spent there immediately, and not with the next request: a replay may
        arrive at another process first.
        """
        self._server_changed = self._ledger.owes = True
        self._outage_since = None
        if self._query is not None:
            _cancel(self._query)
        self._wake.set()

    async def admit(self, token: str, proof: Proof) -> UserSession:
        """The session of a request with this token. Raises Unauthenticated, BadProof for a replay, Unavailable."""
        session = await self._verify(token_digest(token), proof)
        if session is None:
            raise Unauthenticated(_ENDED, hint="sign in again")
        return session

    async def spend(self, proof: Proof) -> None:
        """Spend the proof of a request without a session. Raises BadProof for a replay, Unavailable."""
        await self._verify(None, proof)

    async def _verify(self, token: bytes | None, proof: Proof) -> UserSession | None:
        query = ProofQuery(token, proof, self._clock.new_id())
        self._queue.append(waiting := _Pending(query, asyncio.get_running_loop().create_future()))
        self._wake.set()
        return await waiting.answer

    async def run(self) -> None:
        """Process one batch after the other until it is cancelled."""
        try:
            while True:
                await self._wake.wait()
                self._queue = [each for each in self._queue if not each.answer.done()]  # skip cancelled requests
                batch, self._queue = self._queue[:_MAX_BATCH], self._queue[_MAX_BATCH:]
                if not self._queue:
                    self._wake.clear()
                if batch or self._ledger.owes:
                    await self._serve(_reject_duplicates(batch))
        finally:
            _fail_all(self._queue, Unavailable("the server is stopping", hint="ask again in a moment"))
            await self._ledger.drop()

    async def _serve(self, batch: list[_Pending]) -> None:
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                found = await self._look_up([each.query for each in batch])
        except asyncio.CancelledError:
            _fail_all(batch, Unavailable("the server is stopping", hint="ask again in a moment"))
            raise
        except Exception as error:  # noqa: BLE001 - any error fails this batch only
            if not isinstance(error, psycopg.OperationalError | OSError | TimeoutError | Unavailable):
                log_event("sessions could not be looked up", level="error", exc_info=True)
            await self._failed(batch, error)
            return
        self._ledger.remember(each.query.proof for each in batch if each.query.proof.spent_id in found.new)
        for n, each in enumerate(batch):
            _answer(each, found.rows.get(n), new=each.query.proof.spent_id in found.new)
        unseen = [row["session"] for row in found.rows.values() if row["unseen"] and row["fits"]]
        if unseen and found.writable:
            await self._mark_seen(unseen)

    async def _failed(self, batch: list[_Pending], error: Exception) -> None:
        if isinstance(error, psycopg.OperationalError | OSError | TimeoutError):
            self._record_failure(error)
            if self._ledger.broken:  # queued requests would only wait for the same timeout
                batch, self._queue = [*batch, *self._queue], []
        away = Unavailable("the database does not answer", hint="ask again in a moment")
        _fail_all(batch, error if isinstance(error, Unavailable) else away)
        await self._ledger.drop()
        if self._ledger.owes:  # retry soon, even if no further request arrives
            asyncio.get_running_loop().call_later(_MAX_RETRY_SECONDS, self._wake.set)

    async def _mark_seen(self, sessions: list[UUID]) -> None:
        """Update when the sessions and devices were last seen. This is for display: a failure is retried later."""
        if self._ledger.connection is None:
            return
        self._query = query = asyncio.create_task(self._ledger.connection.execute(_MARK_SEEN, (sessions, self._idle)))
        try:
            await asyncio.wait({query}, timeout=_MARK_SEEN_TIMEOUT_SECONDS)
        finally:
            await _wait_ended(query)
            self._query = None
            if query.cancelled() or (query.exception() is not None and self._ledger.broken):
                await self._ledger.drop()

    async def _look_up(self, batch: list[ProofQuery]) -> ProofResult:
        """Look the batch up; if the database moves meanwhile, drop the old connection and start again."""
        while True:
            if self._server_changed:
                self._server_changed = False
                await self._ledger.drop()
            self._query = query = asyncio.create_task(self._look_up_with_retries(batch))
            try:
                await asyncio.wait({query})  # unlike `await query`, returns immediately when this task is cancelled
            finally:
                await _wait_ended(query)
                self._query = None
            if not query.cancelled():
                return query.result()
            if not self._server_changed:
                raise Unavailable("the database does not answer", hint="ask again in a moment")

    async def _look_up_with_retries(self, batch: list[ProofQuery]) -> ProofResult:
        """Look the batch up, retrying for as long as a switch may take.

        All requests share one outage: after `_MAX_OUTAGE_SECONDS` a new request fails without further retries.
        """
        pause = _RETRY_SECONDS
        while True:
            try:
                found = await self._ledger.look_up(batch)
            except psycopg.OperationalError as error:
                if self._ledger.broken:
                    await self._ledger.drop()
                late = self._record_failure(error) > _MAX_OUTAGE_SECONDS
                if late or isinstance(error, psycopg.errors.QueryCanceled) or _is_cancelled():
                    raise
            else:
                self._outage_since = None
                return found
            await self._clock.sleep(pause)
            pause = min(2 * pause, _MAX_RETRY_SECONDS)

    def _record_failure(self, error: Exception) -> float:
        """Record a failure. Returns for how many seconds the database has not answered.

        Each outage is logged once. A failure long after the previous one begins a new outage.
        """
        now = self._clock.monotonic()
        if self._outage_since is None or now - self._last_failure > _NEW_OUTAGE_AFTER_SECONDS:
            self._outage_since = now
            log_event("the database does not answer", level="warning", reason=first_line(error), detail=str(error))
        self._last_failure = now
        return now - self._outage_since


def _reject_duplicates(batch: list[_Pending]) -> list[_Pending]:
    """Reject all but the first request with the same proof.

    The statement fails for the whole batch if it contains a proof twice.
    """
    held: dict[UUID, _Pending] = {}
    for each in batch:
        if held.setdefault(each.query.proof.spent_id, each) is not each:
            _fail(each, BadProof(_REPLAYED, hint="make a new proof for each request"))
    return list(held.values())


def _is_cancelled() -> bool:
    """Whether the current task is being cancelled."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _cancel(task: asyncio.Task[Any]) -> None:
    """Cancel a query. At the first cancellation psycopg waits up to 10 s for the server; at the second it closes."""
    task.cancel()
    asyncio.get_running_loop().call_later(_SECOND_CANCEL_SECONDS, task.cancel)


async def _wait_ended(task: asyncio.Task[Any]) -> None:
    """Cancel the task if necessary, and wait until it has ended. Its exception is not raised."""
    if not task.done():
        _cancel(task)
        await asyncio.wait({task})
    if not task.cancelled():
        task.exception()  # or asyncio would log it as never retrieved


def _answer(waiting: _Pending, row: Row | None, *, new: bool) -> None:
    if waiting.answer.done():  # its request was cancelled
        return
    if waiting.query.token is not None and row is None:
        waiting.answer.set_result(None)
    elif row is not None and not row["fits"]:
        _fail(waiting, BadProof("the session belongs to another device's key", hint="sign in on this device"))
    elif not new:
        _fail(waiting, BadProof(_REPLAYED, hint="make a new proof for each request"))
    else:
        waiting.answer.set_result(_session(row) if row is not None else None)


def _fail(waiting: _Pending, error: ThreefoldError) -> None:
    if not waiting.answer.done():
        waiting.answer.set_exception(error)


def _fail_all(batch: list[_Pending], error: ThreefoldError) -> None:
    for each in batch:
        _fail(each, error)


def _session(row: Row) -> UserSession:
    actor = Actor(UserRole(row["role"]), row["person"], row["device"], row["contact_id"], row["full_name"])
    return UserSession(row["session"], actor, row["email"], row["device_name"], row["bearer"], row["expires_at"])
