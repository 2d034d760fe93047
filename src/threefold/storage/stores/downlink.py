"""Keeps reads from fetching the same bytes several times over a full line.

Reading an object from several stores at once hides a slow store. But if the line is the limit, three copies take three
times as long. The two cases are told apart by trying: the reads begin together, which shows what the line can carry.
If they take long, the further copies are withdrawn. If the rate then falls, the store was the limit, and they return.

For the caller, a withdrawn read is only slow. Reads that end within `_TRIAL_S`, or on a fast line, are left alone.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final, TypeVar

from threefold.storage.stores.connection_observer import CONNECTIONS, kernel_time, seconds_since
from threefold.storage.stores.store import Unknown

T = TypeVar("T")

TICK_S: Final = 0.25
_TRIAL_S: Final = 1.0
_RATE_S: Final = 2.0  # the rate is the average of this time
_MEMORY_S: Final = 60.0  # of the highest rate
_FULL_SHARE: Final = 0.5  # of the highest rate
_FAST_BYTES_PER_S: Final = 6e6  # above this, the trial takes as long as the further copies
_BYTES_PER_S_FOR_A_READ: Final = 64e3  # connections that get less lose many packets
_MIN_READS: Final = 3
_NOT_ASKED: Final = Unknown("was not asked, because its copy was no longer needed")


class Downlink:
    """Measures the rate at which this process receives from its stores, while reads take long."""

    def __init__(self) -> None:
        self.tried_at = -inf  # when all stores have last had the chance to raise the rate
        self._totals: deque[tuple[float, int]] = deque()
        self._rates: deque[tuple[float, float]] = deque()
        self._full_at = -inf

    def measure(self) -> None:
        """Take a sample of the rate, and decide whether the line is full."""
        now, total = CONNECTIONS.received()
        if self._totals and self._totals[-1][0] == now:
            return
        self._totals.append((now, total))
        while now - self._totals[0][0] > _RATE_S:
            self._totals.popleft()
        began, before = self._totals[0]
        if now - began < _TRIAL_S / 2:
            return
        rate = (total - before) / (now - began)
        self._rates.append((now, rate))
        while now - self._rates[0][0] > _MEMORY_S:
            self._rates.popleft()
        highest = max(each for _, each in self._rates)
        is_full = _FULL_SHARE * highest < rate < _FAST_BYTES_PER_S and CONNECTIONS.is_downloading()
        self._full_at = now if is_full else -inf

    @property
    def is_full(self) -> bool:
        """Return whether a slow line carries about as much as it recently could."""
        return seconds_since(self._full_at) < _RATE_S

    @property
    def max_reads(self) -> float:
        """Return how many reads at a time suit the line. There is no limit unless it is full."""
        return max(self._rates[-1][1] // _BYTES_PER_S_FOR_A_READ, _MIN_READS) if self.is_full else inf


DOWNLINK: Final = Downlink()


@dataclass(eq=False, slots=True)
class _Read:
    """The read of one store's copy of an object."""

    store: str
    key: str
    trial: asyncio.Timeout | None = None  # interrupts the first attempt
    turn: asyncio.Event = field(default_factory=asyncio.Event)  # lets a withdrawn read begin again
    is_needed: bool = True


