"""Reads an immutable object from the fastest store, and returns the first copy that passes verification.

The first request goes to the store that was fastest recently, per byte and weighted by the reads in progress. If the
read takes three times as long as expected, the next store is queried too (a *hedged* request), and the first good
answer wins. So a store that stalls during a download does not block the read. Hedging adds at most one request in
twenty, plus a few when a store stalls: if all stores are slow, more requests would make them slower. After an error, an
absent object or a damaged copy, the next store is queried immediately.

If no store returns a good copy, the result depends on all answers. All absent: NotFound. Some damaged: Damaged. If an
answer is unknown, the stores are queried again until the timeout, then Unavailable is raised (invariant 7).

Once the budget for hedging is used up, a read waits the longest delay of `_HEDGE_SECONDS` before it asks another store.
On a full line, hedged requests wait, and the number of reads follows the rate (downlink.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Final, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, NotFound, Unavailable, UnknownMasterKey
from threefold.kernel.output.notes import Detail, StoreAway
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.stores.downlink import DOWNLINK, TICK_S, CopyReads
from threefold.storage.stores.store import Gone, ObjectStore, Unknown, Unreadable

T = TypeVar("T")

_HEDGE_SECONDS: Final = (0.2, 10.0)  # the shortest and the longest wait before the next store is asked too
_HEDGE_FACTOR: Final = 3.0
_HEDGE_SHARE: Final = 0.05
_MAX_SAVED_HEDGES: Final = 16.0  # enough for all reads in progress at a store when it stalls
_FIXED_BYTES: Final = 256 * 1024  # the fixed cost of a request, expressed in bytes
_INITIAL_RATE: Final = 0.5 / (1024 * 1024)  # seconds per byte, before the first measurement
_SMOOTHING: Final = 0.3
_SINGLE_COPIES: Final = "single/"  # only one store has these objects (quorum/single_copies.py)
_TIMEOUT_S: Final = 60.0
_MAX_COUNTED_ROUND_S: Final = 20.0  # a longer round has made progress, and must leave time for another


class _Hedges:
    """The budget for hedged requests: a share of all reads, of which some are saved for when a store stalls."""

    def __init__(self) -> None:
        """Start with a full budget, so that the first reads can already be repeated on a second store."""
        self._saved = _MAX_SAVED_HEDGES

    def earn(self) -> None:
        """Add the share of one read to the budget for hedged requests, so that twenty reads allow one more."""
        self._saved = min(self._saved + _HEDGE_SHARE, _MAX_SAVED_HEDGES)

    def spend(self) -> bool:
        """Take one hedged request from the budget, and return whether the budget had one left."""
        if self._saved < 1:
            return False
        self._saved -= 1
        return True


class Reader:
    """Reads immutable objects from whichever store first returns a copy that passes verification.

    ``note`` receives messages for the user, each one once. ``bytes_from`` counts the verified bytes of each store.
    """

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        clock: Clock,
        note: Callable[[str], None],
        *,
        timeout_s: float = _TIMEOUT_S,
    ) -> None:
        """Prepare to read from ``stores``, whose speeds are not measured yet. Nothing is sent."""
        self._stores = stores
        self._clock = clock
        self._note = note
        self._timeout_s = timeout_s
        self._measured_rate: dict[str, float] = {}  # seconds a byte
        self._in_flight = dict.fromkeys(stores, 0)
        self._noted: set[str] = set()
        self._hedges = _Hedges()
        self._rounds = 0  # in progress
        self._next_in_line = asyncio.Lock()
        self.bytes_from = dict.fromkeys(stores, 0)

    async def read(
        self,
        key: str,
        accept: Callable[[bytes], Awaitable[T]],
        *,
        start: int = 0,
        length: int | None = None,
        expected_bytes: int | None = None,
    ) -> T:
        """Read the object from the fastest store that has a good copy, and return ``accept(body)``.

        ``accept`` verifies the bytes, and raises Damaged if they are wrong. ``expected_bytes`` is the size of a whole
        object, from which the duration is estimated. If no store has a good copy, this raises NotFound or Damaged. If
        an answer is still unknown at the timeout, it raises Unavailable.
        """
        size = _FIXED_BYTES + (length if length is not None else expected_bytes or 0)
        await self._wait_for_room()
        give_up_at = self._clock.monotonic() + self._timeout_s
        pause = 0.2
        while True:
            answers: dict[str, Gone | Unknown | Damaged] = {}
            began = self._clock.monotonic()
            found = await self._round(key, accept, start, length, size, answers)
            give_up_at += max(self._clock.monotonic() - began - _MAX_COUNTED_ROUND_S, 0.0)
            if found is not None:
                for name, answer in answers.items():
                    self._note_bad_copy(key, name, answer)
                return found[0]
            unknown = {name: answer for name, answer in answers.items() if isinstance(answer, Unknown)}
            if not unknown:
                raise _read_error(key, answers)
            if self._clock.monotonic() + pause > give_up_at:
                why = "; ".join(f"{name}: {answer.reason}" for name, answer in sorted(unknown.items()))
                raise Unavailable(f"cannot read {key} ({why})", hint="run the command again when the stores answer")
            await self._clock.sleep(pause * (0.5 + self._clock.random()))
            pause *= 2

    async def _wait_for_room(self) -> None:
        """Wait, in the order of arrival, until the line has room for another read."""
        async with self._next_in_line:
            while self._rounds >= DOWNLINK.max_reads:
                await self._clock.sleep(TICK_S / 10)

    async def _round(
        self,
        key: str,
        accept: Callable[[bytes], Awaitable[T]],
        start: int,
        length: int | None,
        size: int,
        answers: dict[str, Gone | Unknown | Damaged],
    ) -> tuple[T] | None:
        """Ask each store at most once, the fastest first, until one returns a good copy of the object.

        Returns the result of ``accept`` in a tuple, because that result may be None. Returns None if no store had a
        good copy. The answers of the stores that failed are added to ``answers``.
        """
        waiting = sorted(self._stores, key=lambda name: self._rate(name) * (1 + self._in_flight[name]))
        requests: dict[asyncio.Task[tuple[T] | Gone | Unknown | Damaged], str] = {}
        order: list[str] = []
        hedge = wait = self._hedge_seconds(size)
        self._hedges.earn()
        ask_another = True
        copies = CopyReads(len(self._stores))
        self._rounds += 1
        try:
            while waiting or requests:
                if waiting and (ask_another or not requests):
                    name = waiting.pop(0)
                    send = partial(self._read_from, name, key, accept, start, length, size)
                    task = asyncio.create_task(copies.read(name, key, send, hedge=bool(requests)))
                    requests[task] = name
                    order.append(name)
                    self._in_flight[name] += 1
                    task.add_done_callback(partial(self._request_ended, name))
                done, _ = await asyncio.wait(
                    requests, timeout=wait if waiting else None, return_when=asyncio.FIRST_COMPLETED
                )
                # After a bad answer, query the next store immediately. Without an answer, query it only if the hedging
                # budget allows it or the wait was long.
                ask_another = bool(done) or wait >= _HEDGE_SECONDS[1] or self._hedges.spend()
                wait = hedge if ask_another else _HEDGE_SECONDS[1]
                for task in done:
                    name, answer = requests.pop(task), task.result()
                    if isinstance(answer, tuple):
                        before = order[: order.index(name)]
                        self._overtaken([slow for slow in requests.values() if slow in before], size, hedge)
                        return answer
                    answers[name] = answer
            return None
        finally:
            self._rounds -= 1
            copies.close()
            await cancel_and_wait(*requests)

    async def _read_from(
        self,
        name: str,
        key: str,
        accept: Callable[[bytes], Awaitable[T]],
        start: int,
        length: int | None,
        size: int,
    ) -> tuple[T] | Gone | Unknown | Damaged:
        """Read the object from the store ``name``, verify it with ``accept``, and update the store's measured speed.

        Returns the result of ``accept`` in a tuple, or else the reason why this store has no good copy.
        """
        began = self._clock.monotonic()
        answer = await self._stores[name].read(key, start=start, length=length)
        if isinstance(answer, Unknown):
            self._measured_rate[name] = 4 * self._rate(name)
        if not isinstance(answer, bytes):
            return Damaged(answer.reason) if isinstance(answer, Unreadable) else answer
        self._measured(name, (self._clock.monotonic() - began) / size)
        try:
            accepted = await accept(answer)
        except Damaged as damaged:
            return damaged
        self.bytes_from[name] += len(answer)
        return (accepted,)

    def _request_ended(self, name: str, _: object) -> None:
        """Count one read less in progress at the store ``name``."""
        self._in_flight[name] -= 1

    def _measured(self, name: str, seconds_a_byte: float) -> None:
        """Add a measurement to the moving average of the time per byte of the store ``name``."""
        before = self._measured_rate.get(name, seconds_a_byte)
        self._measured_rate[name] = before + _SMOOTHING * (seconds_a_byte - before)

    def _rate(self, name: str) -> float:
        """Return how many seconds per byte a read from the store ``name`` is expected to take.

        A store without measurements gets the best rate, so that it is tried too.
        """
        return self._measured_rate.get(name, self._best_rate())

    def _best_rate(self) -> float:
        """Return the seconds per byte of the fastest store, or an assumed value before the first measurement."""
        return min(self._measured_rate.values(), default=_INITIAL_RATE)

    def _hedge_seconds(self, size: int) -> float:
        """Return how long a read of ``size`` bytes may take before the next store is asked too."""
        min_wait, max_wait = _HEDGE_SECONDS
        return min(max(_HEDGE_FACTOR * size * self._best_rate(), min_wait), max_wait)

    def _overtaken(self, names: Iterable[str], size: int, hedge: float) -> None:
        """Rate the stores ``names`` as slow and tell the user, because a store that was asked later answered first."""
        for name in names:
            self._measured(name, 2 * hedge / size)
            if not DOWNLINK.is_full:  # there, chance decides which store answers first
                self._note_once(Detail(f"{name} is slow: reading from the other stores"))

    def _note_bad_copy(self, key: str, name: str, answer: Gone | Unknown | Damaged) -> None:
        """Tell the user that the store ``name`` had no good copy of an object, and that another store had one."""
        if isinstance(answer, Gone) and key.startswith(_SINGLE_COPIES):
            return
        if isinstance(answer, Damaged):
            self._note_once(f"{key} is damaged on {name}: another store's copy is used")
        elif isinstance(answer, Gone):
            self._note_once(f"{name} lacks {key} and maybe more: using other stores' copies", about=f"{name} lacks")
        else:
            self._note_once(
                StoreAway(f"{name} did not return {key} ({answer.reason}): using other stores' copies").about(name),
                about=f"{name} unknown",
            )

    def _note_once(self, sentence: str, *, about: str | None = None) -> None:
        """Show the user ``sentence``, unless the same sentence or one ``about`` the same subject was shown before."""
        if (about or sentence) not in self._noted:
            self._noted.add(about or sentence)
            self._note(sentence)


def _read_error(key: str, answers: Mapping[str, Gone | Unknown | Damaged]) -> Damaged | NotFound:
    """Build the error for an object of which every store has reported a missing or a damaged copy.

    The error is UnknownMasterKey if all existing copies need the same master key, which the keyring lacks.
    """
    damaged = sorted(name for name, answer in answers.items() if isinstance(answer, Damaged))
    absent = sorted(name for name, answer in answers.items() if isinstance(answer, Gone))
    hint = "use an earlier snapshot, or include the other stores if some were left out"
    if not damaged:
        return NotFound(f"{key} not found on {', '.join(absent)}", hint=hint)
    others = {answer.key_id for answer in answers.values() if isinstance(answer, UnknownMasterKey)}
    if len(others) == 1 and all(isinstance(answer, UnknownMasterKey | Gone) for answer in answers.values()):
        return UnknownMasterKey(others.pop())
    also = f", and absent on {', '.join(absent)}" if absent else ""
    return Damaged(f"{key} is damaged on {', '.join(damaged)}{also}", hint=hint)
