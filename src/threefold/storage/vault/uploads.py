"""Uploads immutable objects to three stores, and continues as soon as two have them.

An object counts as stored when it is on two stores. The third copy continues in the background. At most ``in_memory``
objects are kept in memory: when the next one needs room, an unfinished third copy is cancelled and recorded in
`missing`, and a repair copies it from the other stores later. So a slow or unavailable store neither delays a snapshot
nor uses up memory. Before its copy is cancelled, the slowest store gets a quarter more time than the other two needed.
A store whose copy was cancelled before gets no extra time until it has finished an object again. A store keeps
the one copy that it is receiving, so that those bytes do not cross the line twice.

storage/stores/copy_order.py decides when each copy begins, and how it shares the line with commits.

If the outcome of a request is unknown, the same bytes are sent again. The answer "exists" is a success if the store has
the same bytes.

`ThirdCopies` lets the third copies finish after their writer has gone on, within a limit of memory. A copy that does
not fit is left to the leader, which fills the stores regularly (protect/leader/fill.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from math import inf
from types import TracebackType
from typing import Any, Final, Self

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_free, cancel_and_wait
from threefold.storage.stores.confirm import KeyTaken, Stored
from threefold.storage.stores.copy_order import OrderedCopies, create_in_background
from threefold.storage.stores.store import ObjectStore, Unknown

_MAX_BYTES: Final = 32 * 2**20
MAX_SPARE_BYTES: Final = 128 * 2**20  # of copies that wait for the line: all that commits wait for at once
_TASK_BYTES: Final = 64 * 1024  # limits the number of small ones, too
_CLOSE_S: Final = 1.0


IN_MEMORY: Final = 3
UPLOAD_TIMEOUT_S: Final = 120.0
_GRACE_SECONDS: Final = 3.0
_EXTRA_TIME_SHARE: Final = 0.25
_REVIEW_S: Final = 1.0  # between two checks whether a third copy still makes progress
_BACKOFF_SECONDS: Final = (0.1, 5.0)


class ThirdCopies:
    """The tasks that create third copies. Each has to end by itself if its store keeps failing."""

    def __init__(self) -> None:
        self._sizes: dict[asyncio.Task[Any], int] = {}
        self._spare_sizes: dict[asyncio.Task[Any], int] = {}
        self._copies: dict[asyncio.Task[Any], OrderedCopies] = {}

    def keep(self, task: asyncio.Task[Any], copies: OrderedCopies) -> None:
        """Let the ``task`` for the last of the ``copies`` go on, or cancel it if too many bytes wait."""
        sizes, limit = (self._spare_sizes, MAX_SPARE_BYTES) if copies.waits_for_line else (self._sizes, _MAX_BYTES)
        if sum(sizes.values()) >= limit:
            cancel_and_free(task)
            return
        sizes[task] = copies.size + _TASK_BYTES
        self._copies[task] = copies
        task.add_done_callback(sizes.pop)
        task.add_done_callback(self._copies.pop)

    async def close(self) -> None:
        """Give the unfinished copies a moment to complete, and then cancel them. Commits may wait for this."""
        tasks = list(self._copies)
        if promising := [task for task, copies in self._copies.items() if not copies.waits_for_silent_store]:
            await asyncio.wait(promising, timeout=_CLOSE_S)
        await cancel_and_wait(*tasks)


class _Upload:
    """One object that is being uploaded."""

    def __init__(self, key: str, copies: OrderedCopies, started_at: float) -> None:
        """Begin tracking which stores have taken or failed to take the object ``key``."""
        self.key = key
        self.copies = copies
        self.started_at = started_at
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.done: set[str] = set()
        self.failed: dict[str, str] = {}
        self.stored_at: float | None = None  # when it was on two stores


class Uploads:
    """Uploads a series of objects to all stores, with only a few objects in memory at a time.

    async with Uploads(stores, clock) as uploads:
        await uploads.put(key, body)
        await uploads.finish()
    """

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        clock: Clock,
        *,
        in_memory: int = IN_MEMORY,
        timeout_s: float = UPLOAD_TIMEOUT_S,
        awaited: ThirdCopies | None = None,
        prompt: Collection[str] = (),
        copies: int = QUORUM,
    ) -> None:
        """Prepare to upload to all ``stores``, with at most ``in_memory`` objects in progress at a time.

        ``awaited`` is given if commits wait for the objects. It takes over the third copies that a narrow line has
        held back, which `missing` then does not cover. The copies of the ``prompt`` stores are never held back.
        An object counts as stored once it has this many ``copies``.
        """
        self._copies = copies
        self._awaited = awaited
        self._prompt = prompt
        self._stores = stores
        self._clock = clock
        self._in_memory = in_memory
        self._timeout_s = timeout_s
        self._open: list[_Upload] = []
        self._slow_stores: set[str] = set()  # their last copy was cancelled
        self._changed = asyncio.Event()
        self.missing: dict[str, list[str]] = {}  # store → the keys that it lacks
        self.bytes = 0  # the total size of all objects passed to `put`

    @property
    def is_awaited(self) -> bool:
        """Return whether commits wait for these uploads."""
        return self._awaited is not None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Cancel the uploads that are still running, and wait until their tasks have ended."""
        tasks = [task for upload in self._open for task in upload.tasks.values()]
        await cancel_and_wait(*tasks)

    async def put(self, key: str, body: bytes) -> None:
        """Start the upload of an object, as soon as there is room in memory.

        Raises Unavailable if an earlier object cannot be stored on two stores.
        """
        await self._wait_until(self._has_room)
        self.bytes += len(body)
        copies = OrderedCopies(self._stores.values(), key, body, awaited=self.is_awaited, prompt=self._prompt)
        upload = _Upload(key, copies, self._clock.monotonic())
        self._open.append(upload)
        for name, store in self._stores.items():
            upload.tasks[name] = asyncio.create_task(self._upload_copy(upload, name, store))

    async def settle(self) -> None:
        """Wait until all objects are on two stores. Raises Unavailable."""
        await self._wait_until(lambda: all(len(upload.done) >= self._copies for upload in self._open), drop=False)

    async def finish(self, *, grace_seconds: float = _GRACE_SECONDS) -> None:
        """Wait until all objects are on two stores, and then up to ``grace_seconds`` for the third copies.

        That time begins again while a copy is arriving. Copies that are still unfinished are cancelled and recorded in
        `missing`. Raises Unavailable as `settle` does.
        """
        await self.settle()
        while awaited := self._worth_waiting_for():
            was_arriving = bool(self._arriving())
            await asyncio.wait(awaited, timeout=grace_seconds)
            if not was_arriving and not self._arriving():
                break
        for upload in list(self._open):
            self._close(upload)

    def _worth_waiting_for(self) -> list[asyncio.Task[None]]:
        """Return the unfinished copies, except those of a slow store that is receiving none."""
        given_up = self._slow_stores - self._arriving().keys()
        return [task for upload in self._open for name, task in upload.tasks.items() if name not in given_up]

    def _arriving(self) -> dict[str, _Upload]:
        """Return for each store the oldest object that it is receiving."""
        return {
            name: upload
            for upload in reversed(self._open)
            for name in upload.tasks
            if upload.copies.is_arriving_at(self._stores[name])
        }

    def _has_room(self) -> bool:
        """Decide whether another object may be in memory. One whose third copy is held back stays there anyway."""
        held_back = [each.copies.size for each in self._open if each.copies.spare is not None]
        return len(self._open) - len(held_back) < self._in_memory and sum(held_back) < MAX_SPARE_BYTES

    async def _wait_until(self, reached: Callable[[], bool], *, drop: bool = True) -> None:
        """Follow the progress of the uploads until ``reached`` returns True. Raises Unavailable if an upload fails.

        With ``drop``, unfinished third copies are cancelled meanwhile, to make room in memory.
        """
        while True:
            self._changed.clear()
            for upload in list(self._open):
                self._check_progress(upload)
            if reached():
                return
            wait = self._cancel_third_copy() if drop else None
            if wait == 0:
                continue
            try:
                async with asyncio.timeout(wait):
                    await self._changed.wait()
            except TimeoutError:
                pass

    def _check_progress(self, upload: _Upload) -> None:
        """Note when an object is on two stores, and hand its third copy over. Raise Unavailable if it has failed."""
        if len(upload.done) >= self._copies and upload.stored_at is None:
            upload.stored_at = self._clock.monotonic()
        if len(self._stores) - len(upload.failed) < self._copies:
            why = "; ".join(f"{name}: {reason}" for name, reason in sorted(upload.failed.items()))
            raise Unavailable(
                f"cannot store {upload.key} on {self._copies} stores ({why})",
                hint="check the stores with `threefold check`; the next snapshot reuses the data uploaded so far",
            )
        must_follow = upload.copies.spare is not None or not upload.tasks.keys().isdisjoint(self._prompt)
        if upload.stored_at is not None and self._awaited is not None and must_follow:
            self._open.remove(upload)
            for task in upload.tasks.values():
                self._awaited.keep(task, upload.copies)

    def _cancel_third_copy(self) -> float | None:
        """Make room by cancelling an unfinished third copy whose extra time is over.

        Returns 0 if a copy was cancelled, or else the seconds until one may be. Returns None if no object is on two
        stores yet.
        """
        waits = []
        for upload in self._open:
            if upload.stored_at is None:
                continue
            if upload in self._arriving().values():
                waits.append(_REVIEW_S)
                continue
            allowed = 0.0
            if not upload.tasks.keys() <= self._slow_stores:
                allowed = (upload.stored_at - upload.started_at) * _EXTRA_TIME_SHARE
            left = upload.stored_at + allowed - self._clock.monotonic()
            if left <= 0:
                self._close(upload)
                return 0.0
            waits.append(left)
        return min(waits, default=None)

    def _close(self, upload: _Upload) -> None:
        """End the upload of an object. Unfinished copies are cancelled and recorded in `missing`."""
        self._open.remove(upload)
        for name, task in upload.tasks.items():
            cancel_and_free(task)
            self._slow_stores.add(name)
        for name in self._stores.keys() - upload.done:
            self.missing.setdefault(name, []).append(upload.key)

    async def _upload_copy(self, upload: _Upload, name: str, store: ObjectStore) -> None:
        """Upload an object to one store, and record the success or the failure in ``upload``."""
        try:
            await _retry(partial(upload.copies.create_on, store), store, upload.key, self._clock, self._timeout_s)
            upload.done.add(name)
            self._slow_stores.discard(name)
        except (Unavailable, Damaged) as error:
            upload.failed[name] = error.message
        finally:
            upload.tasks.pop(name, None)
            if not upload.tasks and len(upload.done) >= self._copies and upload in self._open:
                self._close(upload)  # frees the body, also if the writer sends nothing more for days
            self._changed.set()


