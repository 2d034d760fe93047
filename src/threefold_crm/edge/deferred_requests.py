"""Accepts deferrable requests while the database takes no writes, and stores them on two of three stores.

The gate has authenticated the request by the standby's data. Then the request's work (edge_context.py) is run
against the standby as a dry run: its checks can reject the request now, and it stops at its first write. Then the
request is stored under a name derived from its author and key. When two stores have it, the answer is 202 with the
address of its status. intake_filing.py processes it when the database is back.

Limits apply to the size of one request, and to the number and size of waiting requests per device, per person and in
total. They are counted in memory: the requests that this process accepted, and those of other processes in the last
listing. So a flood of requests causes no further load on the stores.

The author and all employees can see an intake. For anyone else it does not exist.

The body of a large intake is stored in pieces next to its envelope. Each piece is small enough for the time limit of
one request to a store. All pieces are on two stores before the envelope is written, so an intake that can be listed is
complete. Listings read only envelopes.

A piece is named ``INTAKE.ATTEMPT.NUMBER``. Each attempt to store a request writes its own pieces. So the pieces of an
interrupted attempt can be removed without any risk for a repetition of the request.

A body above 128 KiB is stored in pieces of 1 MiB, and a server files one such request at a time. The pieces of an
interrupted upload are removed after an hour, if all three stores answer.

Of a request that could not be filed, the text and the files are kept, so that nothing accepted is lost.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, Protocol
from uuid import UUID, uuid5

import psycopg
from psycopg import sql
from psycopg.types.json import Jsonb

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold_crm.edge import deferrable, idempotency
from threefold_crm.edge.deferrable import PIECE_BYTES, Envelope, content_of
from threefold_crm.edge.edge_errors import TooLarge, TooMany
from threefold_crm.model.crm_errors import Invalid, NotSaved
from threefold_crm.model.permissions import Actor
from threefold_crm.model.uuid7 import uuid7
from threefold_crm.request_context import Connection, Row, Tx, Work
from threefold_crm.sql.crm_database import Database

ABANDONED_AFTER_S: Final = 3600.0  # far longer than any attempt takes
_MAX_REMOVED: Final = 200  # pieces after one listing

WAITING: Final = "waiting"
MESSAGE: Final = "Received: it will be filed as soon as the system is back."
_LOCKS: Final = re.compile(r"\s+FOR (?:NO KEY UPDATE|KEY SHARE|UPDATE|SHARE)(?: SKIP LOCKED| NOWAIT)?", re.IGNORECASE)
_COLUMNS: Final = "id, user_id, state, title, link, taken_at, applied_at, problem, sent, handled_at"
_RETRY_AFTER_S: Final = 10


async def keep_rejected(tx: Tx, envelope: Envelope, problem: dict[str, Any], *, with_content: bool) -> None:
    """Record the rejection, unless the request is already filed or rejected."""
    content = content_of(envelope.target, envelope.media_type, envelope.body)
    files = {
        uuid5(envelope.id, str(number)): rejected_file
        for number, rejected_file in enumerate(content.files)
        if rejected_file.size
    }
    sent = {
        "method": envelope.method,
        "target": envelope.target,
        "type": content.media_type,
        "body": content.text,
        "files": [
            {"name": rejected_file.name, "size": rejected_file.size, "link": f"/intake/files/{id_}"}
            for id_, rejected_file in files.items()
        ],
    }
    cursor = await tx.connection.execute(
        """INSERT INTO edge.intake (id, user_id, device_id, state, title, taken_at, problem, sent)
           VALUES (%s, %s, %s, 'rejected', %s, %s, %s, %s) ON CONFLICT DO NOTHING""",
        (
            envelope.id,
            envelope.user,
            envelope.device,
            envelope.title.replace("\0", "") if with_content else "",
            envelope.taken,
            Jsonb(problem),
            Jsonb(sent) if with_content else None,
        ),
    )
    if not cursor.rowcount or not with_content:
        return
    for id_, rejected_file in files.items():
        tx.bulky = True
        await tx.connection.execute(
            "INSERT INTO edge.intake_files (id, intake_id, name, media_type, bytes) VALUES (%s, %s, %s, %s, %b)",
            (id_, envelope.id, rejected_file.name, rejected_file.media_type, b"".join(rejected_file.pieces)),
        )


async def rejected_file(connection: Connection, actor: Actor, id_: UUID) -> Row:
    """One file with its ``bytes``. Raises NotFound unless the actor is its sender or an employee."""
    cursor = await connection.execute(
        """SELECT f.name, f.media_type, f.bytes FROM edge.intake_files f JOIN edge.intake i ON i.id = f.intake_id
           WHERE f.id = %s AND (%s OR i.user_id = %s)""",
        (id_, not actor.is_customer, actor.user),
        binary=True,
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("file not found")
    return row


class IntakeStores(Protocol):
    """The interface to the three stores (threefold.storage.quorum.intake)."""

    async def put(self, name: str, body: bytes, same: Callable[[bytes], bool]) -> bytes:
        """Store ``body`` and return what two of three stores hold under that name. Raises Unavailable."""
        ...

    async def names(self) -> set[str]:
        """The names of all stored objects. Raises Unavailable if fewer than two stores answer."""
        ...

    async def read(self, name: str) -> list[bytes]: ...

    async def read_first(self, name: str) -> bytes | None:
        """The first valid copy; None if no store has one. Raises Unavailable if that is unknown."""
        ...

    async def remove(self, *names: str) -> None: ...


async def store_pieces(stores: IntakeStores, envelope: Envelope) -> None:
    """Store the pieces of an envelope's body, if it has any. Raises Unavailable."""
    names = envelope.piece_names
    for number, name in enumerate(names):
        piece = envelope.body[number * PIECE_BYTES : (number + 1) * PIECE_BYTES]
        try:
            await stores.put(name, piece, piece.__eq__)
        except Unavailable:
            await stores.remove(*names[: number + 1])
            raise


