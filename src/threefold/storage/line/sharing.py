"""Lets the large creates of a process take turns on the uplink, and limits their rates while they run.

    async with in_background(store, len(body)):
        await store.create(key, body)

On a narrow line, each store gets one large create at a time, and those that commits wait for come first. A create that
has begun is slowed down instead of cancelled, so that none of its bytes is sent twice. Processes do not know each
other: a background create yields to any queue on the uplink (uplink.py), whatever has caused it.

All systems of a process use the same uplink, so there is one `Line` for each event loop. It has a timer only while
there are transfers.

A `Route` has the transfers to one store. It decides which of them may begin, and how fast each may send.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import Context, ContextVar
from functools import partial
from math import inf
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from threefold.storage.line.carrier import CURRENT, SMALL_BYTES, Rules, Transfer, Urgency
from threefold.storage.line.tcp_flows import TcpFlow, TcpFlows
from threefold.storage.line.uplink import (
    MAX_QUEUE_S,
    MIN_RATE,
    AwaitedLimit,
    BackgroundLimit,
    Speed,
    evened,
    shared_queue_s,
)

_STALLED_S: Final = 5.0  # without progress for this long, a transfer no longer keeps another one waiting
_LONG_S: Final = 2.0
_MAX_REFUSALS: Final = 2
_LIMITS_VALID_S: Final = 60.0

_MEASURE_INTERVAL_S: Final = 0.05
_SEARCH_INTERVAL_S: Final = 10.0
_RATE_MEASUREMENTS: Final = 100
_USUAL_RULES: Final = Rules()
_rules: Final = ContextVar("rules", default=_USUAL_RULES)


class TransferSample(NamedTuple):
    """What one transfer has delivered since the previous measurement, and behind how long a queue."""

    sent: int
    queue_s: float


def delay_of(samples: Collection[TransferSample]) -> float:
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
        awaited = [each for each in (*self.waiting, *self.running) if each.need() is Urgency.AWAITED]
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

    def admit(self, need: Urgency, now: float) -> None:
        """Begin the waiting transfers of this ``need``, as far as the store's speed allows."""
        for transfer in [each for each in self.waiting if each.need() is need]:
            transfer.is_slow = self.speed.is_slow_for(transfer.size)
            flying = sum(each.size for each in self.moving(now) if each.need() <= need)
            takes_turns = transfer.is_slow or need is not Urgency.AWAITED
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
        if transfer.need() <= Urgency.SPARE:
            self._awaited_arrived_at = now
        if transfer.need() is Urgency.AWAITED and now - transfer.began_at > _LONG_S:
            self.speed.record(transfer.delivered, now - transfer.began_at, crowded=transfer.was_crowded)

    def adapt(
        self, samples: Mapping[Transfer, TransferSample], seconds: float, shared_s: float, *, commits_wait: bool
    ) -> None:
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
        if need is Urgency.AWAITED:
            return self._awaited
        if need is Urgency.SPARE:
            return self._spare
        pauses = need is Urgency.PAUSED or commits_wait
        return None if pauses and not transfer.ports else self.background