async def create_with_retry(
    store: ObjectStore, key: str, body: bytes, clock: Clock, *, timeout_s: float = UPLOAD_TIMEOUT_S
) -> None:
    """Create an object with a unique key in the background, and retry until the store confirms it.

    Raises Unavailable ``timeout_s`` after the first failure, Damaged if the store has other bytes with this key.
    """
    await _retry(partial(create_in_background, store, key, body), store, key, clock, timeout_s)


async def _retry(
    create: Callable[[], Awaitable[Stored | KeyTaken | Unknown]],
    store: ObjectStore,
    key: str,
    clock: Clock,
    timeout_s: float,
) -> None:
    """Repeat ``create`` until the store confirms it. Raises as `create_with_retry` does."""
    give_up_at = inf
    delay, max_delay = _BACKOFF_SECONDS
    while True:
        answer = await create()
        if isinstance(answer, Stored):
            return
        if isinstance(answer, KeyTaken):
            raise Damaged(f"{store.name} has a different object with the key {key}")
        give_up_at = min(give_up_at, clock.monotonic() + timeout_s)
        if clock.monotonic() + delay > give_up_at:
            raise Unavailable(f"{store.name}: {answer.reason}")
        await clock.sleep(delay * (0.5 + clock.random()))
        delay = min(2 * delay, max_delay)
