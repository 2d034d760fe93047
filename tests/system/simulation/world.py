"""The simulated world: virtual time, random numbers from one seed, three stores, and processes that stall and crash.

Everything is an event on one heap, ordered by time and number, and all random numbers come from one `random.Random`. A
seed therefore reproduces a run exactly. `World.trace` is a checksum of all events.

A request to a store may be delayed, reordered, lost, answered with 503, or applied without a reply or long after the
client gave up. A listing may lack the newest keys. A store may be unreachable, return damaged bytes, or come back
with an empty disk (tests/README.md#simulation-of-the-log).
"""

from __future__ import annotations

import heapq
import random
import zlib
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

from threefold.kernel.errors import ThreefoldError
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.log_walk import SupersededError
from threefold.storage.quorum.objects import SEAL_BYTES
from threefold.storage.quorum.requests import Create, Delete, FanOut, List, Pause, Read, Request
from threefold.storage.stores.store import ABSENT, CreateResult, ListedObject, Page, Unknown

STORES = ("S1", "S2", "S3")
TIMEOUT_S = 1.0
PAGE_KEYS = 60

TIMED_OUT = Unknown("did not answer in time")
UNAVAILABLE = Unknown("503")
OTHER_DISK = Unknown("another incarnation of this store")


@dataclass(slots=True)
class Faults:
    """The probability of each fault of a request."""

    lost: float = 0.0  # never arrives
    refused: float = 0.0  # 503, or 409 "conflicting request": not applied
    late: float = 0.0  # applied up to a minute after the client gave up
    reply_lost: float = 0.0  # applied, but the client gets no reply
    stale_lists: float = 0.0  # a listing lacks the keys of the last seconds
    damaged_write: float = 0.0  # an entry is stored damaged, and the client gets no reply; on two stores at most


class SimStore:
    """The disk of one store, and the connection to it."""

    def __init__(self, name: str, latency: float) -> None:
        self.name = name
        self.latency = latency
        self.faults = Faults()
        self.objects: dict[str, bytes] = {}
        self.keys_by_prefix: dict[str, set[str]] = {}  # the keys by their prefix up to the last slash
        self.created_at: dict[str, float] = {}
        self.damaged: dict[str, bytes] = {}
        self.changes: list[tuple[float, str, bytes | None]] = []  # time, key and body; None for a deletion
        self.incarnation = 0
        self.up = True  # False: no response at all
        self.gone = False  # the bucket does not exist: requests fail until it is created again

    def perform(self, request: Request, now: float, stale: bool) -> Any:
        """Applies a request to the disk and returns the response."""
        match request:
            case Read(_, key, length):
                body = self.damaged.get(key)
                if body is None:
                    body = self.objects.get(key)
                    if body is None:
                        return ABSENT
                return body if length is None else body[:length]
            case Create(_, key, body):
                if key in self.objects:
                    return CreateResult.EXISTS
                self.put(key, body, now)
                return CreateResult.CREATED
            case List(_, prefix, after):
                created_at = self.created_at
                found = sorted(
                    key
                    for key in self.keys_by_prefix.get(prefix, ())
                    if key > after and not (stale and created_at[key] > now - 5)
                )
                listed = tuple(ListedObject(key, len(self.objects[key])) for key in found[:PAGE_KEYS])
                return Page(listed, last=len(found) <= PAGE_KEYS)
            case Delete(_, names):
                for key in names:
                    if self.objects.pop(key, None) is not None:
                        self.keys_by_prefix[key.rpartition("/")[0]].discard(key)
                        self.changes.append((now, key, None))
                    self.damaged.pop(key, None)
                return None

    def put(self, key: str, body: bytes, now: float) -> None:
        self.objects[key] = body
        self.created_at[key] = now
        self.changes.append((now, key, body))
        self.keys_by_prefix.setdefault(key.rpartition("/")[0], set()).add(key)

    def wipe(self, now: float) -> None:
        """Loses the disk with all objects. Requests to the old incarnation are refused from now on."""
        self.changes += [(now, key, None) for key in self.objects]
        self.objects.clear()
        self.keys_by_prefix.clear()
        self.damaged.clear()
        self.incarnation += 1
        self.gone = True