async def load_body(stores: IntakeStores, envelope: Envelope) -> bytes:
    """The body of an envelope. Raises Unavailable, and Damaged if all stores have lost a piece."""
    if not envelope.pieces:
        return envelope.body
    pieces = []
    for name in envelope.piece_names:
        piece = await stores.read_first(name)
        if piece is None:
            raise Damaged("a piece of the intake is on no store")
        pieces.append(piece)
    body = b"".join(pieces)
    if sha256(body).digest() != envelope.digest:
        raise Damaged("the pieces of the intake do not match its digest")
    return body


class AbandonedPieces:
    """Removes pieces that have had no envelope for a long time: a process died while it wrote or removed them.

    A listing only names candidates. The envelope may be on a store that did not answer, and may later be the copy that
    is filed. So pieces are removed only when every store has answered that it has no envelope.
    """

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    async def remove(self, stores: IntakeStores, listed: set[str], waiting: Iterable[str], now: float) -> None:
        """Remove the pieces of at most one intake.

        ``listed``: the names in the newest listing. ``waiting``: the intakes that are known to wait.
        """
        envelopes = listed.union(waiting)
        self._since = {name: self._since.get(name, now) for name in listed if _intake_of(name) not in envelopes}
        due = [name for name, since in self._since.items() if now - since > ABANDONED_AFTER_S]
        if not due:
            return
        intake = _intake_of(due[0])
        try:
            envelope = await stores.read_first(intake)
        except Unavailable:
            self._since.clear()  # wait anew, so that a silent store does not delay each round of filing
            return
        if envelope is None:
            await stores.remove(*[name for name in due if _intake_of(name) == intake][:_MAX_REMOVED])


def _intake_of(name: str) -> str:
    return name.partition(".")[0]


