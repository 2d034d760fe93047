"""A store at a provider, accessed with obstore: S3 and compatible stores, Google Cloud Storage, Azure Blob Storage.

This class implements invariant 7: an answer is definite only if failures.py says so; everything else is Unknown.
Neither this class nor the client below it retries a create (``max_retries=0`` in clients.py), because a retried create
would find its own object and report "exists". The only exception raised is for an invalid key, which is a bug of the
caller.

Time limits count from the last progress of a request (time_limits.py). Small requests have ``log_timeout``; requests
that move more than a megabyte have ``bulk_timeout``, unless the store falls silent. The size of a read is known when
the response headers arrive, so a read detects an unresponsive store within ``log_timeout``.

On S3 with fixed credentials, creates, small overwrites and polled reads use direct connections (s3_direct.py,
s3_bulk.py). A polled read has ``log_timeout`` whatever its size.

The class uses obstore's async calls, and not its blocking calls in threads. A create of 8 kB then needs less processor
time (measured alternately under uvloop, best of six: 129 instead of 168 µs for single requests, 79 instead of 96 µs
with eight concurrent ones). An async request can also be cancelled at its timeout, while a blocked thread would delay
the requests behind it. This class adds 10 to 20 µs.

HEAD is never used: its 404 has no body, which is needed to distinguish a missing key from a missing bucket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from math import inf
from typing import Any, TypeVar

import obstore
from obstore.store import AzureStore, GCSStore, S3Store

from threefold.kernel.clock import Clock
from threefold.kernel.network.racing import FirewallRefusal
from threefold.storage.line.carrier import announce_ports, is_watched
from threefold.storage.room import INODES_HINT, Room
from threefold.storage.stores.connecting.lookup_timer import LookupTimer
from threefold.storage.stores.failures import RequestFailure, failure_of, not_connected
from threefold.storage.stores.frame_stream import FrameStream
from threefold.storage.stores.http_pool import NO_LENGTH
from threefold.storage.stores.read_turns import ReadTurns
from threefold.storage.stores.s3_bulk import S3BulkCreates
from threefold.storage.stores.s3_direct import DirectS3
from threefold.storage.stores.s3_lock import S3Locks
from threefold.storage.stores.store import (
    ABSENT,
    CreateResult,
    CreateStream,
    Full,
    Gone,
    ListedObject,
    Locked,
    NotLocked,
    Page,
    StreamListener,
    Throttled,
    Unknown,
    Unreadable,
)
from threefold.storage.stores.time_limits import (
    NO_LIMIT_S,
    ONE_FLIGHT_BYTES,
    Carrier,
    Peer,
    any_download,
    any_small,
    sending,
)

_LOCK_REFUSED = frozenset({400, 403, 501})
# The statuses that remain after the client library has followed a redirect without a signature. 0: not reachable.
_MAYBE_REDIRECTED = frozenset({0, 400, 403})
_EXPLANATION_VALID_S = 60.0  # the explanation of a refusal is reused for this time
SMALL = 1 << 20  # bytes
_SMALL_READ = "format"  # an object that every log has; "absent" also shows that the store works
_POLLED = ("beacons/", "switches/", "epochs/", "members/", _SMALL_READ)  # small objects that are read often
_FALLBACK_S = 600.0
_PAGE = 1000  # objects in one listing response of S3 and GCS
_PAGE_AZURE = 5000
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Clients:
    """The network clients for one address of a store.

    ``client`` is obstore's. The other three exist only for S3 with fixed credentials: ``direct`` sends small requests,
    ``locks`` those for retention locks, and ``bulk`` large creates. Without them, ``peer`` describes the server.
    ``lookups`` measures the lookups of the server's name.
    """

    client: S3Store | GCSStore | AzureStore
    direct: DirectS3 | None = None
    locks: S3Locks | None = None
    bulk: S3BulkCreates | None = None
    peer: Peer = field(default_factory=Peer)
    lookups: LookupTimer = field(default_factory=lambda: LookupTimer(""))


class RemoteStore:
    """An ObjectStore that uses ``clients`` and adds ``prefix`` to every key.

    Until the store has answered once, ``redirected`` is called after a refusal. It returns clients for another address,
    or an explanation of the failure. Polled reads and overwrites use the direct connections after that first answer.
    """

    def __init__(
        self,
        name: str,
        clients: Clients,
        *,
        prefix: str,
        log_timeout: float,
        bulk_timeout: float,
        clock: Clock,
        redirected: Callable[[RequestFailure], Awaitable[Clients | RequestFailure]] | None = None,
    ) -> None:
        """Set up the store ``name`` without sending a request.

        ``log_timeout`` is the time limit in seconds for small requests, and ``bulk_timeout`` that for large transfers,
        listings and deletions.
        """
        self._redirected = redirected
        self._to_close: list[DirectS3 | None] = []
        self._fallback_until = -inf
        self._answered = False
        self._refusal: tuple[float, RequestFailure, RequestFailure] | None = None  # time, failure, explained failure
        self._name = name
        self._root = f"{prefix}/" if prefix else ""
        self._log_timeout = log_timeout
        self._bulk_timeout = bulk_timeout
        self._clock = clock
        self._page = _PAGE_AZURE if isinstance(clients.client, AzureStore) else _PAGE
        self._reads = ReadTurns()
        self._use(clients)

    def _use(self, clients: Clients) -> None:
        """Send all further requests with these clients."""
        self._client = clients.client
        self._direct = clients.direct
        self._locks = clients.locks
        self._bulk = clients.bulk
        self._lookups = clients.lookups
        self._peer = clients.peer if clients.direct is None else clients.direct.pool.peer
        key = f"{self._root}{_SMALL_READ}"
        self._peer.answers = partial(_responds, clients.client, self._peer.ports, key, self._log_timeout)
        self._to_close.append(clients.direct)

    @property
    def name(self) -> str:
        return self._name

    @property
    def room(self) -> Room | None:
        """Return the room that the server has last reported on a direct connection."""
        return self._direct.pool.room if self._direct else None

    @property
    def reconnections(self) -> int:
        """Return how often the server may have been restarted. obstore hides its connections, so its failures count."""
        return self._peer.reconnections

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        """Create the object unless it exists, and return CREATED, EXISTS or Unknown.

        The request is sent a second time only if the bucket turns out to have another address.
        """
        failure = await self._create(key, body)
        if failure is not None and not failure.exists:
            explained = await self._resolve_redirect(failure)
            failure = await self._create(key, body) if explained is None else explained
        return self._create_answer(failure)

    async def _create(self, key: str, body: bytes) -> RequestFailure | None:
        """Send one create with the client that suits the size of the body. Returns None if it created the object."""
        if self._direct is not None and len(body) <= SMALL and not is_watched():
            return await self._direct.create(f"{self._root}{key}", body, self._log_timeout)
        if self._direct is not None and self._bulk is not None:
            request = self._bulk.create(f"{self._root}{key}", body, self._log_timeout)
            return await self._ask_once(self._timeout_for(len(body)), request, sent=len(body))
        announce_ports(self._peer.ports)
        return await self._put(key, body, "create")

    def create_nowait(self, key: str, body: bytes, callback: Callable[[CreateResult | Unknown], None]) -> bool:
        """Start the create of a small object without a task, and return whether it was started.

        This needs an idle direct connection. ``callback`` receives the answer later.
        """
        if self._direct is None or len(body) > SMALL:
            return False
        path = f"{self._root}{key}"
        return self._direct.create_nowait(
            path, body, self._log_timeout, lambda failure: callback(self._create_answer(failure))
        )

    def create_stream(self, listener: StreamListener) -> CreateStream:
        """Return a new stream for small creates. The stream connects only to Threefold's own storage server."""
        return FrameStream(
            self._name, lambda: self._direct, listener, root=self._root, timeout_s=self._log_timeout, clock=self._clock
        )

    def _create_answer(self, failure: RequestFailure | None) -> CreateResult | Unknown:
        """Convert the result of a create request to the store's answer. A ``failure`` of None means success.

        After a redirect, the direct connections are given up, because they lead to the wrong address.
        """
        if failure is None:
            return CreateResult.CREATED
        if 300 <= failure.status < 400:
            self._direct = None
            self._answered = False  # the next request determines the bucket's address
        if failure.exists:
            return CreateResult.EXISTS
        return self._unknown(failure)  # never "not created": the request may have taken effect (invariant 7)

    async def create_locked(self, key: str, body: bytes, until: datetime) -> CreateResult | Unknown:
        """Create the object with a retention lock. Returns NotLocked if the store or its settings allow no lock."""
        if self._locks is None:
            return self._cannot_lock()
        announce_ports(self._peer.ports)
        seconds = self._timeout_for(len(body))
        failure = await self._ask_once(
            seconds, self._locks.create(f"{self._root}{key}", body, until, NO_LIMIT_S), sent=len(body)
        )
        if failure is None:
            return CreateResult.CREATED
        return CreateResult.EXISTS if failure.exists else self._lock_answer(failure)

    async def lock(self, key: str, until: datetime) -> None | Unknown:
        """Put a retention lock on an existing object, or extend its lock. Returns None on success."""
        if self._locks is None:
            return self._cannot_lock()
        failure = await self._locks.lock(f"{self._root}{key}", until, self._log_timeout)
        return None if failure is None else self._lock_answer(failure)

    async def locked_until(self, key: str) -> datetime | None | Unknown:
        """Return the time when the object's retention lock ends.

        Returns None if the object has no lock or does not exist, and if the store's settings allow no locks.
        """
        if self._locks is None:
            return None
        answer = await self._locks.locked_until(f"{self._root}{key}", self._log_timeout)
        return self._lock_answer(answer) if isinstance(answer, RequestFailure) else answer

    def _cannot_lock(self) -> NotLocked:
        """Return the answer to a request for a retention lock when the store has no client for locks."""
        return NotLocked(f"{self._name} does not support retention locks with these settings")

    def _lock_answer(self, failure: RequestFailure) -> Unknown:
        """Convert a failed request about a retention lock to NotLocked if the store refused it, else to Unknown."""
        if failure.status in _LOCK_REFUSED and not failure.full:
            return NotLocked(f"{self._name} {failure.reason}", failure.hint)
        return self._unknown(failure)

    async def write(self, key: str, body: bytes) -> None | Unknown:
        """Create or overwrite the object. Returns None on success."""
        direct = self._for_polling() if len(body) <= SMALL else None
        if direct:
            failure = await direct.write(f"{self._root}{key}", body, self._log_timeout)
            if failure is None:
                return None
            if not self._falls_back(failure):
                return self._unknown(failure)
        failure = await self._put(key, body, "overwrite")
        return None if failure is None else self._unknown(failure)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read the object, or up to ``length`` bytes from ``start``. Returns ABSENT if it definitely does not exist.

        A range that starts past the end of the object returns no bytes.
        """
        is_poll = (start, length) == (0, None) and key.startswith(_POLLED)
        direct = self._for_polling() if is_poll else None
        if direct:
            whole = await direct.read(f"{self._root}{key}", self._log_timeout)
            if isinstance(whole, bytes):
                return whole
            if not self._falls_back(whole):
                return ABSENT if whole.absent else self._unknown(whole)
        async with self._reads.turn():
            return await self._get(key, start, length)

    async def _get(self, key: str, start: int, length: int | None) -> bytes | Gone | Unknown:
        """Read with obstore. The arguments and the answers are those of `read`."""
        # HTTP has no empty range. So for length 0 one byte is read, to find out whether the object exists.
        end = None if length is None else start + max(length, 1)
        wanted: Any = None
        if end:
            wanted = {"range": (start, end)}
        elif start:
            wanted = {"range": {"offset": start}}
        answer = await self._send(
            self._log_timeout, lambda: obstore.get_async(self._client, f"{self._root}{key}", options=wanted)
        )
        if isinstance(answer, RequestFailure):
            if answer.past_the_end:
                return b""
            return ABSENT if answer.absent else self._unknown(answer)
        first, last = answer.range
        carrier = any_download if last - first > ONE_FLIGHT_BYTES else any_small
        body = await self._ask_once(self._timeout_for(last - first), answer.bytes_async(), carrier)
        return self._unknown(body) if isinstance(body, RequestFailure) else bytes(body)[:length]

    def _for_polling(self) -> DirectS3 | None:
        """Return the direct client for frequent small reads and overwrites, or None if obstore has to send them.

        obstore sends them until the store has answered once, and for `_FALLBACK_S` after `_falls_back` was true.
        """
        if self._answered and self._clock.monotonic() >= self._fallback_until:
            return self._direct
        return None

    def _falls_back(self, failure: RequestFailure) -> bool:
        """Decide whether obstore has to repeat a request that failed on a direct connection.

        That is so after a redirect or a response without a length, which only obstore handles. obstore then also sends
        the polling requests of the next `_FALLBACK_S`.
        """
        if failure != NO_LENGTH and not 300 <= failure.status < 400:
            return False
        self._fallback_until = self._clock.monotonic() + _FALLBACK_S
        return True

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """Return one page of the objects under ``prefix`` whose keys follow ``after``, or the failure."""
        page = await self._send(self._bulk_timeout, lambda: self._list(prefix, after, limit), any_download)
        return self._unknown(page) if isinstance(page, RequestFailure) else page

    async def delete(self, keys: Sequence[str]) -> None | Locked | Unknown:
        """Delete the objects, and ignore those that are missing. Returns None on success.

        If the objects have to be deleted one by one, the first answer that is Locked or Unknown is returned.
        """
        if not keys:
            return None
        paths = [f"{self._root}{key}" for key in keys]
        failure = await self._send(self._bulk_timeout, lambda: obstore.delete_async(self._client, paths))
        if not isinstance(failure, RequestFailure):
            return None
        # Azure and GCS report an error for a missing key, without the results for the other keys. With retention locks,
        # one locked key can make the request fail. So delete the keys one by one.
        if len(keys) > 1 and (failure.absent or self._locks is not None):
            answers = [await self.delete([key]) for key in keys]
            return next((answer for answer in answers if answer is not None), None)
        return None if failure.absent else await self._delete_answer(keys[0], failure)

    async def erase(self, key: str) -> None | Locked | Unknown:
        """Delete the object permanently: in a versioned S3 bucket, remove its current version."""
        if self._locks is None:
            return await self.delete([key])
        version = await self._locks.version(f"{self._root}{key}", self._log_timeout)
        if isinstance(version, RequestFailure):
            return self._unknown(version)
        failure = await self._locks.delete_version(f"{self._root}{key}", version, self._log_timeout)
        return None if failure is None else await self._delete_answer(key, failure, version)

    async def _delete_answer(self, key: str, failure: RequestFailure, version: str = "") -> Locked | Unknown:
        """Return the answer to a failed delete: Locked if the store reports a lock on the object, else Unknown."""
        if self._locks is not None and (failure.status == 403 or "AccessDenied" in failure.reason):
            until = await self.locked_until(key)
            if isinstance(until, datetime) and until > self._locks.clock.now():
                return Locked(key, until, version)
        return self._unknown(failure)

    async def close(self) -> None:
        """Close the direct connections. obstore closes its own when the client is garbage-collected."""
        self._lookups.close()
        for direct in filter(None, self._to_close):
            await direct.close()
        if self._bulk is not None:
            self._bulk.close()

    async def _put(self, key: str, body: bytes, mode: Any) -> RequestFailure | None:
        """Upload the object with obstore, and return None on success. ``mode`` is "create" or "overwrite"."""

        def put() -> Awaitable[Any]:
            """Start the upload as one request, because a bucket may deny parts. A redirect calls this again."""
            return obstore.put_async(self._client, f"{self._root}{key}", body, mode=mode, use_multipart=False)

        answer = await self._send(self._timeout_for(len(body)), put, sent=len(body))
        return answer if isinstance(answer, RequestFailure) else None

    async def _list(self, prefix: str, after: str, limit: int) -> Page:
        """List one page. Stops when it is full: checking whether more objects follow would cost another request.

        The objects are filtered and sorted here, because one server ignores ``offset``, and S3 directory buckets do not
        sort.
        """
        under = f"{self._root}{prefix}".rstrip("/")
        offset = f"{self._root}{after}" if after else None
        stream = obstore.list(self._client, under, offset=offset)
        found: list[ListedObject] = []
        in_order = True
        came = 0
        ended = False
        while True:
            # Each response is small, so the short timeout applies.
            async with self._peer.limit(self._log_timeout, any_download):
                batch = await anext(stream, None)
            if batch is None:
                ended = True
                break
            came += len(batch)
            for meta in batch:
                key = meta["path"][len(self._root) :]
                if key > after:
                    in_order = in_order and (not found or found[-1].key < key)
                    found.append(ListedObject(key, meta["size"]))
            if in_order and len(found) >= limit:
                break
        found.sort(key=lambda listed: listed.key)
        requests = max(-(-came // self._page), 1)  # rounded up
        return Page(tuple(found[:limit]), last=ended and len(found) <= limit, requests=requests)

    async def _send(
        self, seconds: float, request: Callable[[], Awaitable[T]], carrier: Carrier | None = None, *, sent: int = 0
    ) -> T | RequestFailure:
        """Send a request. If it was redirected, send it to the new address: a redirected request has had no effect."""
        now = self._clock.monotonic()
        if self._direct is not None and now < self._direct.pool.dialer.paused_until:
            await self._clock.sleep(0)  # a caller that repeats its request must not block the event loop
            return not_connected(FirewallRefusal())  # obstore's attempts would prolong the ban
        self._lookups.measure_if_due(now)
        answer = await self._ask_once(seconds, request(), carrier, sent=sent)
        if not isinstance(answer, RequestFailure) or answer.absent or answer.exists:
            self._answered = True
            return answer
        explained = await self._resolve_redirect(answer)
        if explained is not None:
            return explained
        return await self._ask_once(seconds, request(), carrier, sent=sent)

    async def _resolve_redirect(self, failure: RequestFailure) -> RequestFailure | None:
        """Find out whether a request failed because the bucket has another address, and switch to that address.

        Returns None after a switch, so that the caller repeats the request. Otherwise returns the failure, if possible
        with a better explanation.
        """
        redirect = 300 <= failure.status < 400
        suspect = redirect or (not self._answered and failure.status in _MAYBE_REDIRECTED)
        if not suspect or failure.silent or self._redirected is None:
            return failure
        now = asyncio.get_running_loop().time()
        if self._refusal is not None and self._refusal[1] == failure and now - self._refusal[0] < _EXPLANATION_VALID_S:
            return self._refusal[2]
        found = await self._redirected(failure)
        if isinstance(found, RequestFailure):
            self._refusal = now, failure, found
            return found
        self._use(found)
        return None

    async def _ask_once(
        self, seconds: float, request: Awaitable[T], carrier: Carrier | None = None, *, sent: int = 0
    ) -> T | RequestFailure:
        """Wait for one request, which sends ``sent`` bytes, and return its result or a Failure instead of an exception.

        The request may be without progress for ``seconds``. If that is longer than ``log_timeout``, it also ends when
        the store falls silent. A download needs a ``carrier``.
        """
        try:
            async with self._peer.limit(seconds, carrier or sending(sent), sent, watched=seconds > self._log_timeout):
                answer: T | RequestFailure = await request
        except Exception as error:  # noqa: BLE001 (every error of the client is an answer)
            answer = failure_of(error)
        if not isinstance(answer, RequestFailure) or answer.status:
            self._peer.heard_at = asyncio.get_running_loop().time()
        else:
            self._peer.reconnections += 1
        return answer

    def _timeout_for(self, size: int) -> float:
        """Return the time limit in seconds for a request that transfers ``size`` bytes."""
        return self._log_timeout if size <= SMALL else self._bulk_timeout

    def _unknown(self, failure: RequestFailure) -> Unknown:
        """Convert a failure to the answer Unknown, or one of its subtypes, with the store's name."""
        if failure.full and self.room and self.room.has_no_inodes:
            return Full(f"{self._name} has a full disk: its inodes are used up", INODES_HINT)
        if failure.full:
            return Full(f"{self._name} {failure.reason}", failure.hint)
        kind = Unknown
        if failure.damaged:
            kind = Unreadable
        elif failure.throttled:
            kind = Throttled
        return kind(f"{self._name} {failure.reason}", failure.hint, cause=failure.cause, status=failure.status)


async def _responds(client: S3Store | GCSStore | AzureStore, ports: Collection[int], key: str, seconds: float) -> bool:
    """Return whether a store still responds to a read of one byte, even with an error, during a long transfer."""
    try:
        async with Peer(ports).limit(seconds):
            answer = await obstore.get_async(client, key, options={"range": (0, 1)})
            await answer.bytes_async()  # so that the connection can be reused
    except Exception as error:  # noqa: BLE001 (every error of the client is an answer)
        return not failure_of(error).unreachable
    return True
