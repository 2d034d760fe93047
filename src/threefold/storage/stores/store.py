"""The interface of an object store, and the types of its answers. Pure.

"Unknown" is an answer (invariant 7): after a timeout or an error, an object is neither present nor absent, and a create
may still take effect later. Callers decide by the type of the answer. A store does not raise exceptions for network or
provider errors.

A store never retries a create. After a lost response, a retry would find its own object and return EXISTS. Only the
caller can determine who wrote the object, by reading it back and comparing its writer id.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Protocol

from threefold.storage.room import Room


class CreateResult(Enum):
    """Definite answers to a create."""

    CREATED = "created"  # this request created the object, and it is durable
    EXISTS = "exists"  # the key is taken: by another writer, or by an earlier request whose response was lost


class Gone(Enum):
    """The answer to a read of a key that definitely does not exist."""

    ABSENT = "absent"


ABSENT = Gone.ABSENT


@dataclass(frozen=True, slots=True)
class Unknown:
    """No definite answer. ``reason`` and ``hint`` are for users and logs; the code does not interpret them."""

    reason: str
    hint: str = field(default="", compare=False)  # the setting or step that solves the problem, if known
    cause: str = field(default="", compare=False, kw_only=True)  # the system's error, such as "Connection refused"
    status: int = field(default=0, compare=False, kw_only=True)  # of the HTTP response, if there was one


@dataclass(frozen=True, slots=True)
class Throttled(Unknown):
    """The store limits the request rate. The same request may succeed a second later."""


@dataclass(frozen=True, slots=True)
class Full(Unknown):
    """The store refuses a write because its disk is full or its quota is used up."""


@dataclass(frozen=True, slots=True)
class Unmarked(Unknown):
    """The folder of an SFTP store lacks its marker: its disk is unmounted, or it was never declared a store."""


@dataclass(frozen=True, slots=True)
class Unreadable(Unknown):
    """The store reports that its copy of the object is damaged.

    It never counts as absent. Where a reader tells damage from an outage, the copy counts as damaged.
    """


@dataclass(frozen=True, slots=True)
class Obstructed(Unreadable):
    """The store answers, but cannot use this key: its user lacks the rights, or something else is in the file's place.

    Other keys may work, so a caller with many objects goes on with the next one.
    """


class Trouble(Enum):
    """What is wrong with an entry of a store's folder. The value continues a sentence that begins with its path."""

    UNREADABLE = "cannot be read"
    UNWRITABLE = "cannot be written"
    IMMUTABLE = "cannot be replaced"
    MISPLACED = "has the wrong file type for its name"


@dataclass(frozen=True, slots=True)
class UnusablePath:
    """A file or folder that a store cannot use. ``path`` is that on its server."""

    path: str
    trouble: Trouble


@dataclass(frozen=True, slots=True)
class NotLocked(Unknown):
    """The store refuses the retention lock: the bucket, the credentials or the provider do not allow one."""


@dataclass(frozen=True, slots=True)
class Locked:
    """The definite answer to a refused delete: ``key`` stays, because a retention lock protects it ``until`` then."""

    key: str
    until: datetime
    version: str = ""  # the object version that `erase` tried to delete, in a versioned bucket

    @property
    def reason(self) -> str:
        """Return the sentence that tells the user why the object was not deleted."""
        return f"{self.key} is under a retention lock until {self.until:%Y-%m-%d %H:%M:%S} UTC"


@dataclass(frozen=True, slots=True)
class ListedObject:
    """One object of a listing. A listing is a hint and proves nothing (invariant 2)."""

    key: str
    size: int


@dataclass(frozen=True, slots=True)
class Page:
    """A part of a listing, sorted by key.

    If ``last`` is true, no objects follow. If it is false, more objects may follow, or none. ``requests`` is the number
    of requests that this page took, as the provider bills them.
    """

    objects: tuple[ListedObject, ...]
    last: bool
    requests: int = 1


class ObjectStore(Protocol):
    """One of the stores S1, S2, S3. Keys are ASCII, have parts separated by ``/``, and are relative to the prefix."""

    @property
    def name(self) -> str:
        """Return the store's name in the settings and in messages: ``S1``, ``S2`` or ``S3``."""
        ...

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create the object atomically if it does not exist. CREATED means that it is durable. Does not retry."""
        ...

    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        """Create the object as `create` does, with a retention lock that lasts from its creation to ``until``.

        Returns NotLocked if the store refuses the lock. Nothing was created in that case.
        """
        ...

    async def lock(self, key: str, until: datetime) -> None | Unknown:
        """Put a retention lock on an existing object, or extend its lock to ``until``.

        Returns None on success. A request to shorten a lock returns NotLocked.
        """
        ...

    async def locked_until(self, key: str) -> datetime | None | Unknown:
        """Return the time when the object's retention lock ends or ended.

        Returns None if the object has no lock, or does not exist.
        """
        ...

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Create or overwrite the object. Used only for beacons."""
        ...

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read the object, or ``length`` bytes from ``start`` (fewer if the object ends before)."""
        ...

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """List the keys under ``prefix`` that sort after ``after``. ``prefix`` is one or more complete path parts."""
        ...

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        """Delete the objects, and ignore those that are missing. Returns None on success.

        If retention locks protect some of the objects, the answer Locked names the first of these. The store still
        tries to delete all other objects.
        """
        ...

    async def erase(self, key: str) -> None | Locked | Unknown:
        """Delete the object permanently: in a versioned bucket, its current version."""
        ...

    async def close(self) -> None:
        """Release the connections to the store. The stored objects stay."""


def hangs(store: ObjectStore) -> bool:
    """Return whether the store has stopped answering, so that a caller need not wait for it.

    Only an `ObservedStore` measures this. For any other store the result is False.
    """
    return bool(getattr(store, "hangs", False))


def is_past(store: ObjectStore) -> bool:
    """Return whether the store is a view of an earlier time (past.py)."""
    return bool(getattr(store, "is_past", False))


def reported_room(store: ObjectStore) -> Room | None:
    """Return the room that the store has last reported to this process, if any. This sends no request."""
    room: Room | None = getattr(store, "room", None)
    return room


def reconnections(store: ObjectStore) -> int:
    """Return a number that changes whenever the store's server may have been restarted. This sends no request."""
    count: int = getattr(store, "reconnections", 0)
    return count


