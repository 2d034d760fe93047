"""The cache keeps only known answers, and only as long as the table says."""

from tests.support.monitoring.simulation import KEYRING, NAMES, Link, SimulatedClock
from tests.support.storage.memory import MemoryStore
from threefold.health.facts.fact_cache import FactCache, RefreshPace
from threefold.health.facts.fact_table import DAMAGE, FIRST_MANIFESTS, NEVER, SCRUB_TIME, SNAPSHOTS
from threefold.health.facts.store_access import StoreAccess
from threefold.storage.stores.health import HealthBook


class System:
    """Three empty stores, whose requests are counted."""

    def __init__(self) -> None:
        self.clock = SimulatedClock()
        self.links = {name: Link(MemoryStore(name)) for name in NAMES}
        self.access = StoreAccess(self.links, KEYRING, HealthBook(NAMES), self.clock)
        self.facts = FactCache(self.clock, 100)

    async def asks(self, reading) -> bool:
        before = self.links["S1"].requests
        await reading
        return self.links["S1"].requests > before

    def cut(self, *names: str) -> None:
        for name, link in self.links.items():
            link.cut = name in names

    def pass_time(self, seconds: float) -> None:
        self.clock._time += seconds


async def test_a_status_reads_again_after_the_time_or_in_another_situation() -> None:
    system = System()
    system.facts.expect("epoch 1")
    assert await system.asks(system.facts.get(DAMAGE, system.access))
    system.pass_time(70)
    assert not await system.asks(system.facts.get(DAMAGE, system.access))
    system.pass_time(31)
    assert await system.asks(system.facts.get(DAMAGE, system.access))
    system.facts.expect("epoch 2")
    assert await system.asks(system.facts.get(DAMAGE, system.access))


async def test_a_status_keeps_neither_an_unknown_answer_nor_the_lack_of_a_snapshot() -> None:
    system = System()
    system.cut("S2", "S3")
    assert await system.facts.get(DAMAGE, system.access) is None
    system.cut()
    assert await system.facts.get(DAMAGE, system.access) is not None
    for _ in range(2):
        assert await system.asks(system.facts.get(FIRST_MANIFESTS, system.access))


async def test_the_monitor_keeps_an_answer_for_two_intervals_without_the_stores() -> None:
    system, pace = System(), RefreshPace(300)
    await system.facts.refresh(SCRUB_TIME, pace, system.access)
    system.cut("S2", "S3")
    for expected in (NEVER, NEVER, None):
        system.pass_time(300)
        await system.facts.refresh(SCRUB_TIME, pace, system.access)
        assert system.facts.value(SCRUB_TIME) == expected


async def test_the_monitor_waits_for_the_interval_unless_a_change_is_expected() -> None:
    system, pace = System(), RefreshPace(300)
    for is_first in (True, False):
        assert await system.asks(system.facts.refresh(SCRUB_TIME, pace, system.access)) == is_first
        assert await system.asks(system.facts.refresh(SNAPSHOTS, pace, system.access)), "there is no snapshot yet"
        system.pass_time(60)


async def test_an_idle_leader_reads_rarely_what_would_wake_it() -> None:
    system, pace = System(), RefreshPace(300, idle_since=0)
    asked = []
    for _ in range(7):
        asked.append(await system.asks(system.facts.refresh(SCRUB_TIME, pace, system.access)))
        assert system.facts.value(SCRUB_TIME) == NEVER
        system.pass_time(300)
    assert asked == [True, *[False] * 5, True]
