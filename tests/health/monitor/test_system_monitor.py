"""Monitors of several processes on shared stores, in simulated time: long outages, races, and stale values."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.support.monitoring.simulation import KEYRING, NAMES, WAITING, Node, World, world
from tests.support.statuses import status_of
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import outlast
from threefold.features.drill.drill_health import DRILLS
from threefold.features.failover.failover_health import StandbyWatch
from threefold.features.managed_database.source_health import CopyWatch
from threefold.health.facts.fact_cache import FactCache, RefreshPace
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor.leader_watch import Watched
from threefold.kernel.clock import SystemClock
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.primary.commit_wait import Effect, commit_finding
from threefold.protect.reports.leader_beacon import LEADER
from threefold.protect.sites.agent_beacon import SiteAgentStatus, write_agent
from threefold.storage.stores.health import HealthBook
from threefold.upkeep.scrub.scrub_record import ScrubRecord, write_record

__all__ = ["world"]  # a fixture

NOT_WAITING = replace(WAITING, problems=(commit_finding(Effect.UNCONFIRMED, "commits do not wait"),))
ONE_FAULT = ["protection began", "protection ended"]


async def test_simultaneous_observers_report_a_dead_leader_once(world: World) -> None:
    leader, *observers = (Node(world, leads=number == 0) for number in range(4))
    assert await world.after(40) == []
    assert observers[0].value("protected")
    leader.task.cancel()
    assert await world.after(100) == ["protection began"]
    assert not leader.value("protected")  # as after a hang of its work
    late = Node(world, leads=False)
    for _ in range(12):
        assert await world.after(5) == []
        assert (late.value("protected"), late.value("store_up")) == (False, None)
    Node(world, leads=True)
    assert await world.after(100) == ["protection ended"]


async def test_a_short_fault_sends_nothing_and_unknown_ends_nothing(world: World) -> None:
    Node(world, leads=True)
    for commits, seconds, messages in (
        (NOT_WAITING, 20, []),
        (WAITING, 60, []),
        (NOT_WAITING, 60, ["protection began"]),
        (replace(WAITING, error="no answer"), 100, []),
        (replace(WAITING, answered_s=11), 100, []),
        (WAITING, 60, ["protection ended"]),
    ):
        world.commits = commits
        assert await world.after(seconds) == messages


async def test_messages_are_sent_without_any_store(world: World) -> None:
    leader, faults = Node(world, leads=True), ("protection", "store/S1", "store/S2", "store/S3")
    leader.cut(*NAMES)
    assert sorted(await world.after(200)) == [f"{fault} began" for fault in faults]
    leader.cut()
    assert sorted(await world.after(100)) == [f"{fault} ended" for fault in faults]


async def test_an_observer_that_cannot_see_the_leader_does_not_repeat_itself(world: World) -> None:
    Node(world, leads=True)
    Node(world, leads=False).monitor.feed.read = lambda *_, **__: None
    assert await world.after(700) == ONE_FAULT


async def test_undelivered_messages_survive_their_sender_in_order(world: World) -> None:
    leader = Node(world, leads=True)
    world.receiver_error, world.commits = "HTTP status 503", NOT_WAITING
    await world.after(60)
    world.commits = WAITING
    await world.after(60)
    assert leader.value("alert_receivers_failing") == 1
    leader.task.cancel()
    world.receiver_error = ""
    Node(world, leads=True)
    assert await world.after(150) == ONE_FAULT


async def test_the_lock_of_a_sender_that_died_expires(world: World) -> None:
    first = Node(world, leads=False)
    assert await world.after(39) == []
    assert first.monitor.notifier.log.entries
    first.task.cancel()
    Node(world, leads=False)
    assert await world.after(50) == []
    assert await world.after(30) == ["protection began"]


async def test_the_fault_of_a_replaced_store_ends(world: World) -> None:
    Node(world, leads=True).cut("S3")
    assert await world.after(60) == ["store/S3 began"]
    world.members = ("S1", "S2")
    assert await world.after(60) == ["store/S3 ended"]


async def test_only_a_complete_scrub_counts_and_its_age_expires(world: World) -> None:
    async def scrub(**result) -> None:
        record = ScrubRecord(started=world.clock.now().isoformat(), **result)
        await write_record(world.stores, record, KEYRING, world.clock)

    leader = Node(world, leads=True, max_scrub_age_s=300)
    await scrub(finished=True)
    assert await world.after(200) == []
    await scrub(finished=False)
    await scrub(finished=True, away={"S1": "no answer"})
    assert await world.after(200) == ["scrub began"]
    assert leader.value("scrub_age_seconds") == 400
    leader.cut("S1", "S2")
    assert "scrub ended" not in await world.after(600)
    assert leader.value("scrub_age_seconds") is None
    leader.cut()
    await scrub(finished=True)
    assert "scrub ended" in await world.after(150)


async def test_an_idle_leader_sends_few_requests_and_a_scrape_none(world: World) -> None:
    leader = Node(world, leads=True)
    await world.after(60)
    leader.links["S1"].requests = 0
    for _ in range(300):
        await world.after(1)
        assert leader.value("protected")
    assert leader.links["S1"].requests <= 15


@pytest.mark.usefixtures("virtual_time")
async def test_an_idle_leader_reads_the_drills_at_each_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    """A drill can end long after it has woken the leader, and the alert for a failed one depends on this read."""
    reads: list[object] = []

    async def read_drills(access: object) -> object:
        reads.append(access)
        return object()

    monkeypatch.setitem(vars(DRILLS), "read", read_drills)
    stores, clock = {name: MemoryStore(name) for name in NAMES}, SystemClock()
    facts, access = FactCache(clock), StoreAccess(stores, KEYRING, HealthBook(NAMES), clock)
    for _ in range(2):
        await facts.refresh(DRILLS, RefreshPace(300, idle_since=0), access)
        await outlast(300)
    assert len(reads) == 2


async def test_one_outdated_store_does_not_prove_that_the_leader_is_dead(world: World) -> None:
    leader, observer = Node(world, leads=True), Node(world, leads=False)
    await world.after(40)
    leader.cut("S3")
    observer.cut("S1", "S2")
    await world.after(60)
    assert observer.state() == "unknown"


async def test_a_newer_copy_in_a_store_that_returns_does_not_revive_a_dead_leader(world: World) -> None:
    leader = Node(world, leads=True)
    await world.after(20)
    old = await world.stores["S1"].read(LEADER)
    await world.after(4)
    leader.task.cancel()
    for name in ("S1", "S2"):  # it was killed while it wrote
        await world.stores[name].write(LEADER, old)
    observer = Node(world, leads=False)
    observer.cut("S3")
    await world.after(60)
    observer.cut()
    for _ in range(30):
        await world.after(1)
        assert not observer.value("protected")
    assert observer.state() == "unprotected"


async def test_a_source_that_cannot_be_measured_has_no_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    results = [Mock(faults=(Finding("source", Severity.CRITICAL, "the copy receives no changes"),))]

    async def read_copy(*_):
        return results.pop()

    monkeypatch.setattr("threefold.features.managed_database.source_health.read_copy", read_copy)
    source = CopyWatch(Mock(sites=tuple), 0)
    with pytest.raises(IndexError):
        await source.run(Mock, SystemClock())
    assert source.newest == Watched()


async def test_a_standby_that_does_not_replay_is_reported_once(world) -> None:
    async def messages(seconds: int, *, ready: bool) -> list[str]:
        found = []
        for _ in range(0, seconds, 5):
            at = world.clock.now().isoformat()
            status = SiteAgentStatus("cloud", "run", 1, at, "", "", 1, "protected", "standby", copy_ready=ready)
            await write_agent(world.stores, status, KEYRING, world.clock)
            found += await world.after(5)
        return [each for each in found if each.startswith("standby")]

    Node(world, leads=True).monitor.watches = [StandbyWatch(("office", "cloud"), "cloud", 20)]
    assert await messages(20, ready=False) + await messages(60, ready=True) == [], "a restart is no fault"
    assert await messages(120, ready=False) == ["standby/cloud began"]
    assert await messages(120, ready=True) == ["standby/cloud ended"]


@pytest.mark.parametrize(("leads", "said"), [(True, "is starting"), (False, "was stopped")])
async def test_a_leader_that_starts_again_for_other_stores_was_not_stopped(
    world: World, leads: bool, said: str
) -> None:
    monitor = Node(world, leads=leads).monitor
    await world.after(10)
    monitor.forget_observations()
    monitor.feed.read({"S1": replace(status_of().leader, state="stopped")}, world.clock.monotonic(), certain=True)
    assert said in monitor.not_protecting()