class Line:
    """The transfers of this process to all stores. A store is any object that stands for one."""

    def __init__(self) -> None:
        self.flows = TcpFlows()
        self.yielded_s = 0.0  # how long background transfers ran with a limit that a queue had caused
        self._routes: WeakKeyDictionary[object, Route] = WeakKeyDictionary()
        self._measured: dict[Transfer, TcpFlow] = {}
        self._limits: dict[int, float] = {}  # by connection
        self._recent: deque[tuple[dict[Route, int], float]] = deque(maxlen=_RATE_MEASUREMENTS)  # bytes and seconds
        self._arrived: Counter[Route] = Counter()  # bytes since the last measurement
        self._has_timer = False
        self._searched_at = -inf

    @property
    def rate(self) -> float:
        """Return the recent bytes per second to the stores that are still busy. One at the site is soon done."""
        seconds = sum(each for _, each in self._recent)
        total = sum(sent.get(route, 0) for route in self._busy() for sent, _ in self._recent)
        return total / seconds if seconds else 0.0

    def route(self, store: object) -> Route:
        """Return the transfers to a store, and its speed."""
        if store not in self._routes:
            self._routes[store] = Route()
        return self._routes[store]

    @asynccontextmanager
    async def turn(
        self, store: object, size: int, need: Callable[[], Urgency] | None = None
    ) -> AsyncIterator[Transfer]:
        """Wait until a create of ``size`` bytes may begin, and regulate it while the caller performs it in the context.

        ``need`` is asked again and again. Without it, the create runs in the background, under the task's `Rules`.
        """
        rules = _rules.get()
        need = need or (lambda: Urgency.PAUSED if rules.paused() else Urgency.BACKGROUND)
        route = self.route(store)
        transfer = Transfer(size, need, rules, self._on_socket, partial(self._on_progress, route))
        route.waiting.append(transfer)
        token = CURRENT.set(transfer)
        cancelled = True
        try:
            self._start_timer()
            self._regulate()
            await transfer.turn.wait()
            yield transfer
            cancelled = False
        finally:
            route.end(transfer, loop_time(), cancelled=cancelled)
            self._measured.pop(transfer, None)
            self._regulate()
            CURRENT.reset(token)
            transfer.let_go()

    def _busy(self) -> list[Route]:
        """Return the routes that have transfers."""
        return [each for each in self._routes.values() if each.waiting or each.running]

    def _commits_wait(self, now: float) -> bool:
        """Return whether commits wait for a slow transfer that makes progress."""
        return any(
            each.is_slow and each.need() is Urgency.AWAITED for route in self._busy() for each in route.moving(now)
        )

    # --- regulating ---

    def _regulate(self) -> None:
        """Begin the transfers whose turn it is, and bring the limits of all connections up to date."""
        now, routes = loop_time(), self._busy()
        for route in routes:
            route.admit(Urgency.AWAITED, now)
            route.admit(Urgency.SPARE, now)
        commits_wait = self._commits_wait(now)
        limits = {}
        for route in routes:
            if not commits_wait:
                route.admit(Urgency.BACKGROUND, now)
            others = [each.background.rate for each in routes if each is not route]
            for transfer, rate in route.rates(others, commits_wait=commits_wait).items():
                if transfer.connection is not None and rate < inf:
                    limits[transfer.connection] = rate
                    transfer.was_crowded = True
        for connection in limits.keys() | self._limits.keys():
            if limits.get(connection) != self._limits.get(connection):
                self.flows.limit(connection, limits.get(connection, inf))
        self._limits = limits

    def _start_timer(self) -> None:
        """Schedule the next measurement, unless that is done."""
        if not self._has_timer:
            self._has_timer = True
            asyncio.get_running_loop().call_later(_MEASURE_INTERVAL_S, self._on_timer, loop_time(), context=Context())

    def _on_timer(self, since: float) -> None:
        """Measure what the connections have done ``since`` that time, and regulate the transfers by it."""
        self._has_timer = False
        if not (routes := self._busy()):
            self._recent.clear()
            self._arrived.clear()
            return
        self._start_timer()
        now = loop_time()
        seconds = max(now - since, _MEASURE_INTERVAL_S)
        self._search([each for route in routes for each in route.running], now)
        samples = {route: own for route in routes if (own := self._samples(route, now))}
        shared_s = shared_queue_s([delay_of(own.values()) for own in samples.values()])
        for route, own in samples.items():
            route.adapt(own, seconds, shared_s, commits_wait=self._commits_wait(now))
        self._recent.append((self._arrived, seconds))
        self._arrived = Counter()
        slowed = [route.background.rate < each.rules.store_rate for route in samples for each in route.running]
        self.yielded_s += seconds if any(slowed) else 0.0
        self._regulate()

    # --- the connections ---

    def _on_socket(self, transfer: Transfer, descriptor: int) -> None:
        """Take the socket that a client has announced, and limit it before its first byte."""
        self._attach(transfer, self.flows.add(descriptor))
        self._regulate()

    def _on_progress(self, route: Route, transfer: Transfer, sent: int) -> None:
        """Count bytes that have arrived, as the kernel or a client has reported."""
        self._arrived[route] += sent
        route.note_progress(transfer, sent, loop_time())

    def _attach(self, transfer: Transfer, connection: int) -> None:
        """Count what a connection delivers from now on for this transfer, and for no other."""
        for other in [each for each in self._measured if each.connection == connection]:
            self._detach(other)
        if flow := self.flows.measure(connection):
            transfer.connection = connection
            self._measured[transfer] = flow

    def _detach(self, transfer: Transfer) -> None:
        """Stop measuring and limiting the connection of a transfer."""
        transfer.connection = None
        del self._measured[transfer]

    def _search(self, running: list[Transfer], now: float) -> None:
        """Guess the connections that libraries do not name: those to the right port that have much to send.

        If more connections fit than transfers look for one, some carry the log, and none is taken. A search also
        refreshes the minimum round-trip times.
        """
        looking = [each for each in running if each.ports and each.connection is None]
        if not looking and now - self._searched_at < _SEARCH_INTERVAL_S:
            return
        self._searched_at = now
        taken = {each.connection for each in running}
        sending = {key: flow for key, flow in self.flows.search().items() if flow.unsent and key not in taken}
        for transfer in reversed(looking):  # an older one may have sent everything, and wait for its answer
            fitting = [key for key, flow in sending.items() if flow.port in transfer.ports]
            rivals = sum(each.connection is None and each.ports == transfer.ports for each in looking)
            if 0 < len(fitting) <= rivals:
                self._attach(transfer, fitting[-1])
                del sending[fitting[-1]]

    def _samples(self, route: Route, now: float) -> dict[Transfer, TransferSample]:
        """Note the progress of the transfers to one store, and return a sample for each that is sending."""
        samples = {}
        for transfer in route.running:
            if transfer.connection is None:
                continue
            if (flow := self.flows.measure(transfer.connection)) is None:
                self._detach(transfer)
                continue
            before = self._measured[transfer]
            sent = max(flow.delivered - before.delivered, 0)
            if sent:
                self._measured[transfer] = flow
                transfer.was_crowded |= flow.queue_s > MAX_QUEUE_S or flow.lost > before.lost
                self._on_progress(route, transfer, sent)
            if flow.unsent or flow.unacknowledged:
                samples[transfer] = TransferSample(sent, flow.queue_s)
            elif transfer.ports:  # the library may give the connection to another request
                self._detach(transfer)
        return {each: samples[each] for each in route.moving(now) if each in samples}


_lines: WeakKeyDictionary[asyncio.AbstractEventLoop, Line] = WeakKeyDictionary()


def the_line() -> Line:
    """Return the line of the running event loop."""
    loop = asyncio.get_running_loop()
    if loop not in _lines:
        _lines[loop] = Line()
    return _lines[loop]


def loop_time() -> float:
    """Return the time by which the line's timer runs."""
    return asyncio.get_running_loop().time()


@contextmanager
def background_rules(rules: Rules) -> Iterator[None]:
    """Apply ``rules`` to the background creates within the context, also to those of tasks that start in it."""
    token = _rules.set(rules)
    try:
        yield
    finally:
        _rules.reset(token)


@asynccontextmanager
async def in_background(store: object, size: int) -> AsyncIterator[None]:
    """Let the create in the context yield to commits. A small one just passes."""
    async with the_line().turn(store, size) if size > SMALL_BYTES else nullcontext():
        yield
