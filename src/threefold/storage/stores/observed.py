"""A store wrapper that measures every request: latency for health.py, and counts by operation and purpose.

The purpose is the first part of the key (``log``, ``wal``, ``packs``, ``beacons``, ...). Requests are counted as
providers bill them: a failed request counts, because the store may have executed it, and a listing counts once for each
page request. Only the bytes of bodies are counted. A cancelled read counts as a request, but its bytes are unknown.

Every store of a system has this wrapper, so it is also where foreign names leave the listings (strays.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from math import inf
from typing import Final, TypeVar
from weakref import WeakSet

from threefold.kernel.clock import Clock
from threefold.storage.room import Room
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.health import SMALL, HealthBook, StoreOperation, Traffic
from threefold.storage.stores.store import (
    CreateResult,
    CreateStream,
    Gone,
    Locked,
    ObjectStore,
    Page,
    StreamListener,
    Unknown,
    UnusablePath,
    create_nowait,
    create_stream,
    digest_of,
    is_past,
    obstacles_of,
    reconnections,
    reported_room,
)
from threefold.storage.stores.strays import list_own

T = TypeVar("T")
HANGS_S: Final = 0.9  # less than the usual timeout of one second in fan_out.py
# Large objects: a slow request does not mean that a store hangs.
_LARGE_PREFIXES: Final = ("packs", "wal", "snapshots", "files/packs")


@dataclass(slots=True)
class _Count:
    """The running totals of one operation and purpose. The fields are those of `Traffic`."""

    requests: int = 0
    unknown: int = 0
    bytes_out: int = 0
    bytes_in: int = 0
    large_bytes: int = 0
    large_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class _Request:
    """One request in progress. ``prompt`` is true if it is small, so that a response is expected soon."""

    operation: StoreOperation
    count: _Count
    sent: int
    began: float
    prompt: bool


class _MovableStream:
    """A `CreateStream` that can continue on another client of its store."""

    def __init__(self, stream: CreateStream, listener: StreamListener) -> None:
        self._stream = stream
        self._listener = listener
        self._is_closed = False

    def add(self, token: int, key: str, body: bytes, digest: bytes, now: float) -> bool:
        """Queue a create on the present stream, and return whether that has taken it."""
        return self._stream.add(token, key, body, digest, now)

    def flush(self) -> None:
        """Send the queued creates."""
        self._stream.flush()

    def close(self) -> None:
        """End the stream permanently."""
        self._is_closed = True
        self._stream.close()

    def move_to(self, store: ObjectStore) -> None:
        """Continue with a stream of ``store``. Unanswered creates are Unknown, as after a lost connection."""
        if not self._is_closed:
            self._stream.close()
            self._stream = create_stream(store, self._listener) or self._stream


class ObservedStore:
    """An ObjectStore that passes every request to ``store``, and records its duration, size and failure.

    ``health`` must know the store's name.
    """

    def __init__(self, store: ObjectStore, clock: Clock, health: HealthBook) -> None:
        """Wrap ``store``, so that the outcome of each request is recorded in ``health``."""
        self._store = store
        self._clock = clock
        self._health = health
        self._counts: dict[tuple[StoreOperation, str], _Count] = {}
        self._unanswered_since: float | None = None  # start of the current silence, measured by small requests
        self._in_flight = 0
        self._streams: WeakSet[_MovableStream] = WeakSet()
        self._earlier: ObjectStore | None = None  # the client before `use`, which may still have requests in flight
        self._earlier_reconnections = 0
        self.key_trouble = ""  # why the store's present access key is not in use (new_keys.py)

    @property
    def name(self) -> str:
        return self._store.name

    @property
    def room(self) -> Room | None:
        """Return the room that the wrapped store has last reported."""
        return reported_room(self._store)

    @property
    def is_past(self) -> bool:
        """Return whether the wrapped store is a view of an earlier time."""
        return is_past(self._store)

    @property
    def reconnections(self) -> int:
        """Return how often the wrapped store has connected anew. A change to another client counts too."""
        return self._earlier_reconnections + reconnections(self._store)

    @property
    def hangs(self) -> bool:
        """Return whether the store has not answered any request for `HANGS_S`, although small requests are waiting.

        A caller that has answers from the other two stores need not wait for this one. The line's delay is allowed for.
        """
        since = self._unanswered_since
        if since is None:
            return False
        overdue_s = self._clock.monotonic() - since - HANGS_S
        return overdue_s >= 0 and overdue_s >= CONNECTIONS.allowance_s()

    def presume_silent(self) -> None:
        """Let the store count as hanging until its first answer, so that no request waits a grace period for it."""
        self._unanswered_since = -inf

    async def use(self, store: ObjectStore) -> None:
        """Send all further requests and streams through ``store``, which is another client of the same bucket."""
        unused = self._earlier
        self._earlier_reconnections = self.reconnections + 1
        self._earlier = self._store
        self._store = store
        for stream in list(self._streams):
            stream.move_to(store)
        if unused is not None:
            await unused.close()

    def traffic(self) -> tuple[Traffic, ...]:
        """Return the requests and bytes since the start of the process, by operation and purpose."""
        return tuple(
            Traffic(
                self.name,
                operation,
                purpose,
                count.requests,
                count.unknown,
                count.bytes_out,
                count.bytes_in,
                count.large_bytes,
                count.large_seconds,
            )
            for (operation, purpose), count in sorted(
                self._counts.items(), key=lambda item: (item[0][0].value, item[0][1])
            )
        )

    def requests(self, *operations: StoreOperation) -> int:
        """Return the number of requests of the given operations since the start of the process."""
        return sum(count.requests for (operation, _), count in self._counts.items() if operation in operations)

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create an object in the wrapped store, and record the request's duration, size and failure."""
        return await self._watch(StoreOperation.CREATE, key, self._store.create(key, body), sent=len(body))

    def create_nowait(self, key: str, body: bytes, callback: Callable[[CreateResult | Unknown], None]) -> bool:
        """Start a measured create without a task, and return whether it was started. ``callback`` gets the answer."""

        def on_answer(answer: CreateResult | Unknown) -> None:
            """Record the finished create, and then pass its answer to the caller's callback."""
            self._answered(pending, answer)
            callback(answer)

        if not create_nowait(self._store, key, body, on_answer):
            return False
        pending = self._begin(StoreOperation.CREATE, key, len(body))
        return True

    def create_stream(self, listener: StreamListener) -> CreateStream | None:
        """Return a new stream whose creates are measured, or None if the store cannot have one.

        Creates that are answered together count as one sample of the latency.
        """
        name, operation = self.name, StoreOperation.CREATE
        count = self._counts.setdefault((operation, listener.purpose), _Count())

        def measured(creates: int, sent: int, took: float, error: str | None, now: float) -> None:
            """Add a batch of the stream's finished creates, of ``sent`` bytes, to the store's traffic and health."""
            count.requests += creates
            count.bytes_out += sent
            self._health.record(name, operation, took, sent, error, now)
            if error is None:
                self._unanswered_since = now if self._in_flight else None
            else:
                count.unknown += creates

        def requested() -> None:
            """Count the GET request that opens the stream as a read."""
            self._counts.setdefault((StoreOperation.READ, listener.purpose), _Count()).requests += 1

        measuring = replace(listener, measured=measured, requested=requested)
        if (stream := create_stream(self._store, measuring)) is None:
            return None
        movable = _MovableStream(stream, measuring)
        self._streams.add(movable)
        return movable

    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        """Create an object with a retention lock until ``until``, and record the request as a create."""
        return await self._watch(
            StoreOperation.CREATE, key, self._store.create_locked(key, body, until), sent=len(body)
        )

    async def lock(self, key: str, until: datetime) -> None | Unknown:
        """Set or extend the object's retention lock, and count the request as a write."""
        return await self._watch(StoreOperation.WRITE, key, self._store.lock(key, until))

    async def locked_until(self, key: str) -> datetime | None | Unknown:
        """Ask when the retention lock of the object ``key`` ends, and record the request as a read."""
        return await self._watch(StoreOperation.READ, key, self._store.locked_until(key))

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Write or overwrite an object in the wrapped store, and record the request in the statistics."""
        return await self._watch(StoreOperation.WRITE, key, self._store.write(key, body), sent=len(body))

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read an object, or ``length`` bytes from ``start`` on, and record the request in the statistics."""
        return await self._watch(StoreOperation.READ, key, self._store.read(key, start=start, length=length))

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """List one page of the keys under ``prefix``, without foreign names, and record that in the statistics."""
        return await self._watch(StoreOperation.LIST, prefix, list_own(self._store, prefix, after, limit))

    async def digest(self, key: str) -> bytes | Gone | Unknown | None:
        """Return the digest that the wrapped store computes. It is not recorded, because most stores send nothing."""
        return await digest_of(self._store, key)

    async def obstacles(self) -> Sequence[UnusablePath] | Unknown:
        """Return the entries that the wrapped store cannot use."""
        return await obstacles_of(self._store)

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        """Delete objects from the wrapped store, and record that as one request for the first key."""
        return await self._watch(StoreOperation.DELETE, keys[0] if keys else "", self._store.delete(keys))

    async def erase(self, key: str) -> None | Locked | Unknown:
        """Delete the object's current version permanently, and count the request as a delete."""
        return await self._watch(StoreOperation.DELETE, key, self._store.erase(key))

    async def close(self) -> None:
        """Close the wrapped store."""
        await self._store.close()
        if self._earlier is not None:
            await self._earlier.close()

    def _asked_at(self, now: float) -> None:
        """Note that a small request was sent at ``now``, and start to measure the store's silence for `hangs`."""
        self._in_flight += 1
        if self._unanswered_since is None:
            self._unanswered_since = now

    def _ended(self, now: float, *, responded: bool, early: bool) -> None:
        """Update the measurement of the store's silence, which `hangs` uses, after a small request has ended.

        ``responded`` is true if the store sent a response, or an early error. A request that was cancelled ``early``
        shows nothing about the store. If no other request is in flight, its silence is not counted.
        """
        self._in_flight -= 1
        since = self._unanswered_since
        if responded:
            self._unanswered_since = now if self._in_flight else None
        elif early and not self._in_flight and since is not None and now - since < HANGS_S:
            self._unanswered_since = None

    async def _watch(self, operation: StoreOperation, key: str, request: Awaitable[T], *, sent: int = 0) -> T:
        """Await ``request`` and return its answer, while recording its duration, its bytes and a cancellation."""
        pending = self._begin(operation, key, sent)
        try:
            answer = await request
        except asyncio.CancelledError:
            now = self._clock.monotonic()
            self._health.record_cancelled(self.name, operation, now - pending.began, now)
            if pending.prompt:
                self._ended(now, responded=False, early=now - pending.began < HANGS_S)
            raise
        self._answered(pending, answer)
        return answer

    def _begin(self, operation: StoreOperation, key: str, sent: int) -> _Request:
        """Count a request that is starting, and return the record that `_answered` needs when it ends."""
        counted = (operation, key.partition("/")[0])
        count = self._counts.get(counted)
        if count is None:
            count = self._counts[counted] = _Count()
        count.requests += 1
        count.bytes_out += sent
        prompt = sent <= SMALL and not key.startswith(_LARGE_PREFIXES)  # a response is expected soon
        began = self._clock.monotonic()
        if prompt:
            self._asked_at(began)
        return _Request(operation, count, sent, began, prompt)

    def _answered(self, pending: _Request, answer: object) -> None:
        """Record the end of a request in the store's health and traffic, and in the measurement of its silence."""
        now = self._clock.monotonic()
        took, count = now - pending.began, pending.count
        error = answer.reason if isinstance(answer, Unknown) else None
        early = took < HANGS_S  # an early error is a response from the store; a later one is a timeout
        if pending.prompt:
            self._ended(now, responded=error is None or early, early=early)
        elif error is None:
            self._unanswered_since = now if self._in_flight else None
        received = len(answer) if isinstance(answer, bytes) else 0
        self._health.record(self.name, pending.operation, took, pending.sent + received, error, now)
        count.unknown += error is not None
        count.bytes_in += received
        if isinstance(answer, Page):
            count.requests += answer.requests - 1
        if error is None and pending.sent + received > SMALL:
            count.large_bytes += pending.sent + received
            count.large_seconds += took
