"""The transfers of a process to one store: which of them may begin, and how fast each may send."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf
from typing import Final, NamedTuple

from threefold.storage.line.carrier import Need, Transfer
from threefold.storage.line.speed import Speed
from threefold.storage.line.uplink import MIN_RATE, AwaitedLimit, BackgroundLimit, evened

_STALLED_S: Final = 5.0  # without progress for this long, a transfer no longer keeps another one waiting
_LONG_S: Final = 2.0
_MAX_REFUSALS: Final = 2
_LIMITS_VALID_S: Final = 60.0


class Sample(NamedTuple):
    """What one transfer has delivered since the previous measurement, and behind how long a queue."""

    sent: int
    queue_s: float


def delay_of(samples: Collection[Sample]) -> float:
    """Return the queue that the transfers to one store share. One without packets in flight shows none."""
    return min((each.queue_s for each in samples if each.queue_s), default=0.0)


class Route:
    """The ``waiting`` and the ``running`` transfers to one store, each in the order of their arrival.

    In the methods, ``commits_wait`` says that a slow transfer to any store is awaited, and makes progress.
    """

    def __init__(self) -> None:
        self.speed = Speed()
        self.waiting: list[Transfer] = []
        self.running: list[Transfer] = []
        self.background = BackgroundLimit()
        self._spare = BackgroundLimit()
        self._awaited = AwaitedLimit()
        self._ended_at = -inf
        self._refusals = 0  # transfers in a row that failed after most of their bytes had arrived
        self._arrived_at = self._awaited_arrived_at = -inf

    def moving(self, now: float) -> list[Transfer]:
        """Return the running transfers that have recently begun or made progress."""
        return [each for each in self.running if now - each.moved_at < _STALLED_S]

    @property
    def awaited_bytes(self) -> int:
        """Return how many bytes of the transfers that commits wait for have yet to arrive."""
        awaited = [each for each in (*self.waiting, *self.running) if each.need() is Need.AWAITED]
        return sum(max(each.size - each.delivered, 0) for each in awaited)

    @property
    def is_failing(self) -> bool:
        """Return whether the last create has failed, or the store keeps taking bytes without storing them."""
        return not self.speed.rate or self._refusals >= _MAX_REFUSALS

    def is_receiving(self, now: float, *, awaited: bool) -> bool:
        """Return whether bytes have recently arrived. With ``awaited``, only those count for which commits wait."""
        return now - (self._awaited_arrived_at if awaited else self._arrived_at) < _STALLED_S

    def could_overtake(self, late: Route, now: float) -> bool:
        """Decide whether this store may be much faster than the running transfers to the store ``late`` are."""
        rate = sum(each.delivered / (now - each.began_at) for each in late.running if now > each.began_at)
        return not self.speed.is_measured or self.speed.rate > 2 * rate

    def admit(self, need: Need, now: float) -> None:
        """Begin the waiting transfers of this ``need``, as far as the store's speed allows."""
        for transfer in [each for each in self.waiting if each.need() is need]:
            transfer.is_slow = self.speed.is_slow_for(transfer.size)
            flying = sum(each.size for each in self.moving(now) if each.need() <= need)
            takes_turns = transfer.is_slow or need is not Need.AWAITED
            if takes_turns and not self.speed.has_room(flying, transfer.size):
                return
            self._begin(transfer, now)

    def _begin(self, transfer: Transfer, now: float) -> None:
        """Let a transfer send. After a long pause, the line is measured anew."""
        if not self.running and now - self._ended_at > _LIMITS_VALID_S:
            self.background = BackgroundLimit()
            self._spare = BackgroundLimit()
            self._awaited = AwaitedLimit()
        self.waiting.remove(transfer)
        self.running.append(transfer)
        transfer.began_at = transfer.moved_at = now
        transfer.turn.set()

    def end(self, transfer: Transfer, now: float, *, cancelled: bool) -> None:
        """Remove a transfer, and learn the store's speed from it."""
        if not transfer.turn.is_set():
            self.waiting.remove(transfer)
            return
        self.running.remove(transfer)
        self._ended_at = now
        is_refused = transfer.has_failed and transfer.delivered > transfer.size / 2
        self._refusals = self._refusals + 1 if is_refused else 0
        if transfer.has_failed:
            self.speed.rate = 0.0
        elif transfer.size:
            size = transfer.delivered if cancelled else transfer.size
            quiet_s = 0.0 if cancelled else now - transfer.moved_at
            self.speed.record(size, now - transfer.began_at, crowded=transfer.was_crowded, quiet_s=quiet_s)

    def note_progress(self, transfer: Transfer, sent: int, now: float) -> None:
        """Count bytes that have arrived. A long awaited transfer shows the store's speed before it ends."""
        transfer.delivered += sent
        transfer.moved_at = self._arrived_at = now
        if transfer.need() <= Need.SPARE:
            self._awaited_arrived_at = now
        if transfer.need() is Need.AWAITED and now - transfer.began_at > _LONG_S:
            self.speed.record(transfer.delivered, now - transfer.began_at, crowded=transfer.was_crowded)

    def adapt(self, samples: Mapping[Transfer, Sample], seconds: float, shared_s: float, *, commits_wait: bool) -> None:
        """Adjust the limits to the ``samples`` of the last ``seconds``. ``shared_s`` is the uplink's queue."""
        for limit in (self._awaited, self._spare, self.background):
            own = [sample for each, sample in samples.items() if self._limit_of(each, commits_wait) is limit]
            if own:
                queue_s = min(shared_s, delay_of(own))
                limit.update(sum(each.sent for each in own), seconds, queue_s)

    def rates(self, others: Collection[float], *, commits_wait: bool) -> dict[Transfer, float]:
        """Return the rate for each running transfer. ``others`` are the background limits of the other busy stores."""
        limits = {each: self._limit_of(each, commits_wait) for each in self.running if each.connection is not None}
        rates = {}
        for transfer, limit in limits.items():
            rate = 0.0 if limit is None else limit.rate
            if limit is self.background:
                rate = min(evened(rate, others) if transfer.rules.yields else inf, transfer.rules.store_rate)
            sharing = sum(each is limit and other.delivered < other.size for other, each in limits.items())
            rates[transfer] = max(rate / max(sharing, 1), MIN_RATE)
        return rates

    def _limit_of(self, transfer: Transfer, commits_wait: bool) -> AwaitedLimit | BackgroundLimit | None:
        """Return the limit that applies to a running transfer, or None if it pauses.

        A connection that was only guessed never pauses, because it might carry the log instead.
        """
        need = transfer.need()
        if need is Need.AWAITED:
            return self._awaited
        if need is Need.SPARE:
            return self._spare
        pauses = need is Need.PAUSED or commits_wait
        return None if pauses and not transfer.ports else self.background
