"""Finds the right version of one key, and makes it the current one. It records each change and each failure."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, ThreefoldError, UnknownMasterKey
from threefold.kernel.output.progress import Progress
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.recover.attack.unhide.authenticity import MAY_BE_PLAIN_TEXT, verify
from threefold.recover.attack.unhide.version_rules import Authentic, contents
from threefold.storage.stores.bucket_versions import BucketVersions, RequestFailed
from threefold.storage.stores.object_version import History, ObjectVersion
from threefold.storage.vault import manifest

_MAX_CONCURRENT_KEYS: Final = 6
_MAX_FAILURES: Final = 12  # then the store is given up for this run
_MAX_BYTES: Final = 80 * 2**20  # a document has at most 64 MiB
_MAX_MANIFEST_BYTES: Final = 2**30


@dataclass(slots=True)
class StoreOutcome:
    """What was done on one store, or in a dry run what would be done."""

    name: str
    restored: list[str] = field(default_factory=list)
    restored_bytes: int = 0
    hidden: list[str] = field(default_factory=list)  # keys that are not Threefold's, and got a delete marker
    unverified: list[str] = field(default_factory=list)  # keys under a master key that the keyring may lack
    unreadable: list[str] = field(default_factory=list)  # keys with an unreadable version, and no authentic one
    failed: dict[str, str] = field(default_factory=dict)  # key → reason
    notes: list[str] = field(default_factory=list)
    nothing_to_do: str = ""  # why the store cannot hide objects
    error: ThreefoldError | None = None  # the first one


class KeyRepair:
    """Verifies, restores and hides the versions of single object keys on one store.

    ``may_lack_keys`` says that a wrapped key names a master key that is not known.
    """

    def __init__(
        self,
        bucket: BucketVersions,
        keyring: Keyring,
        progress: Progress,
        *,
        since: datetime | None,
        dry_run: bool,
        may_lack_keys: bool,
    ) -> None:
        self.outcome = StoreOutcome(bucket.name)
        self._bucket = bucket
        self._keyring = keyring
        self._progress = progress
        self._dry_run = dry_run
        self._may_lack_keys = may_lack_keys
        self._since = since
        self._failures = 0
        self._readable: set[str] = set()  # the keys of which a version was read

    @property
    def is_complete(self) -> bool:
        """Return whether every object so far is visible: no step has failed, and no key is unverified."""
        return not self._failures and not self.outcome.unverified

    async def each(self, histories: Iterable[History], step: Callable[[History], Awaitable[object]]) -> None:
        """Run ``step`` for several keys in parallel, and record failures. Raises RequestFailed after too many."""
        waiting = iter(histories)

        async def work() -> None:
            """Take keys from the shared queue and run the step for each, until none is left."""
            for history in waiting:
                try:
                    await step(history)
                except RequestFailed as error:
                    self._record(history[0].key, error)
                    self._failures += 1
                    if self._failures >= _MAX_FAILURES:
                        raise
                self._progress.advance(1)

        workers = [asyncio.create_task(work()) for _ in range(_MAX_CONCURRENT_KEYS)]
        try:
            await asyncio.gather(*workers)
        finally:
            await cancel_and_wait(*workers)

    async def repair(self, history: History) -> Authentic | None:
        """Make the oldest authentic version the current one, and return it. Without one, hide the key."""
        found = await self.first_authentic(contents(history))
        await (self.hide(history) if found is None else self.show(found, history))
        return found

    async def keep_deleted(self, history: History) -> None:
        """Leave an object deleted that Threefold has deleted. An authentic copy of it does no harm, and stays."""
        if await self.first_authentic(contents(history[-1:])) is None:
            await self.hide(history)

    async def first_authentic(self, versions: Iterable[ObjectVersion]) -> Authentic | None:
        """Return the first of these versions of one key that passes its verification, or None.

        A reply that was damaged in transit must neither hide an intact object, nor become its current version. So each
        reply that is not authenticated is confirmed by a second read. Raises RequestFailed.
        """
        unverified = unreadable = ""
        for version in versions:
            if version.size > (_MAX_MANIFEST_BYTES if version.key.startswith(manifest.PREFIX) else _MAX_BYTES):
                continue
            if (body := await self.read(version)) is None:
                unreadable = version.key
                continue
            try:
                await asyncio.to_thread(verify, version.key, body, self._keyring)
            except UnknownMasterKey:
                unverified = version.key
                await self._bucket.confirm(version, body)
            except (Damaged, RecursionError):
                await self._bucket.confirm(version, body)
            else:
                if version.key.startswith(MAY_BE_PLAIN_TEXT):
                    await self._bucket.confirm(version, body)
                return Authentic(version, body)
        if unverified and self._may_lack_keys and unverified not in self.outcome.unverified:
            self.outcome.unverified.append(unverified)
        if unreadable and unreadable not in self._readable and unreadable not in self.outcome.unreadable:
            self.outcome.unreadable.append(unreadable)
        return None

    async def read(self, version: ObjectVersion, *, length: int | None = None) -> bytes | None:
        """Return the bytes of a version, or None if its writer has made it unreadable. Raises RequestFailed.

        A denied read counts as unreadable only if the key has a readable version, or the version is from ``since`` on.
        """
        try:
            body = await self._bucket.read(version, length=length)
        except RequestFailed as error:
            is_late = self._since is not None and version.at >= self._since
            if error.is_unreadable or (error.is_denied and (is_late or version.key in self._readable)):
                return None
            raise
        self._readable.add(version.key)
        return body

    async def show(self, found: Authentic, history: History) -> None:
        """Make the version ``found`` current by copying it to the top, unless the current one has its bytes."""
        current, body = history[-1], found.body
        may_be_equal = not current.is_marker and current.size == len(body)
        if current == found.version or (may_be_equal and await self.read(current) == body):
            return
        if not self._dry_run:
            await self._bucket.put_on_top(current.key, body, replaces=not current.is_marker)
        self.outcome.restored.append(current.key)
        self.outcome.restored_bytes += len(body)

    async def hide(self, history: History) -> None:
        """Put a delete marker on the key. A failure is recorded, and does not keep other objects hidden."""
        current = history[-1]
        if current.is_marker or current.key in self.outcome.unverified:
            return
        try:
            if not self._dry_run:
                await self._bucket.hide(current.key)
        except RequestFailed as error:
            self._record(current.key, error)
        else:
            self.outcome.hidden.append(current.key)

    def _record(self, key: str, error: RequestFailed) -> None:
        """Add a failed request for ``key`` to the store's outcome."""
        self.outcome.failed[key] = error.message
        self.outcome.error = self.outcome.error or error