class World:
    """Virtual time, random numbers, and the stores."""

    def __init__(self, seed: object, *, verbose: bool = False) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.now = 0.0
        self.trace = 0
        self.requests = 0
        self.stores = {name: SimStore(name, self.rng.choice((0.004, 0.01, 0.03, 0.3))) for name in STORES}
        # Called with each applied request and its response.
        self.observers: list[Callable[[SimStore, Request, Any], None]] = []
        # Called before each deletion is applied.
        self.deletion_checks: list[Callable[[SimStore, Delete], None]] = []
        self._verbose = verbose
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._number = 0

    def add(self, name: str) -> SimStore:
        """Adds an empty store, which is not a member."""
        store = self.stores[name] = SimStore(name, self.rng.choice((0.004, 0.01, 0.03, 0.3)))
        store.faults = next(iter(self.stores.values())).faults
        return store

    def at(self, delay: float, event: Callable[[], None]) -> None:
        self._number += 1
        heapq.heappush(self._heap, (self.now + delay, self._number, event))

    def run(self, until: float, done: Callable[[], bool] = lambda: False) -> None:
        """Processes events up to a time, or until ``done`` returns true."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            self.now, _, event = heapq.heappop(heap)
            event()
            if done():
                return
        self.now = until

    def note(self, text: str) -> None:
        """Adds a line to the trace."""
        self.trace = zlib.crc32(f"{self.now!r} {text}".encode(), self.trace)
        if self._verbose:
            print(f"{self.now:10.4f}  {text}")

    def send(
        self, process: Process, request: Request, reply: Callable[[Any], None], incarnation: int | None = None
    ) -> None:
        """Sends one request. The process gets exactly one reply, at the latest after the timeout."""
        self.requests += 1
        store = self.stores[request.store]
        faults, rng, sent = store.faults, self.rng, self.now
        request_delay = store.latency * (0.5 + rng.random())
        reply_delay = store.latency * (0.5 + rng.random())
        draw = rng.random()
        if draw < 0.03:
            request_delay *= 10
        expects_reply, damaged_write = True, False
        if draw > 0.5:  # values below 0.5 belong to the delay above
            draw = 1 - draw
            if draw < faults.lost:
                self.at(TIMEOUT_S, lambda: process.deliver(lambda: reply(TIMED_OUT)))
                return
            draw -= faults.lost
            if 0 <= draw < faults.refused:
                self.at(request_delay + reply_delay, lambda: process.deliver(lambda: reply(UNAVAILABLE)))
                return
            draw -= faults.refused
            if 0 <= draw < faults.late:
                request_delay = TIMEOUT_S + rng.random() ** 3 * 60
                self.at(TIMEOUT_S, lambda: process.deliver(lambda: reply(TIMED_OUT)))
                expects_reply = False
            draw -= faults.late
            if expects_reply and 0 <= draw < faults.reply_lost:
                expects_reply = False
                replied_after = TIMEOUT_S if rng.random() < 0.5 else request_delay + reply_delay
                self.at(replied_after, lambda: process.deliver(lambda: reply(TIMED_OUT)))
            draw -= faults.reply_lost
            damaged_write = expects_reply and 0 <= draw < faults.damaged_write and self._may_damage(request)
            if damaged_write:
                expects_reply = False
                self.at(request_delay + reply_delay, lambda: process.deliver(lambda: reply(TIMED_OUT)))
        if expects_reply and request_delay >= TIMEOUT_S:
            expects_reply = False
            self.at(TIMEOUT_S, lambda: process.deliver(lambda: reply(TIMED_OUT)))
        stale = rng.random() < faults.stale_lists if type(request) is List else False

        def arrive() -> None:
            if not store.up:
                if rng.random() < 0.2 and type(request) is Create:  # the network delivers it later
                    self.at(rng.random() * 20, lambda: self._apply(store, request, incarnation, stale))
                if expects_reply:
                    self.at(max(0.0, sent + TIMEOUT_S - self.now), lambda: process.deliver(lambda: reply(TIMED_OUT)))
                return
            answer = self._apply(store, request, incarnation, stale)
            if damaged_write and answer is CreateResult.CREATED and self._may_damage(request):
                self.note(f"{store.name} has damaged {request.key}")
                store.damaged[request.key] = bytes(len(request.body))
            if expects_reply:
                if self.now + reply_delay > sent + TIMEOUT_S:
                    answer = TIMED_OUT
                    self.at(sent + TIMEOUT_S - self.now, lambda: process.deliver(lambda: reply(answer)))
                else:
                    self.at(reply_delay, lambda: process.deliver(lambda: reply(answer)))

        self.at(request_delay, arrive)

    def _may_damage(self, request: Request) -> bool:
        """Allows damage to an entry on two stores at most, so that no settled entry is damaged everywhere."""
        is_entry = (
            type(request) is Create and request.key.startswith(object_keys.LOG) and len(request.body) > SEAL_BYTES
        )
        if not is_entry or not object_keys.last_number(request.key):
            return False
        return sum(request.key in store.damaged for store in self.stores.values()) < 2

    def _apply(self, store: SimStore, request: Request, incarnation: int | None, stale: bool) -> Any:
        if not store.up or store.gone:
            return UNAVAILABLE
        if incarnation is not None and incarnation != store.incarnation:
            return OTHER_DISK
        if type(request) is Delete:
            for guard in self.deletion_checks:
                guard(store, request)
        answer = store.perform(request, self.now, stale)
        key = getattr(request, "key", "")
        self.trace = zlib.crc32(key.encode(), self.trace ^ (self._number & 0xFFFFFFFF))
        if self._verbose and type(request) in (Create, Delete):
            print(f"{self.now:10.4f}    {store.name} {type(request).__name__} {key or ' '.join(request.keys)} {answer}")
        for watch in self.observers:
            watch(store, request, answer)
        return answer


class Process:
    """A process that can stall, which delays its events, and crash, which discards them."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.alive = True
        self.stalled_until = 0.0

    @property
    def stalled(self) -> bool:
        return self.world.now < self.stalled_until

    def deliver(self, event: Callable[[], None]) -> None:
        if not self.alive:
            return
        if self.world.now < self.stalled_until:
            self.world.at(self.stalled_until - self.world.now, lambda: self.deliver(event))
            return
        event()

    def later(self, delay: float, event: Callable[[], None]) -> None:
        self.world.at(delay, lambda: self.deliver(event))

    def stall(self, seconds: float) -> None:
        self.world.note(f"{self.name} stalls for {seconds:.1f} s")
        self.stalled_until = max(self.stalled_until, self.world.now + seconds)

    def crash(self, why: str = "crashes") -> None:
        if self.alive:
            self.world.note(f"{self.name} {why}")
        self.alive = False