class Deferred(Exception):
    """Ends the handling of a request that was deferred. This is not an error: the response is 202."""

    def __init__(self, envelope: Envelope) -> None:
        super().__init__()
        self.envelope = envelope


@dataclass(frozen=True, slots=True)
class DeferrableRequest:
    """One request that may be deferred, with its whole body."""

    actor: Actor
    method: str
    target: str
    media_type: str
    body: bytes
    key: str
    proof: UUID
    forget_at: datetime


class DeferredRequests:
    """Accepts and lists deferred requests. ``stores``: None if none are configured; then no request is deferred."""

    def __init__(self, database: Database, clock: Clock, stores: IntakeStores | None) -> None:
        self.stores = stores
        self.waiting: dict[UUID, Envelope] = {}  # without their bodies
        self.current = stores is None  # the waiting requests were listed since the database takes writes again
        self.changed = asyncio.Event()  # there may be a request to file
        self._database = database
        self._clock = clock
        self._in_progress: dict[UUID, Envelope] = {}
        self._listed: set[UUID] = set()
        self._abandoned = AbandonedPieces()

    # --- accepting requests ---

    async def take(self, request: DeferrableRequest, work: Work) -> Envelope:
        """Store a request on two stores. Raises Unavailable, TooLarge, TooMany, and the errors of the work itself."""
        stores, mine = self.stores, self._envelope(request)
        if stores is None:
            raise Unavailable("the database takes no changes at the moment", hint="ask again in a moment")
        held = self.waiting.get(mine.id)
        if held is not None:
            return await self._existing(stores, mine, held)
        self._check_limits(mine)
        self._in_progress[mine.id] = mine.without_body()
        try:
            await self._dry_run(request, mine, work)
            await store_pieces(stores, mine)
            stands = Envelope.decode(await stores.put(str(mine.id), mine.encode(), mine.same))
        except Unavailable as error:
            raise self._unknown_outcome(request, error) from error
        finally:
            self._in_progress.pop(mine.id, None)
        deferrable.check_same(mine, stands)
        self.waiting[mine.id] = stands.without_body()
        self.changed.set()
        return stands

    @staticmethod
    def _unknown_outcome(request: DeferrableRequest, error: Unavailable) -> Unavailable:
        hint = "repeat it with the same Idempotency-Key" if request.key else "look for it before you send it again"
        return NotSaved(f"the request may or may not be saved: {error.message}", hint=hint)

    async def _existing(self, stores: IntakeStores, mine: Envelope, held: Envelope) -> Envelope:
        """The existing intake, for a repeated request. Raises Invalid if the key was used for another request."""
        for body in await stores.read(str(mine.id)):
            deferrable.check_same(mine, Envelope.decode(body))
        return held

    def _envelope(self, request: DeferrableRequest) -> Envelope:
        actor = request.actor
        if actor.user is None:
            raise Unavailable("the database takes no changes at the moment")
        of_author = [each.taken for each in self._known() if each.user == actor.user]
        return Envelope(
            deferrable.name_of(actor.user, request.key, request.proof),
            actor.user,
            actor.device,
            actor.is_customer,
            request.method,
            request.target,
            request.media_type,
            request.body,
            request.key,
            request.proof,
            request.forget_at,
            deferrable.acceptance_time(self._clock.now(), of_author),
            deferrable.title_of(request.media_type, request.body, request.target),
            len(request.body),
        ).for_storing(self._clock.new_id())

    def _known(self) -> Iterable[Envelope]:
        return [*self.waiting.values(), *self._in_progress.values()]

    def _check_limits(self, mine: Envelope) -> None:
        if mine.size > (limit := deferrable.max_bytes(mine.media_type)):
            raise TooLarge(
                f"at most {limit} bytes can be accepted while the database takes no writes",
                hint="send it again later, or shorten it",
            )
        known = list(self._known())
        theirs = [each for each in known if each.user == mine.user]
        max_requests = deferrable.MAX_PER_CUSTOMER if mine.customer else deferrable.MAX_PER_EMPLOYEE
        device = sum(each.device == mine.device for each in theirs)
        if len(theirs) >= max_requests or (mine.customer and device >= deferrable.MAX_PER_DEVICE):
            raise TooMany(
                "too many of your requests are waiting", _RETRY_AFTER_S, hint="send the rest when those are filed"
            )
        if len(known) >= deferrable.MAX_WAITING or _size(known, large=False) > deferrable.MAX_WAITING_BYTES:
            raise TooMany("too many requests are waiting", _RETRY_AFTER_S, hint="keep it, and send it again later")
        if mine.pieces and (
            _size([mine, *known], large=True) > deferrable.MAX_LARGE_BYTES
            or (mine.customer and _size([mine, *theirs], large=True) > deferrable.MAX_LARGE_BYTES_PER_CUSTOMER)
        ):
            raise TooMany("too many files are waiting", _RETRY_AFTER_S, hint="keep it, and send it again later")

    async def _dry_run(self, request: DeferrableRequest, mine: Envelope, work: Work) -> None:
        """Run the work against the standby up to its first write. Raises the errors of its checks."""
        now = self._clock.now()
        milliseconds = int(now.timestamp() * 1000)
        async with self._database.read() as connection:
            if request.key:
                await self._check_key(connection, mine)
            dry_run: Any = _DryRunConnection(connection)
            tx = Tx(dry_run, request.actor, now, lambda: uuid7(milliseconds, int(self._clock.new_id(), 16)))
            try:
                reply = await work(tx)
            except psycopg.errors.ReadOnlySqlTransaction:
                return
        if reply.status >= 400:
            raise Invalid("the request was rejected", hint="check the fields that were sent")

    @staticmethod
    async def _check_key(connection: Connection, mine: Envelope) -> None:
        cursor = await connection.execute(
            "SELECT fingerprint FROM edge.replies WHERE user_id = %s AND key = %s", (mine.user, mine.key)
        )
        row = await cursor.fetchone()
        request = idempotency.fingerprint(mine.method, mine.target, mine.digest)
        if row is not None and bytes(row["fingerprint"]) != request:
            raise Invalid(
                "this Idempotency-Key was used for another request",
                {"Idempotency-Key": "used before, with another address or body"},
                hint="make a new key for each change",
            )

    # --- waiting requests ---

    async def refresh(self) -> None:
        """Update the list of waiting requests with what other edge processes accepted or filed. Raises Unavailable."""
        if self.stores is None:
            return
        names, listed = set(), await self.stores.names()
        for text in listed:
            try:
                names.add(UUID(text))
            except ValueError:
                continue
        for name in names - self.waiting.keys():
            try:
                self.waiting[name] = deferrable.choose_copy(await self.stores.read(str(name)))[0].without_body()
            except Damaged:
                continue  # removed since the listing, or no valid copy at the moment
        for name in (self._listed & self.waiting.keys()) - names:
            del self.waiting[name]
        self._listed = names
        await self._abandoned.remove(self.stores, listed, map(str, self.waiting), self._clock.monotonic())

    def dropped(self, name: UUID) -> None:
        self.waiting.pop(name, None)

    async def settled(self, actor: Actor, timeout_s: float) -> bool:
        """Wait until no deferred request of this author is left, so that a new one keeps its order.

        Returns whether that is so within ``timeout_s`` seconds.
        """
        deadline = self._clock.monotonic() + timeout_s
        while True:
            theirs = any(each.user == actor.user for each in self.waiting.values())
            if self.current and not theirs:
                return True
            if self._clock.monotonic() > deadline:
                return not theirs
            self.changed.set()
            await self._clock.sleep(0.05)

    # --- status of deferred requests (api/intake_operations.py) ---

    async def one(self, actor: Actor, id_: UUID) -> dict[str, Any]:
        """The status of one intake. Raises NotFound, also if the user may not see it."""
        async with self._database.read() as connection:
            cursor = await connection.execute(_ROWS.format(sql.SQL("id = %s")), (id_,))
            row = await cursor.fetchone()
        if row is not None and _may_see(actor, row["user_id"]):
            return _of_row(row)
        if id_ not in self.waiting and row is None and self.stores is not None:
            await self.refresh()
        held = self.waiting.get(id_)
        if row is None and held is not None and _may_see(actor, held.user):
            return waiting_status(held)
        raise NotFound("intake not found", hint="only its author and employees can see it; or it was filed long ago")

    async def listed(self, actor: Actor, *, mine: bool) -> list[dict[str, Any]]:
        """The waiting and the rejected requests, newest first. A user's own list also has the recently filed ones."""
        own = mine or actor.is_customer
        async with self._database.read() as connection:
            if own:
                which = sql.SQL("user_id = %s AND taken_at > now() - interval '14 days'")
                cursor = await connection.execute(_ROWS.format(which), (actor.user,))
            else:
                which = sql.SQL("state = 'rejected' AND handled_at IS NULL")
                cursor = await connection.execute(_ROWS.format(which))
            rows = await cursor.fetchall()
        filed = {row["id"] for row in rows}
        held = [each for each in self.waiting.values() if each.id not in filed and (not own or each.user == actor.user)]
        newest = sorted(held, key=lambda each: each.taken, reverse=True)[:200]
        return [*map(waiting_status, newest), *map(_of_row, rows)]

    async def file(self, actor: Actor, id_: UUID) -> Row:
        """A file of a rejected intake, with its content. Raises NotFound, also if the user may not see it."""
        async with self._database.read() as connection:
            return await rejected_file(connection, actor, id_)

    @staticmethod
    async def handle(tx: Tx, id_: UUID) -> dict[str, Any]:
        """Mark a rejected intake as handled."""
        cursor = await tx.connection.execute(_HANDLE, (tx.actor.user, id_))
        row = await cursor.fetchone()
        if row is None:
            raise NotFound("rejected intake not found")
        return _of_row(row)


