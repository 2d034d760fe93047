"""A store as it was at an earlier time, by the clock that most stores have. Every reader works with it unchanged.

An attacker with the site's keys can delete objects, and can add authentic ones. A store that keeps knows when each
version arrived and when it was deleted, so the view has what `version_as_of` chooses. It has no beacons, and takes no
writes. A store that cannot show that time completely answers only "unknown" (invariant 7).

A bucket cannot list by time, so an attacker can make a listing take any time with later versions and delete markers.
While its pages arrive, the callers' time limits stand still. If two other stores show that time, the callers go on
without the bucket instead.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, cast
from weakref import WeakSet

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import moment as shown
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.bucket_versions import BucketVersions, NoVersions
from threefold.storage.stores.keeping import ATTACK_PAGE, SAME_CLOCK, clock_errors
from threefold.storage.stores.object_version import DELETION_MARGIN, ObjectVersion, version_as_of, with_true_dates
from threefold.storage.stores.store import ABSENT, Gone, ListedObject, Page, RefusingStore, Unknown
from threefold.storage.stores.store_time import seconds_ahead
from threefold.storage.stores.time_limits import LIMITS

if TYPE_CHECKING:
    from threefold.storage.stores.sftp.kept import KeptVersions

T = TypeVar("T")

_NOT_KEPT: Final = ("beacons", "probe")
_LOOK_S: Final = 0.25
LONG_LISTING_S: Final = 10.0
_FLOOD_HINT: Final = "see docs/reference/stores.md#later-versions"


class _View(Protocol):
    """The versions that one store shows as of a time. All methods raise Unavailable."""

    async def complete_since(self) -> datetime | None:
        """Return the earliest time that the store can show, if it tells. Raises NoVersions if it keeps nothing."""
        ...

    async def find(self, key: str) -> ObjectVersion | None:
        """Return the version of one key, or None if the key is absent."""
        ...

    def below(self, folder: str, after: str) -> AsyncGenerator[ObjectVersion]:
        """Yield the versions whose keys begin with ``folder`` and follow ``after``, in the order of their keys."""
        ...

    async def read(self, version: ObjectVersion, start: int, length: int | None) -> bytes:
        """Return up to ``length`` bytes of a version, from ``start`` on."""
        ...

    async def close(self) -> None:
        """Release the connections."""


class _ServerView:
    """The view of a rented server. The server chooses the versions, so one listing has them all.

    ``error_of`` gets the difference of the server's clock from this machine's, and returns by how much it is wrong.
    """

    def __init__(
        self, server: KeptVersions, moment: datetime, error_of: Callable[[timedelta], Awaitable[timedelta]]
    ) -> None:
        self._server = server
        self._error_of = error_of
        self._moment = moment
        self._versions: dict[str, ObjectVersion] = {}
        self._keys: list[str] = []

    async def complete_since(self) -> datetime | None:
        """Load the view, and then ask for the time: what has expired meanwhile shows in the answer."""
        error = await self._error_of((await self._server.status()).clock_offset)
        moment = self._moment + error
        histories = await self._server.histories(
            arrived_before=moment + DELETION_MARGIN, removed_after=moment - DELETION_MARGIN
        )
        chosen = filter(None, (version_as_of(each, moment) for each in histories))
        self._versions = {each.key: each for each in chosen}
        self._keys = sorted(self._versions)
        return (await self._server.status()).complete_since - error

    async def find(self, key: str) -> ObjectVersion | None:
        return self._versions.get(key)

    async def below(self, folder: str, after: str) -> AsyncGenerator[ObjectVersion]:
        for place in range(bisect_right(self._keys, max(folder, after)), len(self._keys)):
            key = self._keys[place]
            if not key.startswith(folder):
                return
            yield self._versions[key]

    async def read(self, version: ObjectVersion, start: int, length: int | None) -> bytes:
        return await self._server.read(version, start=start, length=length)

    async def close(self) -> None:
        await self._server.close()


class _BucketView:
    """The view of a bucket. It can have millions of deleted log entries, so only the needed keys are listed."""

    def __init__(self, config: StoreConfig, moment: datetime) -> None:
        self._bucket = BucketVersions(config, until=moment + DELETION_MARGIN)
        self._moment = moment
        self._known: dict[str, ObjectVersion | None] = {}  # the past does not change

    @property
    def pages(self) -> int:
        return self._bucket.pages

    async def complete_since(self) -> datetime | None:
        return await self._bucket.complete_since()

    async def find(self, key: str) -> ObjectVersion | None:
        if key not in self._known:
            self._known[key] = version_as_of(with_true_dates(await self._bucket.history(key)), self._moment)
        return self._known[key]

    async def below(self, folder: str, after: str) -> AsyncGenerator[ObjectVersion]:
        async with aclosing(self._bucket.walk(folder, after=after, skipped=_is_not_kept)) as histories:
            async for history in histories:
                version = version_as_of(history, self._moment)
                if version:
                    self._known[version.key] = version
                    yield version

    async def read(self, version: ObjectVersion, start: int, length: int | None) -> bytes:
        return await self._bucket.read(version, start=start, length=length)

    async def close(self) -> None:
        return


def _is_not_kept(key: str) -> bool:
    """Decide whether a key or a folder belongs to the beacons or the probes."""
    return key.partition("/")[0] in _NOT_KEPT


async def _first_page(view: _View, folder: str, after: str, limit: int) -> Page:
    """Return the first ``limit`` objects in a folder whose keys follow ``after``."""
    found: list[ListedObject] = []
    async with aclosing(view.below(folder, after)) as versions:
        async for version in versions:
            found.append(ListedObject(version.key, version.size))
            if len(found) == limit:
                return Page(tuple(found), last=False)
    return Page(tuple(found), last=True)


@dataclass(frozen=True, slots=True)
class _Listing:
    """A listing in progress, with the time and the bucket's count of pages at its beginning."""

    task: asyncio.Task[Any]
    began: float
    pages_before: int


