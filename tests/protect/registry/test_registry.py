"""Which processes count, and the notice of an upgrade, with stores that are silent, behind or damaged."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import subprocess
from dataclasses import replace
from datetime import timedelta
from typing import Any

import psutil
import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import HANG_S, delay
from threefold.features.failover.upgrade_hold import UpgradeHold
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import NotFound, Refused, Unavailable
from threefold.kernel.features import Feature
from threefold.protect.leader.log_comparison import part_for_successor
from threefold.protect.registry import feature_registry, registration
from threefold.protect.registry import feature_registry as registry
from threefold.protect.registry.feature_registry import Registry
from threefold.protect.registry.registration import register
from threefold.storage.quorum.upgrade_notice import KEY, Successor, UpgradeNotice, read_notice, write_notice
from threefold.storage.stores.store import Unknown
from threefold.storage.traffic import request_counts

KEYRING, CLOCK = Keyring(bytes(32)), SystemClock()


class _Silent(MemoryStore):
    async def read(self, *_: Any, **__: Any) -> Unknown:
        return Unknown("silent")

    list = write = delete = read


class _System:
    def __init__(self) -> None:
        self.stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}

    def without(self, *silent: str) -> dict[str, MemoryStore]:
        return self.stores | {name: _Silent(name) for name in silent}

    def registry(self, *silent: str) -> Registry:
        return Registry(self.without(*silent), KEYRING, CLOCK)

    async def held(self, *silent: str) -> str:
        return await self.registry(*silent).gate(Feature.INCREMENTAL_SNAPSHOTS)

    def put(self, form: DocumentFormat, key: str, record: object, on: str = "S1 S2") -> None:
        for name in on.split():
            self.stores[name].objects[key] = form.seal(record, key, KEYRING, bytes(12))

    def older(self, role: str, *, days: int = 0, key: str = "") -> None:
        record = {"role": role, "host": "h", "at": _ago(days), "version": "0.0.9", "features": ["log-parts"], "more": 1}
        self.put(DocumentFormat("version"), key or f"beacons/version-{role}-h", record)

    def released_counts(self, verb: str, *, days: int) -> None:
        record = {"since": _ago(days), "until": _ago(days), "beat": 1, "days": {}, "recovered": []}
        self.put(DocumentFormat("traffic", compressed=True), request_counts.key_of(verb), record)


def _ago(days: int) -> str:
    return (CLOCK.now() - timedelta(days=days)).isoformat()


@pytest.fixture
def system() -> _System:
    return _System()


@pytest.mark.parametrize("silent", ["S1", "S2", "S3"])
async def test_a_stopped_service_holds_back_only_what_it_lacks_until_it_is_forgotten(
    system: _System, silent: str
) -> None:
    system.older("sentinel", days=400)
    assert "sentinel@h" in await system.held(silent)
    assert await system.registry(silent).gate(Feature.LOG_PARTS) == ""
    assert await system.registry(silent).forget("sentinel@h") == [silent]
    assert await system.held(silent) == ""
    with pytest.raises(NotFound):
        await system.registry(silent).forget("sentinel@h")


async def test_an_older_process_holds_back_only_the_first_set_of_files(system: _System) -> None:
    await system.registry().require_files()
    system.older("protect")
    with pytest.raises(Refused, match="files is unknown to protect@h"):
        await system.registry().require_files()
    system.put(DocumentFormat("any"), "files/runs/attachments/00000001", {})
    await system.registry().require_files()


@pytest.mark.parametrize(
    ("role", "key"),
    [("protect", "beacons/leader"), ("standby", "beacons/agent-eu"), ("sentinel", "beacons/sentinel-office")],
)
async def test_a_process_is_not_forgotten_while_its_beacon_changes(
    system: _System, monkeypatch: pytest.MonkeyPatch, role: str, key: str
) -> None:
    monkeypatch.setattr(feature_registry, "_POLL_S", 0.01)
    monkeypatch.setattr(feature_registry, "_WATCHED_S", 0.2)
    monkeypatch.setattr(registration, "_runs", lambda _: False)  # as in another container with the same host name
    await register(role, system.stores, KEYRING, CLOCK)
    host = socket.gethostname()
    system.older(role, days=1)  # of a lost site

    async def beat() -> None:
        for number in itertools.count():
            system.put(DocumentFormat("beacon", marked=True), key, {"host": host, "pid": os.getpid(), "beat": number})
            await delay(0.005)

    beating = asyncio.create_task(beat())
    await system.registry("S3").forget(f"{role}@h")
    with pytest.raises(Refused, match="is running"):
        await system.registry("S3").forget(f"{role}@{host}")
    assert [each.running for each in await system.registry().processes(watch=True)] == [True]
    beating.cancel()
    assert [each.running for each in await system.registry().processes(watch=True)] == [False]
    await system.registry().forget(f"{role}@{host}")
    assert await system.registry().processes() == []


@pytest.mark.parametrize("role", sorted(request_counts.PERMANENT_VERBS))
async def test_a_service_of_this_host_is_forgotten_only_after_its_end(
    system: _System, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    service, name = subprocess.Popen(["cat"], stdin=subprocess.PIPE), f"{role}@{socket.gethostname()}"
    with service:
        with monkeypatch.context() as patched:
            process = psutil.Process(service.pid)
            patched.setattr(psutil, "Process", lambda: process)
            await register(role, system.stores, KEYRING, CLOCK)
        with pytest.raises(Refused, match="it is running"):
            await system.registry().forget(name)
        assert [each.running for each in await system.registry().processes(watch=True)] == [True]
        service.kill()
        os.waitid(os.P_PID, service.pid, os.WEXITED | os.WNOWAIT)  # it stays a zombie
        await system.registry().forget(name)


async def test_a_service_that_may_run_on_another_host_is_forgotten_only_by_force(system: _System) -> None:
    system.older("crm")
    system.older("commands")
    with pytest.raises(Refused, match="may still be running") as refused:
        await system.registry().forget("crm@h")
    assert "on h, or here in 15 min; if that host is lost, add --force" in refused.value.hint
    await system.registry().forget("crm@h", force=True)
    await system.registry().forget("commands@h")
    assert await system.registry().processes() == []


async def test_a_sentinel_is_recognised_by_the_name_of_its_host(system: _System) -> None:
    system.older("sentinel", days=1)
    await register("sentinel", system.stores, KEYRING, CLOCK)
    system.put(DocumentFormat("beacon", marked=True), "beacons/sentinel-h", {"beat": 1})
    forgetting = asyncio.create_task(system.registry().forget("sentinel@h"))
    for number in itertools.takewhile(lambda _: not forgetting.done(), itertools.count(2)):
        system.put(DocumentFormat("beacon", marked=True), "beacons/sentinel-h", {"beat": number})
        await delay(0.05)
    assert isinstance(forgetting.exception(), Refused)


async def test_two_silent_stores_or_an_unreadable_registration_hold_a_feature_back(system: _System) -> None:
    assert "too few stores" in await system.held("S1", "S2")
    system.stores["S1"].objects["beacons/version-crm-h"] = b"damaged"
    assert await system.held() == ""  # a stray file on one store
    assert "crm-h" in await system.held("S3")
    system.stores["S2"].objects["beacons/version-crm-h"] = b"damaged"
    assert "crm-h" in await system.held()


async def test_a_process_with_the_key_of_another_system_does_not_count(system: _System) -> None:
    await register("commands", system.stores, Keyring(bytes(range(32))), CLOCK)
    assert await system.registry().processes() == []


async def test_a_service_replaces_only_an_ended_one_on_its_host(system: _System) -> None:
    await register("protect", system.stores, KEYRING, CLOCK)
    shared = next(iter(system.stores["S1"].objects)).rsplit("-", 2)[0]
    other = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    system.older("protect", key=f"{shared}-{other.pid}-{int(psutil.Process(other.pid).create_time())}")
    await register("protect", system.stores, KEYRING, CLOCK)
    held = await system.held()
    other.kill()
    await other.wait()
    await register("protect", system.stores, KEYRING, CLOCK)
    assert "protect@h" in held
    assert await system.held() == ""


async def _register_in_another_container(system: _System, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(registration, "pid_namespace", lambda: 1)
        patched.setattr(registration, "_run_id", lambda _: "2-1000")
        await register("crm", system.stores, KEYRING, CLOCK)


async def test_a_container_replaces_its_predecessor_and_keeps_a_running_one_of_its_name(
    system: _System, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def count(*, again: bool) -> int:
        await register("crm", system.stores, KEYRING, CLOCK, again=again)
        return len(await system.registry().processes())

    await _register_in_another_container(system, monkeypatch)
    assert await count(again=False) == 1
    await _register_in_another_container(system, monkeypatch)
    assert await count(again=True) == 2
    monkeypatch.setattr(registration, "SILENCE", timedelta(0))
    assert await count(again=True) == 1


async def test_a_service_in_another_container_of_this_name_may_still_run(
    system: _System, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _register_in_another_container(system, monkeypatch)
    with pytest.raises(Refused, match="may still be running") as refused:
        await system.registry().forget(f"crm@{socket.gethostname()}")
    assert refused.value.hint.startswith("stop its container")


async def test_an_old_agent_counts_until_two_stores_have_its_successor(system: _System) -> None:
    keys = ("beacons/agent-eu", "beacons/sentinel-agent-eu")
    for key in keys:
        system.put(DocumentFormat("beacon"), key, {}, "S1 S2 S3")
    assert [(each.name, each.role, each.keys) for each in await system.registry().processes()] == [
        ("agent-eu", "standby", keys)
    ]
    for key in keys:
        system.put(DocumentFormat("beacon", marked=True), key, {})
    assert await system.held() == ""


async def test_an_old_leader_counts_except_for_its_successor(system: _System) -> None:
    system.put(DocumentFormat("beacon"), "beacons/leader", {})
    assert "leader" in await system.held()
    assert await system.registry().gate(Feature.LOG_PARTS, takes_over=True) == ""
    with pytest.raises(Refused):
        await system.registry().forget("leader")


@pytest.mark.parametrize(
    ("verb", "days", "counts"),
    [("prune", 31, True), ("prune", 36, False), ("protect", 0, True), ("protect", 1, False), ("list", 0, False)],
)
async def test_request_counts_show_an_earlier_build_for_a_time(
    system: _System, verb: str, days: int, counts: bool
) -> None:
    system.released_counts(verb, days=days)
    assert bool(await system.held()) is counts


async def test_the_review_warns_and_deletes_expired_commands(system: _System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_FIRST_REVIEW_S", 0.0)
    system.older("commands", days=36)
    system.older("crm")
    reasons: asyncio.Queue[str] = asyncio.Queue()
    task = asyncio.create_task(system.registry().review(lambda _, **facts: reasons.put_nowait(facts["reason"])))
    assert await asyncio.wait_for(reasons.get(), HANG_S) == "the feature incremental-snapshots is unknown to crm@h"
    task.cancel()
    assert list(system.stores["S1"].objects) == ["beacons/version-crm-h"]


async def test_one_of_many_long_silent_services_stands_for_those_of_its_role_and_version(system: _System) -> None:
    for days in (1, 2, 40, 50, 60):
        system.older("crm", days=days, key=f"beacons/version-crm-{days}")
    system.older("sentinel", days=70, key="beacons/version-sentinel-70")
    kept = [each.keys[0].rpartition("-")[2] for each in await system.registry().processes()]
    assert kept == ["1", "2", "40", "70"]
    await system.registry().forget("crm@h")
    assert "crm" not in await system.held()


async def test_an_agent_acts_only_if_two_stores_show_no_upgrade(system: _System) -> None:
    async def reason(*silent: str) -> str:
        return await UpgradeHold(system.without(*silent), KEYRING, CLOCK).reason()

    assert await reason("S1") == ""
    assert "too few stores" in await reason("S1", "S2")
    begun, missed = await write_notice(system.without("S1"), KEYRING, CLOCK, UpgradeNotice(since=_ago(0)))
    assert missed == ["S1"]
    assert "in progress" in await reason("S3")
    await write_notice(system.without("S2"), KEYRING, CLOCK, replace(begun, since=""))
    assert await reason("S1") == ""
    with pytest.raises(Unavailable):
        await write_notice(system.without("S1", "S2"), KEYRING, CLOCK, begun)


async def test_a_damaged_notice_is_no_answer_while_a_store_is_silent(system: _System) -> None:
    system.stores["S1"].objects[KEY] = b"damaged"
    with pytest.raises(Unavailable):
        await read_notice(system.without("S2"), KEYRING)


async def test_an_acceptance_is_for_one_system_and_one_part(system: _System) -> None:
    await write_notice(system.stores, KEYRING, CLOCK, UpgradeNotice(successor=Successor(1, 8, "upgraded")))
    assert (await part_for_successor(system.stores, KEYRING, part=1, systems=[7], primary=8)).successor == 8
    for part, primary in ((1, 9), (3, 8)):
        with pytest.raises(Refused, match="another database"):
            await part_for_successor(system.stores, KEYRING, part=part, systems=[7], primary=primary)


@pytest.mark.parametrize(("other", "expected"), [("crm", True), ("sentinel", False), ("standby", False)])
async def test_leader_may_idle_unless_a_process_times_its_beacon(system: _System, other: str, expected: bool) -> None:
    for role in ("protect", other):
        await register(role, system.stores, KEYRING, CLOCK)
    assert await system.registry().leader_may_idle() is expected
    assert not await system.registry("S1", "S2").leader_may_idle()
    system.older("commands")
    assert not await system.registry().leader_may_idle()