@dataclass(slots=True)
class Execution:
    """Runs a procedure in a process, as driver.py does in production."""

    process: Process
    procedure: Generator[Any, Any, Any]
    done: Callable[[Any], None]
    failed: Callable[[Exception], None]
    incarnations: dict[str, int] = field(
        default_factory=dict
    )  # the incarnation of each store that this client saw first

    def start(self) -> Execution:
        self._resume(None)
        return self

    def _resume(self, value: Any) -> None:
        try:
            step = self.procedure.send(value)
        except StopIteration as end:
            self.done(end.value)
            return
        except (ThreefoldError, SupersededError, ValueError) as error:
            self.failed(error)
            return
        if isinstance(step, Pause):
            pause = step.seconds * (0.5 + self.process.world.rng.random())
            self.process.later(pause, lambda: self._resume(None))
        else:
            self._ask(step)

    def _ask(self, ask: FanOut) -> None:
        answers: dict[int, Any] = {}
        wanted, enough, over = len(ask.requests), ask.enough, False

        grace = getattr(ask, "grace", 0.0)  # how long to wait for the other replies once there are enough

        def resume(count: int) -> None:
            nonlocal over
            if not over and len(answers) == count:
                over = True
                self._resume(answers)

        def on_reply(place: int, answer: Any) -> None:
            if over:
                return
            answers[place] = answer
            count = len(answers)
            if count == wanted:
                resume(count)
            elif enough(answers):
                if grace:
                    self.process.later(grace, lambda: resume(count))
                else:
                    resume(count)

        if not wanted:
            self._resume({})
        world, process, incarnations = self.process.world, self.process, self.incarnations
        for place, request in enumerate(ask.requests):
            pin = (
                None if type(request) is Read and request.key == object_keys.FORMAT else incarnations.get(request.store)
            )
            world.send(process, request, lambda answer, place=place: on_reply(place, answer), pin)


def run_immediately(
    world: World, procedure: Generator[Any, Any, Any], stores: tuple[str, ...], pauses: int = 60
) -> Any:
    """Runs a procedure with immediate responses of ``stores``. Raises TimeoutError if it cannot decide."""
    value: Any = None
    while True:
        try:
            step = procedure.send(value)
        except StopIteration as end:
            return end.value
        if isinstance(step, Pause):
            pauses -= 1
            if not pauses:
                raise TimeoutError
            value = None
            continue
        value = {
            place: world.stores[request.store].perform(request, world.now, stale=False)
            for place, request in enumerate(step.requests)
            if request.store in stores
        }
