"""Reads the log in the background when a switch becomes likely, so that the switch reads only the end of the log."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.leader_change import prepare_resume
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S, Extent, read_extent
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import read_store_statuses
from threefold.storage.stores.store import ObjectStore

_FINISH_TIMEOUT_S: Final = 1.0


class ReadAhead:
    """Reads the log's entries into ``cache`` each time that a switch becomes likely.

    It writes nothing to the stores.
    """

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        cache: EntryCache,
        *,
        leads: bool = False,
    ) -> None:
        """Prepare the reads.

        With ``leads``, this process leads after the switch, and so needs the newest segment too.
        """
        self._leads = leads
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._cache = cache
        self._task: asyncio.Task[None] | None = None
        self._due = True

    def update(self, *, switch_likely: bool) -> None:
        """Start reading the log in the background if a switch has just become likely.

        Call it regularly: it also frees cached entries that have expired.
        """
        self._cache.expire(self._clock.monotonic())
        if not switch_likely:
            self._due = True
        elif self._due and (self._task is None or self._task.done()):
            self._due = False
            self._task = asyncio.create_task(self._read())

    async def finish(self) -> None:
        """Wait briefly for a read in progress, whose requests a take-over would repeat, and then cancel it."""
        if self._task is not None:
            await asyncio.wait({self._task}, timeout=_FINISH_TIMEOUT_S)
        await self.stop()

    async def stop(self) -> None:
        """Cancel the background read of the log, if one is running."""
        task, self._task = self._task, None
        if task is not None:
            await cancel_and_wait(task)

    async def _read(self) -> None:
        """Read the log into the cache, and ignore errors."""
        with suppress(ThreefoldError):  # the take-over reads the log itself, and reports the error
            extent = await read_extent(self._stores, self._keyring, self._clock, hurried=True, cache=self._cache)
            if self._leads:
                await self._check_segment(extent)

    async def _check_segment(self, extent: Extent) -> None:
        """Note in the cache whether the log's newest segment is on two stores, which a new leader has to know."""
        driver = Driver(self._stores, self._clock)
        members = (await driver.run(read_store_statuses(extent.stores))).members
        incarnations = {name: each.incarnation for name, each in members.items()}
        settled = self._cache.entries(incarnations, self._clock.monotonic())
        scope = Scope(tuple(members), Codec(self._keyring, extent.format.log), self._clock.new_id(), settled=settled)
        await driver.run(prepare_resume(scope, extent.found), timeout_s=READ_TIMEOUT_S)
