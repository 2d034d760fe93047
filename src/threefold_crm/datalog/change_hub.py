"""Notifies open pages of changes.

An event only makes a page reload its data, so lost and duplicate events are harmless. After a lost connection, or if a
page is too slow to read its events, it receives one event that stands for any change.

Changes of this process reach its own pages directly. Other processes receive them with NOTIFY, which is sent after the
commit on a separate connection. A NOTIFY inside the writing transaction would hold a lock on the whole database until
the stores have confirmed the commit, and commits could no longer wait for the stores in parallel.

The same connection carries the visits of `CasePresence`. It commits without waiting for the stores.

`CasePresence` knows, in memory only, which employees have a case open, and which of them write a reply. Each process
holds the visits of all processes: the hub sends them with NOTIFY. A visit expires unless its owner repeats it, so the
visits of a process that was killed disappear.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from uuid import UUID

import psycopg

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.network.deadline import deadline
from threefold_crm.model.permissions import SYSTEM, Actor
from threefold_crm.model.record_types import CUSTOMER_READABLE
from threefold_crm.request_context import RecordChange
from threefold_crm.sql.crm_database import Database

REPEAT_INTERVAL_S: Final = 10.0
LIFETIME_S: Final = 25.0

_CHANNEL: Final = "crm_live"
_PRESENCE_CHANNEL: Final = "crm_presence"
_NAME: Final = "threefold live"
_MAX_QUEUED = 500  # events for one page; more are replaced with `EVERYTHING`
_MAX_UNSENT = 10_000  # changes that are kept while the connection is lost
_PAYLOAD = 7_500  # bytes: PostgreSQL takes fewer than 8000
_RECONNECT_DELAY_S = 1.0
_PING_INTERVAL_S = 4.0  # between two queries that check the connection
_RESPONSE_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.2  # how often unsent changes are sent; received ones are handled immediately

EVERYTHING: Final = ("*", UUID(int=0))  # any record may have changed: reload everything
# Events whose id is that of a user. Only the pages of that user receive them.
NOTIFICATIONS: Final = "notifications"
READS: Final = "reads"

Event = tuple[str, UUID]


@dataclass(frozen=True, slots=True)
class CaseVisit:
    """An open page of a case. ``page``: an id of its live stream, or `WRITING` for the user's reply."""

    case: UUID
    user: UUID
    name: str
    page: str


WRITING: Final = "writing"


class CasePresence:
    def __init__(self) -> None:
        self._expiry: dict[UUID, dict[CaseVisit, float]] = {}  # by case
        self._swept_at = 0.0

    def set(self, visit: CaseVisit, now: float, *, present: bool) -> None:
        """Start, repeat or end a visit."""
        self._expiry.setdefault(visit.case, {})[visit] = now + LIFETIME_S if present else now
        if now - self._swept_at > LIFETIME_S:
            self._swept_at = now
            current = {case: self._current(case, now) for case in self._expiry}
            self._expiry = {case: visits for case, visits in current.items() if visits}

    def others(self, case: UUID, user: UUID | None, now: float) -> list[tuple[str, bool]]:
        """The names of the other users who have the case open, and whether each one is writing."""
        visits = [visit for visit in self._current(case, now) if visit.user != user]
        writers = {visit.user for visit in visits if visit.page == WRITING}
        viewers = {visit.user: visit.name for visit in visits if visit.page != WRITING}
        return sorted((name, id_ in writers) for id_, name in viewers.items())

    def _current(self, case: UUID, now: float) -> dict[CaseVisit, float]:
        return {visit: until for visit, until in self._expiry.get(case, {}).items() if until > now}


class PageSubscription(AsyncIterator[Event]):
    """The events for one page, starting with its subscription. `aclose` ends it."""

    def __init__(self, actor: Actor, pages: set[PageSubscription]) -> None:
        self.actor = actor
        self._pages = pages
        self._waiting: dict[Event, None] = {}
        self._wake = asyncio.Event()
        pages.add(self)

    async def __anext__(self) -> Event:
        while not self._waiting:
            if self not in self._pages:
                raise StopAsyncIteration
            self._wake.clear()
            await self._wake.wait()
        event = next(iter(self._waiting))
        del self._waiting[event]
        return event

    async def aclose(self) -> None:
        self._pages.discard(self)
        self._wake.set()

    def notify(self, changed: Iterable[RecordChange]) -> None:
        for change in changed:
            if change.kind == EVERYTHING[0]:
                self.notify_everything()
            elif self._is_visible(change):
                self._add((change.kind, change.id))

    def notify_everything(self) -> None:
        self._waiting = {}
        self._add(EVERYTHING)

    def _add(self, event: Event) -> None:
        if len(self._waiting) >= _MAX_QUEUED:
            self._waiting, event = {}, EVERYTHING
        if EVERYTHING not in self._waiting:
            self._waiting[event] = None
        self._wake.set()

    def _is_visible(self, change: RecordChange) -> bool:
        if change.kind in (NOTIFICATIONS, READS):
            return change.id == self.actor.user
        if not self.actor.is_customer or change.kind in CUSTOMER_READABLE:
            return True
        return change.contact is not None and change.contact == self.actor.contact


async def publish_once(database: Database, changed: Iterable[RecordChange]) -> None:
    """Send the changes of a committed transaction from a process that has no hub. Raises no errors."""
    packed = [[change.kind, str(change.id), str(change.contact or "")] for change in changed]
    payload = json.dumps(["", packed])
    if len(payload) > _PAYLOAD:
        payload = json.dumps(["", [[EVERYTHING[0], str(EVERYTHING[1]), ""]]])
    with suppress(ThreefoldError):
        async with database.write(SYSTEM) as tx:  # it writes nothing else, and does not wait for the stores
            await tx.connection.execute("SET LOCAL synchronous_commit = off")
            await tx.connection.execute("SELECT pg_notify(%s, %s)", (_CHANNEL, payload))


