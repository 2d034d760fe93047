"""An idle leader sends few requests, and every process that needs a current beacon still gets one."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import replace
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.failover.samples import leader_status
from tests.support.sites.protect_process import VERB, Process, Site, site, until
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import Polls
from threefold.features.registered import FEATURES
from threefold.features.undo.alerts.log_follower import LogFollower, PrimaryEnd
from threefold.features.undo.undo_session import LiveDatabase
from threefold.health.monitor.system_condition import condition_of
from threefold.health.rules.protection import Commits, Protection, StoreSeen, assess
from threefold.health.status.collector import read_protection
from threefold.health.status.seen import leader_seen
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.leader import idle_leader
from threefold.protect.leader.election import Contender, Election, TakeoverObservation, TakeoverTimeouts
from threefold.protect.leader.idleness import QUIET_S, Idleness
from threefold.protect.primary.commit_wait import CommitReport
from threefold.protect.reports import wake_up
from threefold.protect.reports.leader_beacon import (
    IDLE_PERIOD_S,
    WAKE_POLL_S,
    WAKE_S,
    LeaderStatus,
    StoreLine,
    read_leader,
    read_leaders,
    sequence,
    write_leader,
)
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.line_report import LineReport
from threefold.recover.before.first_questions import protected_server
from threefold.recover.server_settings.original_server import decide, sign_of_life
from threefold.storage.quorum import object_keys
from threefold.storage.stores.store import Unknown

_NAMES = ("S1", "S2", "S3")
_SEGMENT_BYTES = 16 << 20
_LINES = tuple(StoreLine(name, "voting", 0, 0, 0, 0, "") for name in _NAMES)
_WELL = leader_status(settled=Lsn(8), received=Lsn(8), stores=_LINES, commits=CommitReport(answered_s=0.5))
_IDLE = replace(_WELL, idle_s=IDLE_PERIOD_S)
_SOON_IDLE = """
from threefold.protect.reports import leader_beacon as beacon
from threefold.protect.leader import idleness, voters
voters._IDLE_MEMORY_PERIOD_S = 6
idleness.QUIET_S = idleness._REFUSED_FOR_S = beacon.WAKE_POLL_S = beacon.PERIOD_S = 0.5
"""


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"settled": Lsn(_SEGMENT_BYTES), "received": Lsn(_SEGMENT_BYTES)},
        {"settled": Lsn(7), "state": "waiting-for-stores"},
        {"state": "waiting-for-primary"},
        {"snapshot_pending": True},
        {"line": LineReport(owed_bytes=_SEGMENT_BYTES)},
        {"commits": CommitReport(answered_s=1, error="no answer")},
        {"stores": (replace(_LINES[0], state="behind"), *_LINES[1:])},
    ],
)
def test_a_change_or_a_fault_ends_the_quiet(change: dict[str, Any]) -> None:
    idleness = Idleness(0, _SEGMENT_BYTES)
    idleness.observe(_WELL, 0)
    idleness.observe(replace(_WELL, **change), QUIET_S)
    assert idleness.is_quiet(QUIET_S) == (not change)


def test_registry_is_read_again_after_a_process_has_asked() -> None:
    idleness = Idleness(0, _SEGMENT_BYTES)
    idleness.record_permission(QUIET_S, permitted=True)
    assert not idleness.needs_permission(3 * QUIET_S)
    idleness.wake(2 * QUIET_S)
    assert idleness.needs_permission(3 * QUIET_S)


@pytest.mark.parametrize(("new_part", "limit"), [(False, 10), (True, 10 + WAKE_S)])
def test_candidate_with_another_primary_allows_for_the_wake_up(new_part: bool, limit: float) -> None:
    election, seen = Election(TakeoverTimeouts(10), 0, 0, Contender(new_part=new_part)), TakeoverObservation(_IDLE)
    assert [bool(election.takeover_reason(seen, now)) for now in (0, limit - 1, limit)] == [False, False, True]


@pytest.mark.parametrize(
    ("age_s", "asked", "expected"), [(60, False, "unknown"), (60, True, "unprotected"), (200, False, "unprotected")]
)
def test_an_old_idle_beacon_never_counts_as_protection(age_s: int, asked: bool, expected: str) -> None:
    now = datetime.fromisoformat(_IDLE.at) + timedelta(seconds=age_s)
    seen = leader_seen(_IDLE, Unavailable("silent"), now, asked=asked)
    stores = tuple(StoreSeen(name, "voting", True, age_s) for name in _NAMES)
    assert assess(Commits(()), seen, stores).protection == expected


def test_monitoring_tells_a_pause_from_a_refused_write() -> None:
    feed = LeaderFeed()
    feed.written(replace(_IDLE, paused_s=100, accepted_s={"S1": 100, "S2": 100, "S3": 220}), {}, 0)
    assert condition_of(feed, 0, 1).store_problems == {"S1": "", "S2": "", "S3": "it accepts no writes"}


async def test_request_is_written_once_and_ends_only_its_own_pause() -> None:
    stores, keyring = {name: MemoryStore(name) for name in _NAMES}, Keyring(bytes(32))
    first = await wake_up.request_wake_up(stores, keyring, SystemClock(), _IDLE)
    assert first > WAKE_POLL_S
    assert await wake_up.request_wake_up(stores, keyring, SystemClock(), _IDLE) < first
    body = stores["S1"].objects[wake_up.KEY]
    assert wake_up.is_requested(body, keyring, _IDLE)
    assert not wake_up.is_requested(body, keyring, replace(_IDLE, beat=_IDLE.beat + 1))


class _NoRequests(MemoryStore):
    """The store for a command with read-only credentials."""

    async def write(self, key: str, body: bytes) -> None | Unknown:
        return Unknown("access denied") if key == wake_up.KEY else await super().write(key, body)


def _parts(kind: type[MemoryStore] = MemoryStore) -> Any:
    stores = {name: kind(name) for name in _NAMES}
    return SimpleNamespace(stores=stores, keyring=Keyring(bytes(32)), clock=SystemClock(), settings=Mock(source=None))


async def _write(parts: Any, status: LeaderStatus, after_s: float = 0, names: tuple[str, ...] = _NAMES) -> None:
    await parts.clock.sleep(after_s)
    stores = {name: parts.stores[name] for name in names}
    await write_leader(stores, replace(status, at=parts.clock.now().isoformat()), parts.keyring, parts.clock)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("lives", [True, False])
@pytest.mark.parametrize(("kind", "due_s"), [(MemoryStore, 1), (_NoRequests, 100)])
async def test_recovery_takes_a_regular_idle_beacon_as_a_sign_of_life(
    monkeypatch: pytest.MonkeyPatch, kind: type[MemoryStore], due_s: float, lives: bool
) -> None:
    async def unreachable(*_: object) -> str:
        return ""

    monkeypatch.setattr(idle_leader, "_wake_at_primary", unreachable)
    parts = _parts(kind)
    await _write(parts, _IDLE)
    server = replace(protected_server(parts), answering=unreachable)
    next_beacon = _write(parts, replace(_IDLE, beat=2), due_s) if lives else asyncio.sleep(0)
    decision, sign, _ = await asyncio.gather(
        decide(server, parts.clock), sign_of_life(server, parts.clock), next_beacon
    )
    assert (decision.isolated, bool(sign)) == (lives, lives)


@pytest.mark.usefixtures("virtual_time")
async def test_status_waits_for_all_copies_of_the_first_beacon_after_a_pause() -> None:
    parts, first = _parts(), replace(_WELL, beat=2, paused_s=100)
    await _write(parts, _IDLE)
    await _write(parts, first, names=_NAMES[:1])
    others = asyncio.create_task(_write(parts, first, 0.5, _NAMES[1:]))
    assert await idle_leader.wake_for_status(parts, await read_leaders(parts.stores, parts.keyring))
    assert others.done()
    assert not await idle_leader.wake_for_status(parts, await read_leaders(parts.stores, parts.keyring))


def _protect(env: Site) -> Process:
    arguments = ["-c", _SOON_IDLE + VERB, "protect", "--config", str(env.config)]
    env.processes.append(Process(arguments, env.home / "protect.log", env.environment()))
    return env.processes[-1]


async def _idle(env: Site) -> LeaderStatus:
    async with env.parts() as parts:
        async for _ in Polls("an idle leader", output=lambda: env.processes[0].output):
            if (leader := await read_leader(parts.stores, parts.keyring)) and leader.idle_s:
                return leader
    raise AssertionError


@pytest.mark.slow
async def test_idle_leader_answers_each_way_of_asking_and_notices_a_dead_store() -> None:
    async with site(settings={"autovacuum": "off"}) as env, env.parts() as parts:
        _protect(env)
        idle = await _idle(env)
        status = await read_protection(parts, FEATURES)
        assert status.leader is not None
        assert sequence(status.leader) > sequence(idle)

        idle = await _idle(env)
        assert sequence(await wake_up.wake_by_stores(parts.stores, parts.keyring, parts.clock, idle)) > sequence(idle)

        idle = await _idle(env)
        report = await protected_server(parts).last_report()
        assert report is not None
        assert report.number > sequence(idle)

        await _idle(env)
        env.stores["S3"].kill()

        async def is_awake() -> bool:
            return not (await env.leader() or idle).idle_s

        await until(is_awake, "a beacon after the store's end")


@pytest.mark.slow
async def test_watcher_of_an_idle_leader_asks_only_the_primary_until_there_is_new_wal() -> None:
    async with site(settings={"autovacuum": "off"}) as env, env.parts() as parts:
        _protect(env)
        await _idle(env)
        look_ups = []

        async def live() -> LiveDatabase:
            look_ups.append(env.primary.dsn())
            return LiveDatabase(env.primary.dsn())

        follower = LogFollower(parts.stores, parts.keyring, parts.clock, PrimaryEnd(live))

        def requests(purpose: str = "") -> list[int]:
            traffic = (store.traffic() for store in parts.stores.values())
            return [sum(each.requests for each in of if purpose in {"", each.purpose}) for of in traffic]

        async def needs_no_request() -> bool:
            before = requests()
            await follower.newest()
            return requests() == before

        await until(needs_no_request, "a check without a request")
        before, end = requests("log"), (await follower.newest()).extent.end
        await env.primary.sql("SELECT pg_logical_emit_message(true, 'a', 'lone commit')")
        async for _ in Polls("the commit in the log"):
            if (await follower.newest()).extent.end > end:
                break
        assert sum(now != then for now, then in zip(requests("log"), before, strict=True)) == 1
        await until(needs_no_request, "a check without a request")
        assert len(look_ups) == 1


@pytest.mark.slow
async def test_snapshot_second_server_and_emptied_store_with_an_idle_leader() -> None:
    async with site(settings={"autovacuum": "off"}) as env, env.parts() as parts:
        leader = _protect(env)
        await _idle(env)
        await env.done("snapshot")

        idle = await _idle(env)
        second = env.begin_protecting("--wait")
        await second.wait_for_output("waiting: a leader may be alive")
        async for _ in Polls("ten beacons", every=1):
            if sequence(await env.leader() or idle) > (idle.epoch, idle.beat + 15):
                break
        assert "taking over" not in second.output
        second.kill()

        await _idle(env)
        leader.signal(signal.SIGSTOP)
        assert (await read_protection(parts, FEATURES)).assessment.protection is Protection.UNPROTECTED
        leader.signal(signal.SIGCONT)

        await _idle(env)
        await parts.stores["S3"].delete([object_keys.FORMAT])
        await leader.wait_for_output("store lost")
