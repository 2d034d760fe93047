"""A store that accepts one write per second to a key, as Google's and Cloudflare's do, passes the probe."""

from __future__ import annotations

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.probe import MAX_PAUSES_S, RetryingStore, probe
from threefold.storage.stores.store import CreateResult, Throttled, Unknown


class _Clock(SystemClock):
    """A clock whose `sleep` returns immediately and moves the time."""

    def __init__(self) -> None:
        super().__init__()
        self.slept = 0.0

    def monotonic(self) -> float:
        return self.slept

    async def sleep(self, seconds: float) -> None:
        self.slept += seconds


class _Limited(MemoryStore):
    """A store that accepts one write per second to a key. With ``applies``, it executes the creates that it refuses."""

    def __init__(self, clock: _Clock, *, applies: bool = False) -> None:
        super().__init__("S1")
        self._now, self._applies, self._last = clock, applies, dict[str, float]()
        self.refused = 0

    def _too_soon(self, key: str) -> bool:
        soon = self._now.monotonic() - self._last.get(key, -9.0) < 1
        self.refused += soon
        if not soon:
            self._last[key] = self._now.monotonic()
        return soon

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        if self._applies and key not in self.objects:
            await super().create(key, body)
            return Throttled("S1 answered 503 SlowDown")
        return Throttled("S1 answered 429 SlowDown") if self._too_soon(key) else await super().create(key, body)

    async def write(self, key: str, body: bytes) -> None | Unknown:
        return Throttled("S1 answered 429 SlowDown") if self._too_soon(key) else await super().write(key, body)


async def test_a_rate_limited_store_passes_the_probe() -> None:
    clock = _Clock()
    store = _Limited(clock)
    report = await probe(store, clock)
    assert report.passed, report.refusal
    assert store.refused
    assert clock.slept < 10


async def test_a_refused_create_that_was_executed_is_recognised() -> None:
    clock = _Clock()
    store = RetryingStore(_Limited(clock, applies=True), clock)
    assert await store.create("k", b"ours") is CreateResult.CREATED
    assert await store.create("k", b"another's") is CreateResult.EXISTS


async def test_retries_end_after_a_limit() -> None:
    class Busy(MemoryStore):
        async def write(self, key: str, body: bytes) -> None | Unknown:
            return Throttled("S1 answered 503")

    clock = _Clock()
    assert isinstance(await RetryingStore(Busy("S1"), clock).write("k", b""), Throttled)
    assert 0 < clock.slept <= MAX_PAUSES_S
