"""A store as it was at an earlier time, by its own clock. Every reader works with it unchanged.

An attacker with the site's keys can delete objects, and can add authentic ones. A store that keeps knows when each
version arrived and when it was deleted, so the view has what `version_as_of` chooses. It has no beacons, and takes no
writes. A store that cannot show that time completely answers only "unknown" (invariant 7).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncGenerator
from contextlib import aclosing
from datetime import datetime
from typing import TYPE_CHECKING, Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.words import moment as shown
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.bucket_versions import BucketVersions, NoVersions
from threefold.storage.stores.keeping import ATTACK_PAGE
from threefold.storage.stores.object_version import DELETION_MARGIN, ObjectVersion, version_as_of
from threefold.storage.stores.store import ABSENT, Gone, ListedObject, Page, RefusingStore, Unknown

if TYPE_CHECKING:
    from threefold.storage.stores.sftp.kept import KeptVersions

_NOT_KEPT: Final = ("beacons", "probe")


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
    """The view of a rented server. The server chooses the versions, so one listing has them all."""

    def __init__(self, server: KeptVersions, moment: datetime) -> None:
        self._server = server
        self._moment = moment
        self._versions: dict[str, ObjectVersion] = {}
        self._keys: list[str] = []

    async def complete_since(self) -> datetime | None:
        """Load the view, and then ask for the time: what has expired meanwhile shows in the answer."""
        moment = self._moment
        histories = await self._server.histories(
            arrived_before=moment + DELETION_MARGIN, removed_after=moment - DELETION_MARGIN
        )
        chosen = filter(None, (version_as_of(each, moment) for each in histories))
        self._versions = {each.key: each for each in chosen}
        self._keys = sorted(self._versions)
        return (await self._server.status()).complete_since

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

    def __init__(self, bucket: BucketVersions, moment: datetime) -> None:
        self._bucket = bucket
        self._moment = moment
        self._known: dict[str, ObjectVersion | None] = {}  # the past does not change

    async def complete_since(self) -> datetime | None:
        return await self._bucket.complete_since()

    async def find(self, key: str) -> ObjectVersion | None:
        if key not in self._known:
            self._known[key] = version_as_of(await self._bucket.history(key), self._moment)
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

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        """Read the object as it was, or up to ``length`` bytes from ``start``."""
        view = await self._opened()
        if isinstance(view, Unknown):
            return view
        try:
            version = None if _is_not_kept(key) else await view.find(key)
            return await view.read(version, start, length) if version else ABSENT
        except Unavailable as error:
            return Unknown(error.message, error.hint)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        """Return one page of the objects that were under ``prefix``, from those whose keys follow ``after``."""
        view = await self._opened()
        if isinstance(view, Unknown):
            return view
        found: list[ListedObject] = []
        try:
            async with aclosing(view.below(f"{prefix.rstrip('/')}/".lstrip("/"), after)) as versions:
                async for version in versions:
                    found.append(ListedObject(version.key, version.size))
                    if len(found) == limit:
                        return Page(tuple(found), last=False)
        except Unavailable as error:
            return Unknown(error.message, error.hint)
        return Page(tuple(found), last=True)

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
        return self._view

    def _new_view(self) -> _View:
        if not self._config.kind.has_keeper:
            return _BucketView(BucketVersions(self._config), self._moment)
        from threefold.storage.stores.sftp.kept import KeptVersions  # noqa: PLC0415 (asyncssh is slow to import)

        return _ServerView(KeptVersions(self._config, self._clock), self._moment)

    async def close(self) -> None:
        """Release the connections."""
        if self._opening:
            self._opening.cancel()
        if self._view:
            await self._view.close()
