"""Stores the *bulk* of a round: large or many changes, for which commits wait as long as `max_wait` allows.

Without `max_wait`, commits wait for all of it. With it, the rest moves to the backlog shortly before the guard would
stand in, or as soon as the line's measured rate shows that it cannot arrive in time. The waiting commits then return
with their rows protected, and the set is not "protected" until the backlog is stored.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from math import inf
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.files.sources.path_changes import ENTRY_FILES, PathChange
from threefold.protect.files.storing.batch import Batch, ReadContext
from threefold.protect.files.storing.change_intake import ChangeBacklog
from threefold.protect.files.storing.recorder import JournalRecorder
from threefold.protect.files.watching.observer import ProtectedSet
from threefold.storage.line.sharing import the_line
from threefold.storage.stores.copy_order import awaited_bytes, quorum_rate
from threefold.storage.vault.uploads import Uploads

_WAITED_SHARE: Final = 0.8  # of `max_wait`; the rest is for the entry that names the files which are not stored
_MIN_SHARE: Final = 0.05  # of `max_wait`, which a bulk gets also behind another one
_MEASURED_S: Final = 3.0  # after this time, the line's rate is that of the bulk
_REVIEW_S: Final = 0.1
_ENTRY_S: Final = 5.0  # of uploading for one entry: what no entry has is sent again after the time is up
_ENTRY_BYTES: Final = (4 * 2**20, 64 * 2**20)

# Reads changes into a batch and sends its entry. Returns the changes to read again.
StoreEntry = Callable[[Batch, Sequence[PathChange], Uploads], Awaitable[list[PathChange]]]


class BulkUpload:
    """Stores the queue ``changes``, the smallest files first, or moves them to the ``backlog`` when the time is up."""

    def __init__(self, protected: ProtectedSet, backlog: ChangeBacklog) -> None:
        self.changes = ChangeBacklog(smallest_first=True)
        self._set = protected
        self._clock = protected.stores.clock
        self._backlog = backlog
        self._arrivals: deque[tuple[int, float]] = deque()  # the positions that wait, each with its time
        self._stack = AsyncExitStack()
        self._uploads: Uploads | None = None
        self._taken: Sequence[PathChange] = ()
        self._batch: Batch | None = None
        self._sent_before = 0  # by the uploads, when the batch began
        self._is_first_entry = True
        self._has_vanished = False

    def arrived(self, position: int) -> None:
        """Note that commits up to this WAL position may be waiting from now on."""
        now = self._clock.monotonic()
        if not self._arrivals or (position > self._arrivals[-1][0] and now - self._arrivals[-1][1] >= _REVIEW_S):
            self._arrivals.append((position, now))

    def released(self, position: int) -> None:
        """Note that the commits up to this WAL position wait for no further file."""
        while self._arrivals and self._arrivals[0][0] <= position:
            self._arrivals.popleft()

    async def close(self) -> None:
        """Cancel the unfinished uploads, and discard the queue."""
        await self._stack.aclose()
        self.changes.close()

    async def store(self, recorder: JournalRecorder, reading: ReadContext, store_entry: StoreEntry) -> bool:
        """Empty the queue, and return whether a file has vanished before it was read. Raises as ``store_entry``."""
        began = self._clock.monotonic()
        self._is_first_entry = True
        self._has_vanished = False
        storing = asyncio.create_task(self._store_entries(recorder, reading, store_entry))
        try:
            while not storing.done() and not self._is_too_late(began):
                await asyncio.wait([storing], timeout=_REVIEW_S)
        finally:
            await cancel_and_wait(storing)
        if storing.cancelled():
            await self._stack.aclose()  # leaves the line to the next commits
            self._uploads = None
            await asyncio.to_thread(self._move_to_backlog)
        else:
            storing.result()
        return self._has_vanished

    async def _store_entries(self, recorder: JournalRecorder, reading: ReadContext, store_entry: StoreEntry) -> None:
        stores = self._set.stores
        if self._uploads is None:
            self._uploads = stores.uploads(awaited=True)
            self._stack.push_async_exit(self._uploads)
        min_bytes, max_bytes = _ENTRY_BYTES
        while self.changes.files:
            size = min(max(quorum_rate(stores.stores.values()) * _ENTRY_S, min_bytes), max_bytes)
            self._taken = self.changes.take(ENTRY_FILES, int(size))
            self._sent_before = self._uploads.bytes
            with recorder.batch(reading, self._uploads) as self._batch:
                again = await store_entry(self._batch, self._taken, self._uploads)
            self._has_vanished |= self._batch.vanished
            self.changes.done(self._taken)
            self._taken = ()
            self.changes.add(again)
            self._is_first_entry = False
        self._batch = None

    def _move_to_backlog(self) -> None:
        """Move the changes that no entry has to the backlog. Blocks."""
        while self.changes.files:
            self._backlog.add(self._taken)
            self.changes.done(self._taken)
            self._taken = self.changes.take(ENTRY_FILES, 2**62)

    def _is_too_late(self, began: float) -> bool:
        """Decide whether a commit would wait for too long, if the bulk that has begun at ``began`` went on."""
        limit_s = self._set.max_wait_s
        now = self._clock.monotonic()
        if limit_s == inf or not self._arrivals or now - began < _MIN_SHARE * limit_s:
            return False
        _, waiting_since = self._arrivals[0]
        left_s = waiting_since + _WAITED_SHARE * limit_s - now
        rate = the_line().rate
        is_measured = rate > 0 and now - began >= _MEASURED_S
        return left_s <= 0 or (is_measured and self._bytes_to_send() > rate * left_s)

    def _bytes_to_send(self) -> float:
        """Estimate what has yet to cross the line. The first entry has the smallest files, and is judged alone.

        The part that was read shows how much of the rest is compressed away, or is in the stores already.
        """
        batch = self._batch
        if batch is None or self._uploads is None or not batch.read_bytes:
            return 0
        size = sum(max(change.size, 0) for change in self._taken) if self._is_first_entry else self.changes.size
        new_share = (self._uploads.bytes - self._sent_before) / batch.read_bytes
        unread = max(size - batch.read_bytes, 0)
        return awaited_bytes(self._set.stores.stores.values()) + QUORUM * new_share * unread