class _DryRunConnection:
    """A connection to a standby, for dry runs. It removes row locks from queries; the server itself refuses writes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    async def execute(self, query: Any, *args: Any, **more: Any) -> Any:
        text = query.as_string(None) if isinstance(query, sql.Composable) else query
        text = text.decode() if isinstance(text, bytes) else text
        if text.startswith("INSERT "):  # without sending its parameters, which may be a large file
            raise psycopg.errors.ReadOnlySqlTransaction
        return await self._connection.execute(_LOCKS.sub("", text).encode(), *args, **more)


_ROWS: Final = sql.SQL(f"SELECT {_COLUMNS} FROM edge.intake WHERE {{}} ORDER BY taken_at DESC LIMIT 200")  # noqa: S608

_HANDLE: Final = sql.SQL(
    "UPDATE edge.intake SET handled_at = coalesce(handled_at, now()), handled_by = coalesce(handled_by, %s)"
    " WHERE id = %s AND state = 'rejected' RETURNING {}"
).format(sql.SQL(_COLUMNS))


def _size(envelopes: Iterable[Envelope], *, large: bool) -> int:
    return sum(each.size for each in envelopes if bool(each.pieces) == large)


def _may_see(actor: Actor, author: UUID) -> bool:
    return not actor.is_customer or actor.user == author


def waiting_status(held: Envelope) -> dict[str, Any]:
    return {
        "id": held.id,
        "state": WAITING,
        "title": held.title,
        "taken_at": held.taken,
        "applied_at": None,
        "link": None,
        "problem": None,
        "sent": None,
        "handled_at": None,
        "author": held.user,
    }


def _of_row(row: Row) -> dict[str, Any]:
    fields = {name: row[name] for name in ("id", "state", "title", "taken_at", "applied_at", "problem", "sent")}
    return {**fields, "link": row["link"] or None, "handled_at": row["handled_at"], "author": row["user_id"]}
