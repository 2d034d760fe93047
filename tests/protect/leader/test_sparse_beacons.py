"""A frugal system writes few beacons, and no reader takes that for a fault or for the end of the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import datetime

import psycopg
import pytest

from tests.support.failover.samples import leader_status
from tests.support.sites.protect_process import VERB, Process, Site, site
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import Polls
from threefold.features.failover.detection.store_monitor import StoreMonitor
from threefold.features.registered import FEATURES
from threefold.features.undo.alerts.log_follower import LogFollower
from threefold.health.monitor.system_condition import condition_of
from threefold.health.status.collector import read_protection
from threefold.health.status.seen import stores_seen
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.components import Components
from threefold.protect.leader.election import Contender, Election, TakeoverObservation, TakeoverTimeouts
from threefold.protect.leader.idleness import Idleness
from threefold.protect.primary.commit_wait import CommitReport
from threefold.protect.reports import wake_up
from threefold.protect.reports.leader_beacon import WAKE_S, LeaderStatus, StoreLine, read_leader, write_leader
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.store_writes import StoreWrites
from threefold.protect.sites.monitor_report import ProbeResult
from threefold.storage.stores.store import Unknown

_NAMES = ("S1", "S2", "S3")
_ALL, _OTHERS = dict.fromkeys(_NAMES), dict.fromkeys(_NAMES[1:])
_LINES = tuple(StoreLine(name, "voting", 0, 0, 0, 0, "") for name in _NAMES)
_SPARING = leader_status(stores=_LINES, commits=CommitReport(answered_s=0.5), spared="S1")
_KEYRING = Keyring(bytes(32))
_QUICK = """
from threefold.protect.reports import leader_beacon as beacon, store_writes
from threefold.protect.leader import beacon_writer, idleness
idleness._SPARSE_QUIET_S = idleness._AFTER_REQUEST_S = 3
idleness._REFUSED_FOR_S = beacon.WAKE_POLL_S = beacon.PERIOD_S = 0.5
beacon_writer.SPARSE_BEACON_S = store_writes.SPARSE_BEACON_S = beacon.IDLE_PERIOD_S = 3600
"""


@pytest.mark.parametrize("is_sparse", [False, True])
def test_frequent_commits_leave_only_a_frugal_leader_quiet(is_sparse: bool) -> None:
    idleness = Idleness(0, 2**24)
    idleness.is_sparse = is_sparse
    for second in range(60):
        idleness.observe(replace(_SPARING, received=Lsn(second)), second)
    assert idleness.is_quiet(60) == is_sparse


def test_a_store_is_skipped_only_briefly_and_while_two_others_keep_pace() -> None:
    writes = StoreWrites(0)
    writes.record(_OTHERS, _OTHERS, 0)
    assert not writes.may_skip("S1", 0)
    writes.record(_ALL, _ALL, 0)
    assert [writes.may_skip("S1", now) for now in (2, 6)] == [True, False]
    writes.record(_OTHERS, _OTHERS, 28)
    assert [writes.may_skip("S1", now) for now in (29, 30)] == [True, False]
    writes.record(_OTHERS, {"S3": None}, 29)
    assert not writes.may_skip("S1", 29)


@pytest.mark.parametrize(("now", "is_well"), [(30, True), (40, False)])
def test_only_the_time_of_refused_writes_counts_against_a_spared_store(now: int, is_well: bool) -> None:
    writes = StoreWrites(0)
    writes.record(_ALL, _ALL, 0)
    writes.skip("S1", 28)
    writes.record(_ALL, _OTHERS, now)
    leader = replace(_SPARING, accepted_s=writes.ages(now), skipped_s=writes.skipped())
    seen = stores_seen(_NAMES, _ALL, {}, leader, 0)[0]
    assert (seen.wrote_s, seen.well) == (now, is_well)
    of_earlier_build = replace(leader, skipped_s={}, spared="")
    assert stores_seen(_NAMES, _ALL, {}, of_earlier_build, 0)[0].well == is_well
    feed = LeaderFeed()
    feed.written(leader, {}, 0)
    assert (not condition_of(feed, 0, 1).store_problems["S1"]) == is_well


@pytest.mark.parametrize(("reached", "limit"), [(("S1",), 5 + WAKE_S), (("S1", "S2"), 5), (("S2",), 5)])
async def test_a_waiting_server_allows_more_time_only_with_the_spared_store_alone(
    reached: tuple[str, ...], limit: float
) -> None:
    stores = {name: MemoryStore(name) for name in reached}
    await write_leader(stores, _SPARING, _KEYRING, SystemClock())
    seen = TakeoverObservation(await read_leader(stores, _KEYRING), streams=True)
    election = Election(TakeoverTimeouts(5), 0, 0, Contender())
    assert [bool(election.takeover_reason(seen, now)) for now in (0, limit - 1, limit)] == [False, False, True]


class _Unreachable(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> Unknown:
        return Unknown("no route")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("second", "seen"), [(_Unreachable, ProbeResult.UNKNOWN), (MemoryStore, ProbeResult.SILENT)])
async def test_a_monitor_does_not_judge_by_the_spared_store_alone(second: type[MemoryStore], seen: ProbeResult) -> None:
    stores, clock = {"S1": MemoryStore("S1"), "S2": second("S2"), "S3": _Unreachable("S3")}, SystemClock()
    await write_leader(stores, _SPARING, _KEYRING, clock)
    monitor = StoreMonitor(stores, _KEYRING, clock, clock.monotonic, reads_reports=False, on_news=lambda _: None)
    running = asyncio.create_task(monitor.run())
    await clock.sleep(25)
    await cancel_and_wait(running)
    assert monitor.draas().seen is seen
    assert (wake_up.KEY in stores["S1"].objects) == (seen is ProbeResult.UNKNOWN)


@asynccontextmanager
async def _one_store_charges() -> AsyncIterator[tuple[Site, Components]]:
    async with site(settings={"autovacuum": "off"}) as env, env.parts() as parts:
        env.config.write_text(env.config.read_text().replace('"own-S1"', '"aws-s3"'))
        arguments = ["-c", _QUICK + VERB, "protect", "--config", str(env.config)]
        env.processes.append(Process(arguments, env.home / "protect.log", env.environment()))
        yield env, parts


async def _beacon(parts: Components, shows: Callable[[LeaderStatus], object], *names: str) -> LeaderStatus:
    async for _ in Polls("the expected beacon"):
        leader = await read_leader({name: parts.stores[name] for name in names or _NAMES}, parts.keyring)
        if leader is not None and shows(leader):
            return leader
    raise AssertionError


@pytest.mark.slow
async def test_the_watcher_reads_beyond_a_sparse_beacon_without_the_store_that_charges() -> None:
    async with _one_store_charges() as (env, parts):
        await _beacon(parts, lambda each: each.state == "streaming")
        await env.sync()
        await env.primary.sql("CREATE TABLE events ()")
        sparse = await _beacon(parts, lambda each: each.is_sparse)
        follower = LogFollower(parts.stores, parts.keyring, parts.clock, avoided="S1")
        await follower.newest()

        def paid_reads() -> int:
            return sum(each.requests for each in parts.stores["S1"].traffic() if each.purpose == "log")

        for _ in range(5):
            ((position,),) = await env.primary.sql("SELECT pg_logical_emit_message(true, 'a', 'b')::text")
        before = paid_reads()
        assert (await follower.newest()).extent.end > Lsn.parse(position) > sparse.settled
        assert paid_reads() == before
        status = await read_protection(parts, FEATURES)
        assert status.leader is not None
        assert status.leader.settled > Lsn.parse(position)


@pytest.mark.slow
async def test_a_watched_leader_spares_a_store_until_its_reader_asks_or_another_store_fails() -> None:
    async with (
        _one_store_charges() as (env, parts),
        await psycopg.AsyncConnection.connect(env.primary.dsn(), application_name="threefold status"),
    ):
        newest = await _beacon(parts, lambda each: each.skipped_s.get("S1", 0) > 12)
        assert [each.well for each in (await read_protection(parts, FEATURES)).stores] == [True] * 3
        old = await _beacon(parts, bool, "S1")
        assert (datetime.fromisoformat(newest.at) - datetime.fromisoformat(old.at)).total_seconds() > 10

        woken = await wake_up.current_leader({"S1": parts.stores["S1"]}, parts.keyring, parts.clock)
        assert woken is not None
        assert woken.beat > newest.beat

        newest = await _beacon(parts, lambda each: each.spared and each.skipped_s)
        env.stores["S2"].kill()
        await _beacon(parts, lambda each: each.beat > newest.beat + 3, "S1")


@pytest.mark.parametrize(("age_s", "remedy"), [(1, "mount it writable"), (3600, "")])
def test_a_late_answer_keeps_the_remedy_that_the_leader_has_just_reported(age_s: int, remedy: str) -> None:
    leader = replace(_SPARING, remedies={"S1": "mount it writable"})
    assert stores_seen(_NAMES, {**_ALL, "S1": Unknown("")}, {}, leader, age_s)[0].remedy == remedy
