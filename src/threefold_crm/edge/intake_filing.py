"""Files deferred requests when the database takes writes again: each exactly once, in the order of its author.

Each request passes through the same routes and checks of the CRM as any other. Its author is read from the database
again, so a request of a user or device that was revoked in between is rejected. The proofs of all waiting requests are
spent first.

One transaction contains the request's change, a row in edge.intake, and the answer under its Idempotency-Key. The row
ensures that the request is filed once, even if several edge processes file at the same time. A late repetition of the
request gets the stored answer. Afterwards the copies are removed from the stores; if a copy reappears later, the row
still exists.

A request that cannot be filed is rejected. It is kept with the reason, its text and its files, for employees and for
its author. After a temporary failure the request is tried again, and later requests of the same author wait for it. A
request that repeatedly causes an internal error is rejected as well, so that it does not block the later ones forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any, Final
from uuid import UUID

import psycopg
from starlette.types import ASGIApp, Message

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.report import log_event
from threefold_crm.edge import deferrable, deferred_requests, idempotency
from threefold_crm.edge.audit import AuditBuffer, AuditEvent
from threefold_crm.edge.deferrable import Envelope
from threefold_crm.edge.deferred_requests import DeferredRequests, IntakeStores
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.request_context import Connection, Reply, Tx, Work
from threefold_crm.sql.crm_database import Database

_MAX_CONCURRENT_AUTHORS: Final = 3  # the other database connections are for current requests
_IDLE_INTERVAL_S: Final = 20.0  # also while no request is known to wait: another edge process may have died
_MAX_IDLE_INTERVAL_S: Final = 320.0  # the interval doubles while the database stays and no request waits
_INTERVAL_S: Final = 0.5
_MAX_TRIES: Final = 5
_DONE: Final = b"SELECT FROM edge.intake WHERE id = %s"
_CONFIRM: Final = b"UPDATE edge.intake SET state = state WHERE id = %s"


@dataclass(frozen=True, slots=True)
class FilingOutcome:
    """The CRM's response to a deferred request. ``status``: the HTTP status. ``link``: the address of the record."""

    status: int
    body: bytes = b""
    link: str = ""

    def problem(self) -> dict[str, Any]:
        with contextlib.suppress(ValueError):
            response = json.loads(self.body)
            if isinstance(response, dict) and response.get("detail"):
                members = ("title", "status", "detail", "hint", "fields")
                return {name: response[name] for name in members if name in response}
        return {"title": "It could not be filed", "status": self.status, "detail": "it could not be filed"}