def damage_without_quorum(key: str, damaged_on: Iterable[str]) -> str:
    """Return the message for a key that is not intact on these stores, while too few others can decide about it."""
    return f"{key} is damaged on {' and '.join(sorted(damaged_on))}, and too few other stores answer"


async def obstacles_of(store: ObjectStore) -> Sequence[UnusablePath] | Unknown:
    """Return the entries of its folder that a store cannot use. Only an SFTP store can have any."""
    inspect = getattr(store, "obstacles", None)
    found: Sequence[UnusablePath] | Unknown = await inspect() if inspect else ()
    return found


async def digest_of(store: ObjectStore, key: str) -> bytes | Gone | Unknown | None:
    """Return the SHA-256 of an object as the store itself computes it, or None if the store cannot do that."""
    digest = getattr(store, "digest", None)
    found: bytes | Gone | Unknown | None = await digest(key) if digest else None
    return found


def create_nowait(
    store: ObjectStore, key: str, body: bytes, callback: Callable[[CreateResult | Unknown], None]
) -> bool:
    """Start a create without a separate task, if the store supports it. Returns whether it was started.

    ``callback`` receives the answer later, after this function has returned. If False is returned, the caller uses
    `create` instead. A started create cannot be cancelled. Raises nothing.
    """
    start_create = getattr(store, "create_nowait", None)
    return start_create is not None and bool(start_create(key, body, callback))


# Each create's token and answer. An answer of None means that the store did nothing, and the caller uses `create`.
StreamAnswers = list[tuple[int, CreateResult | Unknown | None]]


@dataclass(frozen=True, slots=True)
class StreamListener:
    """The callbacks through which a `CreateStream` reports its answers and the state of its connection.

    The stream's `add` and `flush` call none of them. Times are those of `Clock.monotonic`.
    """

    purpose: str  # the first part of the keys
    answered: Callable[[StreamAnswers, float], None]  # receives new answers and the current time
    connected: Callable[[bool], None]  # receives True when the stream has opened, and False when it has ended
    # Receives the number of creates, their bytes, their duration, the error if they failed, and the current time.
    measured: Callable[[int, int, float, str | None, float], None] = lambda *_: None
    requested: Callable[[], None] = lambda: None  # is called when the GET request that opens the stream was sent


class CreateStream(Protocol):
    """A connection over which many creates of small objects are sent without waiting for each answer.

    Each create has the meaning of `ObjectStore.create`.
    """

    def add(self, token: int, key: str, body: bytes, digest: bytes, now: float) -> bool:
        """Queue a create for the next `flush`. The listener later receives its answer together with ``token``.

        ``digest`` is the SHA-256 of the body. Returns False if the stream cannot take the create. Nothing was done in
        that case, and the caller uses `ObjectStore.create` instead.
        """
        ...

    def flush(self) -> None:
        """Send the queued creates."""
        ...

    def close(self) -> None:
        """End the stream, and release its connection to the store."""


def create_stream(store: ObjectStore, listener: StreamListener) -> CreateStream | None:
    """Return a new stream for small creates, which the caller closes, or None if the store cannot have one."""
    make: Callable[[StreamListener], CreateStream | None] | None = getattr(store, "create_stream", None)
    return None if make is None else make(listener)


async def list_pages(store: ObjectStore, prefix: str, *, after: str = "") -> AsyncIterator[Page | Unknown]:
    """List all objects under ``prefix`` page by page, from those that sort after ``after`` on.

    If the store does not return a page, the last item is Unknown: the listing is incomplete (invariant 7).
    """
    while True:
        page = await store.list(prefix, after=after)
        yield page
        if isinstance(page, Unknown) or page.last or not page.objects:
            return
        after = page.objects[-1].key


async def list_keys(store: ObjectStore, prefix: str) -> set[str] | None:
    """Return all keys under ``prefix``, or None if the store does not return the complete listing."""
    found: set[str] = set()
    async for page in list_pages(store, prefix):
        if isinstance(page, Unknown):
            return None
        found.update(listed.key for listed in page.objects)
    return found


class RefusingStore:
    """An ObjectStore that sends nothing, and answers every request with ``refusal``."""

    def __init__(self, name: str, refusal: Unknown) -> None:
        self.name = name
        self._refusal = refusal

    async def create(self, key: str, body: bytes) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def create_locked(self, key: str, body: bytes, until: datetime) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def lock(self, key: str, until: datetime) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def locked_until(self, key: str) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def write(self, key: str, body: bytes) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def delete(self, keys: Sequence[str]) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def erase(self, key: str) -> Unknown:  # noqa: ARG002
        return self._refusal

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:  # noqa: ARG002
        return self._refusal

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:  # noqa: ARG002
        return self._refusal

    async def close(self) -> None:
        return