_CREATED: Final[WeakSet[PastStore]] = WeakSet()  # their clocks are compared
_SHOWING: Final[WeakSet[PastStore]] = WeakSet()  # the open views of this process that can take a bucket's place
_LONG_ANSWERS: Final[dict[tuple[object, ...], object]] = {}  # a command opens its stores several times


class PastStore(RefusingStore):
    """An ObjectStore that shows a store as of ``moment``, and refuses every change."""

    is_past = True

    def __init__(self, config: StoreConfig, moment: datetime, clock: Clock) -> None:
        """Set up the store without connecting."""
        refusal = Unknown(f"{config.name} is only read, as it was at {shown(moment)}", f"see {ATTACK_PAGE}")
        super().__init__(config.name, refusal)
        self._config = config
        self._moment = moment
        self._clock = clock
        self._view: _View | None = None
        self._opening: asyncio.Task[_View | Unknown] | None = None
        self._listings: dict[tuple[object, ...], _Listing] = {}
        _CREATED.add(self)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read the object as it was, or up to ``length`` bytes from ``start``."""
        view = await self._opened()
        if isinstance(view, Unknown):
            return view
        try:
            version = None if _is_not_kept(key) else await self._listed((key,), lambda: view.find(key))
            return await view.read(version, start, length) if version else ABSENT
        except Unavailable as error:
            _SHOWING.discard(self)
            return Unknown(error.message, error.hint)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """Return one page of the objects that were under ``prefix``, from those whose keys follow ``after``."""
        view = await self._opened()
        if isinstance(view, Unknown):
            return view
        folder = f"{prefix.rstrip('/')}/".lstrip("/")
        try:
            return await self._listed((folder, after, limit), lambda: _first_page(view, folder, after, limit))
        except Unavailable as error:
            return Unknown(error.message, error.hint)

    async def _listed(self, question: tuple[object, ...], ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return what ``ask`` lists. A bucket's listing continues if the caller gives up. Raises Unavailable."""
        view = self._view
        if not isinstance(view, _BucketView):
            return await ask()
        question = (self._config.endpoint, self._config.url, self._moment, *question)
        if question in _LONG_ANSWERS:
            return cast("T", _LONG_ANSWERS[question])
        listing = self._listings.get(question) or self._begin(question, asyncio.create_task(ask()), view)

        while not listing.task.done():
            others = {each.name for each in _SHOWING if each.name != self.name and not each.has_long_listing()}
            is_needed = len(others) < QUORUM
            is_answering = view.pages > listing.pages_before
            if is_answering and not is_needed and self._is_long(listing):
                raise Unavailable(f"{self.name} is still listing its versions", hint=_FLOOD_HINT)
            with LIMITS.paused() if is_needed and is_answering else nullcontext():
                await asyncio.wait([listing.task], timeout=_LOOK_S)
        if listing.task.cancelled():
            raise Unavailable(f"{self.name} was closed")
        return cast("T", listing.task.result())

    def _begin(self, question: tuple[object, ...], task: asyncio.Task[Any], view: _BucketView) -> _Listing:
        """Register a listing until it ends. The answer of a long one is kept."""

        def ended(_: object) -> None:
            del self._listings[question]
            if not task.cancelled() and not task.exception() and self._is_long(listing):
                _LONG_ANSWERS[question] = task.result()

        listing = self._listings[question] = _Listing(task, self._clock.monotonic(), view.pages)
        task.add_done_callback(ended)
        return listing

    def _is_long(self, listing: _Listing) -> bool:
        return self._clock.monotonic() - listing.began > LONG_LISTING_S

    def has_long_listing(self) -> bool:
        """Return whether this store is still listing something after `LONG_LISTING_S`."""
        return any(map(self._is_long, self._listings.values()))

    async def _opened(self) -> _View | Unknown:
        """Return the view. Opening it continues if the caller gives up, and is repeated after a failure."""
        if self._opening is None:
            self._opening = asyncio.create_task(self._open())
        opening = self._opening
        view = await asyncio.shield(opening)
        if isinstance(view, Unknown) and self._opening is opening:
            self._opening = None
        return view

    async def _open(self) -> _View | Unknown:
        """Make sure that the store has everything that it had at the moment."""
        try:
            self._view = self._view or self._new_view()
            since = await self._view.complete_since()
        except NoVersions:
            return Unknown(
                f"{self.name} does not keep deleted objects, so it cannot show an earlier time", f"see {ATTACK_PAGE}"
            )
        except Unavailable as error:
            return Unknown(error.message, error.hint)
        if since and self._moment < since:
            return Unknown(f"{self.name} can show no time before {shown(since)}", "give a later time with --as-of")
        if isinstance(self._view, _BucketView) or await self._view.find("format"):
            _SHOWING.add(self)
        return self._view

    def _new_view(self) -> _View:
        if not self._config.kind.has_keeper:
            return _BucketView(self._config, self._moment)
        from threefold.storage.stores.sftp.kept import KeptVersions  # noqa: PLC0415 (asyncssh is slow to import)

        return _ServerView(KeptVersions(self._config, self._clock), self._moment, self._clock_error)

    async def _clock_error(self, ahead: timedelta) -> timedelta:
        """Return the error of this server's clock, which is ``ahead`` of this machine's. That may be wrong too."""
        if abs(ahead) <= SAME_CLOCK:
            return timedelta()
        configs = {other.name: other._config for other in _CREATED if other._moment == self._moment}  # noqa: SLF001
        others = await seconds_ahead([configs[name] for name in configs.keys() - {self.name}], self._clock)
        clocks = {name: timedelta(seconds=-seconds) for name, seconds in others.items()}
        return clock_errors(clocks | {self.name: ahead}).get(self.name, timedelta())

    async def close(self) -> None:
        """Release the connections."""
        _SHOWING.discard(self)
        if self._opening:
            self._opening.cancel()
        await cancel_and_wait(*(each.task for each in self._listings.values()))
        if self._view:
            await self._view.close()