class DeferredRequestFiler:
    """Files deferred requests. There is one for each process; `run` works until it is cancelled."""

    def __init__(self, database: Database, clock: Clock, audit: AuditBuffer, deferral: DeferredRequests) -> None:
        self.app: ASGIApp | None = None  # the CRM behind the gate
        self.scope: dict[str, Any] = {}  # the entries that the server adds to the scope of each request
        self.allowed: Callable[[], bool] = lambda: True  # False in read-only mode
        self._database = database
        self._clock = clock
        self._audit = audit
        self._deferral = deferral
        self._failures: Counter[UUID] = Counter()
        self._large_body = asyncio.Lock()  # one at a time is in memory
        database.watch.turned.append(lambda found: self._server_changed(away=found.writer is None))

    def _server_changed(self, *, away: bool) -> None:
        self._deferral.current = self._deferral.stores is None or (self._deferral.current and not away)
        self._deferral.changed.set()

    async def run(self) -> None:
        """Refresh the list of intakes and file them. The list is also needed while the database takes no writes."""
        if self._deferral.stores is None:
            await asyncio.Event().wait()
        idle_s = _IDLE_INTERVAL_S
        while True:
            await self._round()
            if self._deferral.waiting or not self._deferral.current:
                pause, idle_s = _INTERVAL_S, _IDLE_INTERVAL_S
            else:
                pause, idle_s = idle_s, min(2 * idle_s, _MAX_IDLE_INTERVAL_S)
            self._deferral.changed.clear()
            waiting = asyncio.ensure_future(self._deferral.changed.wait())
            pausing = asyncio.ensure_future(self._clock.sleep(pause))
            try:
                await asyncio.wait({waiting, pausing}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                waiting.cancel()
                pausing.cancel()

    async def _round(self) -> None:
        """One round. A failure is logged and retried in the next round."""
        try:
            await self._deferral.refresh()
            if self._database.watch.writable and self.allowed():
                await self.drain()
        except (ThreefoldError, psycopg.Error, OSError) as error:
            log_event("deferred requests still wait", waiting=len(self._deferral.waiting), reason=type(error).__name__)

    async def drain(self) -> None:
        """File all waiting requests, several authors concurrently. Raises Unavailable."""
        waiting = sorted(self._deferral.waiting.values(), key=lambda each: (each.taken, each.id))
        if waiting:
            await self._spend(waiting)
        self._deferral.current = True
        by_author: dict[UUID, list[Envelope]] = defaultdict(list)
        for each in waiting:
            by_author[each.user].append(each)
        slots = asyncio.Semaphore(_MAX_CONCURRENT_AUTHORS)

        async def file_all(requests: list[Envelope]) -> None:
            async with slots:
                for each in requests:
                    await self._file(each)

        results = await asyncio.gather(*map(file_all, by_author.values()), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    async def _spend(self, waiting: list[Envelope]) -> None:
        """Spend the proofs of the waiting requests: from now on no edge process accepts them again."""
        async with self._database.write(SYSTEM) as tx, tx.connection.cursor() as cursor:
            await tx.connection.execute("SET LOCAL synchronous_commit = off")
            await cursor.executemany(
                "INSERT INTO edge.proofs (id, forget_at) VALUES (%s, %s) ON CONFLICT DO NOTHING",
                sorted((each.proof, each.forget_at) for each in waiting),
            )

    async def _file(self, held: Envelope) -> None:
        """File or reject one request, and remove it from the stores. Raises Unavailable if it has to wait."""
        stores = self._deferral.stores
        if stores is None:
            return
        try:
            envelope, others = deferrable.choose_copy(await stores.read(str(held.id)))
        except Damaged:
            if not await self._confirmed(held.id):
                raise Unavailable("no copy of an intake can be read at the moment") from None
            self._deferral.dropped(held.id)  # another edge process has filed it
            return
        if not await self._confirmed(envelope.id):
            async with self._with_body(stores, envelope) as whole:
                await self._decide(whole)
            if not await self._confirmed(envelope.id):
                raise Unavailable("an intake was answered, but its row is missing")
        for other in others:
            async with self._with_body(stores, other) as whole:
                await self._reject(whole, FilingOutcome(422, _problem(_USED, 422)), keep_words=True)
        await stores.remove(str(envelope.id), *(name for each in (envelope, *others) for name in each.piece_names))
        self._deferral.dropped(envelope.id)
        self._failures.pop(envelope.id, None)

    @contextlib.asynccontextmanager
    async def _with_body(self, stores: IntakeStores, envelope: Envelope) -> AsyncIterator[Envelope]:
        """The envelope with its body, which is empty if all stores have lost it. Raises Unavailable."""
        async with self._large_body if envelope.pieces else contextlib.nullcontext():
            try:
                body = await deferred_requests.load_body(stores, envelope)
            except Damaged:
                body = b""
            yield replace(envelope, body=body)

    async def _decide(self, envelope: Envelope) -> None:
        async with self._database.read() as connection:
            actor, why = await _author(connection, envelope)
        if actor is None:
            outcome = FilingOutcome(403, _problem(why))
        elif len(envelope.body) != envelope.size:
            outcome = FilingOutcome(410, _problem(_LOST, 410))
        else:
            outcome = await self._send(envelope, actor)
        if outcome.status >= 500 and self._failures[envelope.id] < _MAX_TRIES:
            self._failures[envelope.id] += outcome.status == 500
            raise Unavailable("an intake could not be filed yet")
        if outcome.status >= 400:
            await self._reject(envelope, outcome, keep_words=why != _GONE)
        log_event("an intake was decided", intake=str(envelope.id), status=outcome.status)

    async def _confirmed(self, id_: UUID) -> bool:
        """Whether the request was filed or rejected, and durably.

        Reading the row is not enough: a primary that restarted may show rows that no store has. So this updates the
        row. When that commit is durable, everything before it in the WAL is durable too.
        """
        async with self._database.write(SYSTEM) as tx:
            return (await tx.connection.execute(_CONFIRM, (id_,))).rowcount > 0

    async def _send(self, envelope: Envelope, actor: Actor) -> FilingOutcome:
        """Send the request to the CRM in the name of its author."""
        if self.app is None:
            raise Unavailable("the CRM has not started yet")
        ctx = FilingRequestContext(self._database, self._audit, envelope, actor)
        response: dict[str, Any] = {"status": 500, "headers": [], "body": b""}
        asked = [
            (b"content-type", envelope.media_type.encode("latin-1")),
            (b"content-length", str(len(envelope.body)).encode()),
            (b"accept", b"application/json"),
            (b"x-outbox", b"1"),
        ]
        path, _, query = envelope.target.partition("?")
        scope: dict[str, Any] = {
            **self.scope,
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": envelope.method,
            "scheme": "http",
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": query.encode("latin-1"),
            "headers": asked,
            "client": None,
            "server": None,
            "state": {"ctx": ctx},
        }

        position = 0

        async def receive() -> Message:
            nonlocal position
            start, position = position, position + deferrable.PIECE_BYTES
            chunk = envelope.body[start:position]
            return {"type": "http.request", "body": chunk, "more_body": position < len(envelope.body)}

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                response["status"], response["headers"] = message["status"], message.get("headers", [])
            elif message["type"] == "http.response.body":
                response["body"] += message.get("body", b"")

        try:
            await self.app(scope, receive, send)
        except Exception:  # noqa: BLE001 - logged
            log_event("an intake could not be filed", level="error", exc_info=True, intake=str(envelope.id))
            return FilingOutcome(500)
        return FilingOutcome(response["status"], response["body"])

    async def _reject(self, envelope: Envelope, outcome: FilingOutcome, *, keep_words: bool) -> None:
        async with self._database.write(SYSTEM) as tx:
            await deferred_requests.keep_rejected(tx, envelope, outcome.problem(), with_content=keep_words)
        log_event("an intake was rejected", level="warning", intake=str(envelope.id), status=outcome.status)


class FilingRequestContext:
    """The request context of one deferred request. Implements crm.request_context.RequestContext."""

    def __init__(self, database: Database, audit: AuditBuffer, envelope: Envelope, actor: Actor) -> None:
        self._database = database
        self._audit = audit
        self._envelope = envelope
        self.actor = actor

    def read(self) -> contextlib.AbstractAsyncContextManager[Connection]:
        return self._database.read()

    async def write(self, work: Work) -> Reply:
        """Do the work, keep its answer under the key, and mark the intake as applied, in one transaction."""
        held = self._envelope
        asked = idempotency.fingerprint(held.method, held.target, held.digest)
        reason = f"received at {held.taken:%Y-%m-%d %H:%M:%S} UTC, while the database was away"
        try:
            async with self._database.write(self.actor, reason) as tx:
                lock = int.from_bytes(held.id.bytes[:8], signed=True)
                await tx.connection.execute("SELECT pg_advisory_xact_lock(%s)", (lock,))
                if (await tx.connection.execute(_DONE, (held.id,))).rowcount:
                    return Reply(200)  # another edge process has filed it
                reply = await self._stored_reply(tx, asked)
                if reply is None:
                    reply = await work(tx)
                    if reply.status >= 400:
                        raise _FilingRefused(reply)
                    await idempotency.keep(tx, held.user, held.filed_under, asked, reply)
                await self._done(tx, reply)
        except _FilingRefused as refused:
            return refused.reply
        return reply

    async def _stored_reply(self, tx: Tx, asked: bytes) -> Reply | None:
        """The stored answer. Raises Unavailable while the author repeats the same request: it is tried again later."""
        try:
            return await idempotency.replayed(tx, self._envelope.user, self._envelope.filed_under, asked)
        except Conflict as error:
            raise Unavailable(error.message) from error

    async def _done(self, tx: Tx, reply: Reply) -> None:
        held = self._envelope
        await tx.connection.execute(
            """INSERT INTO edge.intake (id, user_id, device_id, state, title, link, taken_at)
               VALUES (%s, %s, %s, 'applied', %s, %s, %s)""",
            (held.id, held.user, held.device, held.title.replace("\0", ""), link_of(held.target, reply), held.taken),
        )

    def audit_view(self, kind: str, record: UUID) -> None:
        self._audit.note(AuditEvent("saw", self.actor, kind, record))

    def audit_action(self, what: str, kind: str = "", record: UUID | None = None, **detail: str) -> None:
        self._audit.note(AuditEvent(what, self.actor, kind, record, "", detail))


class _FilingRefused(Exception):  # used only in this module
    def __init__(self, reply: Reply) -> None:
        super().__init__()
        self.reply = reply


def link_of(target: str, reply: Reply) -> str:
    """The address of the filed record: from the answer, or else the page on which the text was written."""
    if reply.headers.get("Location"):
        return reply.headers["Location"]
    with contextlib.suppress(ValueError):
        response = json.loads(reply.body or b"{}")
        if isinstance(response, dict) and response.get("goto"):
            return str(response["goto"])
    page, _, action = target.rpartition("/")
    return page if action in {"answer", "files", "notes"} else ""


_GONE: Final = "its author is no longer an active user"
_USED: Final = "its Idempotency-Key was used for another request"
_LOST: Final = "its content is no longer on any store"
_REVOKED: Final = "the device that sent it was revoked"


async def _author(connection: Connection, envelope: Envelope) -> tuple[Actor | None, str]:
    """The author with the current role, or the reason why the request may not be filed."""
    cursor = await connection.execute(
        """SELECT u.role, u.contact_id, u.full_name, u.active AND u.deleted_at IS NULL AS here,
                  d.id IS NOT NULL AND d.revoked_at IS NULL AS holds
           FROM crm.users u LEFT JOIN edge.devices d ON d.id = %s AND d.user_id = u.id WHERE u.id = %s""",
        (envelope.device, envelope.user),
    )
    row = await cursor.fetchone()
    if row is None or not row["here"]:
        return None, _GONE
    if not row["holds"]:
        return None, _REVOKED
    return Actor(UserRole(row["role"]), envelope.user, envelope.device, row["contact_id"], row["full_name"]), ""


def _problem(detail: str, status: int = 403) -> bytes:
    return json.dumps({"title": HTTPStatus(status).phrase, "status": status, "detail": detail}).encode()