class CopyReads:
    """Reads that may fetch the same objects from ``stores`` stores. The caller closes it when it has enough.

    On a full line, every object is read once before any is read twice. If ``one_suffices`` for a key, its withdrawn
    reads end as Unknown once a store has returned a copy.
    """

    def __init__(self, stores: int, one_suffices: Callable[[str], bool] = lambda _: False) -> None:
        """Begin without reads. It must be called in the running event loop."""
        self.has_withdrawn = False
        self._stores = stores
        self._one_suffices = one_suffices
        self._loop = asyncio.get_running_loop()
        self._running: list[_Read] = []
        self._waiting: list[_Read] = []
        self._tried: set[str] = set()
        self._copies: Counter[str] = Counter()  # that have arrived, by key
        self._max_reads = inf
        self._changed_at = self._loop.time()
        self._timer = self._loop.call_later(TICK_S, self._tick)

    async def read(self, store: str, key: str, send: Callable[[], Awaitable[T]], *, hedge: bool = False) -> T | Unknown:
        """Return the result of ``send``, which reads ``key`` from ``store``, and may be cancelled and called again.

        A ``hedge`` does not even begin if a recent trial has shown that the line is the limit.
        """
        read = _Read(store, key)
        try:
            if hedge and DOWNLINK.is_full and seconds_since(DOWNLINK.tried_at) < _MEMORY_S:
                self._waiting.append(read)
            elif answers := await self._try(read, send):
                return self._counted(key, answers[0])
            await read.turn.wait()
            return self._counted(key, await send()) if read.is_needed else _NOT_ASKED
        finally:
            for reads in (self._running, self._waiting):
                if read in reads:
                    reads.remove(read)
            if self._waiting:
                self._loop.call_later(0.005, self._admit)  # first the caller decides whether it has enough

    def close(self) -> None:
        """End the reads that wait for their turn. The others go on."""
        self._timer.cancel()
        for read in self._waiting[:]:
            self._dismiss(read)

    async def _try(self, read: _Read, send: Callable[[], Awaitable[T]]) -> list[T]:
        """Make the first attempt of a read, and return its result in a list, which is empty if it was withdrawn."""
        self._running.append(read)
        self._tried.add(read.store)
        self._changed_at = self._loop.time()
        read.trial = trial = asyncio.timeout(None)
        try:
            async with trial:
                return [await send()]
        except TimeoutError:
            if not trial.expired():
                raise
        return []

    def _counted(self, key: str, answer: T) -> T:
        """Count an answer if it is a copy of the object, and return it."""
        if isinstance(answer, bytes):
            self._copies[key] += 1
        return answer

    def _tick(self) -> None:
        """Withdraw or add reads by the rate, once that shows the effect of the previous change."""
        self._timer = self._loop.call_later(TICK_S, self._tick)
        DOWNLINK.measure()
        unchanged_s = self._loop.time() - self._changed_at - CONNECTIONS.delay_s()
        if DOWNLINK.is_full and unchanged_s >= _TRIAL_S:
            self._max_reads = DOWNLINK.max_reads
            self._withdraw()
        elif not DOWNLINK.is_full and self._waiting and unchanged_s >= _RATE_S:
            self._widen()
        self._admit()

    def _withdraw(self) -> None:
        """Interrupt the first attempts that `_admit` would not have started."""
        trials = {read: read.trial for read in self._running if read.trial is not None}
        self._running = [read for read in self._running if read not in trials]
        self._waiting[:0] = trials
        self._admit()
        for read, trial in trials.items():
            read.trial = None
            if read not in self._running:
                trial.reschedule(0)
                self.has_withdrawn = True
                self._changed_at = self._loop.time()
                if len(self._tried) == self._stores:
                    DOWNLINK.tried_at = kernel_time()

    def _widen(self) -> None:
        """Use the room on the line: ask another store for each object that is under way, and allow more reads."""
        self._changed_at = self._loop.time()
        self._max_reads *= 2
        under_way = {read.key for read in self._running}
        for read in self._waiting[:]:
            if read.key in under_way:
                under_way.remove(read.key)
                self._start(read)

    def _admit(self) -> None:
        """Start waiting reads for the objects with the fewest copies, one for each, on the least busy stores."""
        for read in self._waiting[:]:
            if self._copies[read.key] and self._one_suffices(read.key):
                self._dismiss(read)
        while self._waiting and len(self._running) < self._max_reads:
            fewest = min(self._copies[read.key] for read in self._running + self._waiting)
            under_way = {read.key for read in self._running}
            due = [read for read in self._waiting if self._copies[read.key] == fewest and read.key not in under_way]
            if not due:
                return
            busy = [read.store for read in self._running]
            loads = [busy.count(read.store) for read in due]
            self._start(due[loads.index(min(loads))])

    def _start(self, read: _Read) -> None:
        """Give a waiting read its turn."""
        self._waiting.remove(read)
        self._running.append(read)
        read.turn.set()

    def _dismiss(self, read: _Read) -> None:
        """End a waiting read without a request."""
        self._waiting.remove(read)
        read.is_needed = False
        read.turn.set()