class ChangeHub:
    """The hub for all pages of a process. The database object calls `publish` after each commit."""

    def __init__(self, database: Database, clock: Clock) -> None:
        self._database = database
        self._clock = clock
        self._sender_id = clock.new_id()[:12]
        self._pages: set[PageSubscription] = set()
        self._unsent: dict[RecordChange, None] = {}
        self._presence = CasePresence()
        self._unsent_visits: dict[CaseVisit, bool] = {}
        self._task: asyncio.Task[None] | None = None
        database.after_commit.append(self.publish)

    def publish(self, changed: Iterable[RecordChange]) -> None:
        """Send the changes of a committed transaction. Returns immediately and raises no errors."""
        changed = list(changed)
        if not changed:
            return
        self._notify_pages(changed)
        if self._task is not None:
            self._unsent.update(dict.fromkeys(changed))
            if len(self._unsent) > _MAX_UNSENT:
                self._unsent = {RecordChange(*EVERYTHING): None}

    def subscribe(self, actor: Actor) -> PageSubscription:
        """Subscribe to the changes of the records that the actor may see, as (kind, id).

        `EVERYTHING` replaces events that were lost.
        """
        return PageSubscription(actor, self._pages)

    def announce(self, visit: CaseVisit, *, present: bool) -> None:
        """Start, repeat or end a visit, in all processes. Returns immediately and raises no errors."""
        self._presence.set(visit, self._clock.monotonic(), present=present)
        if self._task is not None:
            self._unsent_visits[visit] = present

    def others(self, case: UUID, actor: Actor) -> list[tuple[str, bool]]:
        """The names of the actor's colleagues who have the case open, and whether each one is writing."""
        return self._presence.others(case, actor.user, self._clock.monotonic())

    @property
    def clock(self) -> Clock:
        """The clock by which visits expire."""
        return self._clock

    async def open(self) -> None:
        self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
            self._task = None
        for page in list(self._pages):
            await page.aclose()

    def _notify_pages(self, changed: Iterable[RecordChange]) -> None:
        for page in self._pages:
            page.notify(changed)

    async def _run(self) -> None:
        first = True
        while True:
            with suppress(psycopg.Error, TimeoutError):
                async with await psycopg.AsyncConnection.connect(
                    self._database.conninfo, autocommit=True, application_name=_NAME
                ) as connection:
                    with deadline(connection.pgconn.socket, _RESPONSE_TIMEOUT_S):
                        await connection.execute(
                            f"SET synchronous_commit = off; LISTEN {_CHANNEL}; LISTEN {_PRESENCE_CHANNEL}"
                        )
                    if not first:
                        for page in self._pages:
                            page.notify_everything()
                    first = False
                    await self._serve(connection)
            first = False
            self._unsent_visits.clear()  # the visits that go on are repeated
            await self._clock.sleep(_RECONNECT_DELAY_S)

    async def _serve(self, connection: psycopg.AsyncConnection[tuple[object, ...]]) -> None:
        """Alternate between sending and listening, because a connection can do only one at a time."""
        checked_at = self._clock.monotonic()
        while True:
            with deadline(connection.pgconn.socket, _RESPONSE_TIMEOUT_S):
                while self._unsent:
                    await self._send(connection)
                while self._unsent_visits:
                    await self._send_visit(connection)
                if self._clock.monotonic() - checked_at >= _PING_INTERVAL_S:
                    await connection.execute("SELECT 1")
                    checked_at = self._clock.monotonic()
            async for notify in connection.notifies(timeout=_POLL_INTERVAL_S, stop_after=1):
                (self._receive if notify.channel == _CHANNEL else self._receive_visit)(notify.payload)

    async def _send_visit(self, connection: psycopg.AsyncConnection[tuple[object, ...]]) -> None:
        visit = next(iter(self._unsent_visits))
        present = self._unsent_visits.pop(visit)
        packed = [self._sender_id, str(visit.case), str(visit.user), visit.name[:200], visit.page, present]
        await connection.execute("SELECT pg_notify(%s, %s)", (_PRESENCE_CHANNEL, json.dumps(packed)))

    def _receive_visit(self, payload: str) -> None:
        with suppress(ValueError, TypeError, AttributeError):  # a NOTIFY of another program
            sender, case, user, name, page, present = json.loads(payload)
            if sender != self._sender_id:
                visit = CaseVisit(UUID(case), UUID(user), str(name), str(page))
                self._presence.set(visit, self._clock.monotonic(), present=bool(present))

    async def _send(self, connection: psycopg.AsyncConnection[tuple[object, ...]]) -> None:
        part: list[list[str]] = []
        size = 0
        sent = []
        for change in self._unsent:
            packed = [change.kind, str(change.id), str(change.contact or "")]
            size += len(json.dumps(packed)) + 2
            if size > _PAYLOAD:
                break
            part.append(packed)
            sent.append(change)
        await connection.execute("SELECT pg_notify(%s, %s)", (_CHANNEL, json.dumps([self._sender_id, part])))
        for change in sent:
            self._unsent.pop(change, None)

    def _receive(self, payload: str) -> None:
        with suppress(ValueError, TypeError):  # a NOTIFY of another program
            sender, part = json.loads(payload)
            if sender == self._sender_id:
                return
            self._notify_pages(
                [RecordChange(kind, UUID(id_), UUID(contact) if contact else None) for kind, id_, contact in part]
            )
