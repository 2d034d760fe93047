"""A lone commit leaves the leader idle: it costs an entry and a beacon, and every fault is still noticed."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.wrong_replies import send_wrong_formats
from tests.support.waiting import outlast
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Fenced
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.replication.stream_messages import WalData
from threefold.protect.leader.candidacy import Leadership
from threefold.protect.leader.epoch_leader import Leader
from threefold.protect.leader.idleness import QUIET_S
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_init import Log
from threefold.protect.leader.primary_watch import PrimaryWatch
from threefold.protect.leader.stream import Durability
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress
from threefold.protect.primary.commit_wait import CommitReport
from threefold.protect.reports.leader_beacon import (
    BEACON,
    IDLE_PERIOD_S,
    LEADER,
    WAKE_POLL_S,
    LeaderStatus,
    write_leader,
)
from threefold.protect.reports.wake_up import request_wake_up
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.leader_change import Resumed
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import ABSENT, CreateResult, Gone, Page, Unknown

pytestmark = pytest.mark.usefixtures("virtual_time")

_KEYRING = Keyring(bytes(32))
_FORMAT = Format(7, _KEYRING.key_id, "first")
_NAMES = ("S1", "S2", "S3")


class _CountingStore(MemoryStore):
    """Counts its requests. ``create_s``: how long a create takes."""

    def __init__(self, name: str, requests: Counter[str]) -> None:
        super().__init__(name)
        self.objects[object_keys.FORMAT] = _FORMAT.encode()
        self.create_s = 0.02
        self._requests = requests

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        self._requests[f"create {key.partition('/')[0]}"] += 1
        await SystemClock().sleep(self.create_s)
        return await super().create(key, body)

    async def write(self, key: str, body: bytes) -> None | Unknown:
        self._requests[f"write {key}"] += 1
        return await super().write(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        self._requests[f"read {key}"] += 1
        return await super().read(key, start=start, length=length)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        self._requests[f"list {prefix}"] += 1
        return await super().list(prefix, after=after, limit=limit)


class _System:
    """A leader with three stores in memory, whose primary is connected and well."""

    def __init__(self) -> None:
        self.requests = Counter[str]()
        self.events: list[str] = []
        self.stores = stores = {name: _CountingStore(name, self.requests) for name in _NAMES}
        scope = Scope(_NAMES, Codec(_KEYRING, 7), "0a" * 16)
        first = scope.codec.encode(Header(ObjectKind.START, 1, 0, scope.writer, 1), encode_start((), b""))
        for store in stores.values():
            store.objects[object_keys.slot_key(1, 0)] = first.body
        deps = LeaderContext(
            stores, HealthBook(stores), _KEYRING, SystemClock(), self._report, "", "", Durability(None), dict
        )
        self.leader = Leader(
            replace(deps, may_idle=lambda: asyncio.sleep(0, True)),
            Log(_FORMAT, _NAMES, {}, dict.fromkeys(_NAMES, _FORMAT.incarnation)),
            Leadership(scope, 1, first, (), Resumed(Lsn(0), ())),
            ActiveSite("office", PrimaryAddress("dbname=unused", "threefold")),
        )
        self.leader.epoch.stream._link = cast("Any", SimpleNamespace(send_status=lambda **_: None))
        self.leading = asyncio.create_task(self.leader.lead(_forever(), lambda: False))

    def _report(self, event: str, **_: Any) -> None:
        self.events.append(event)

    def commit(self, size: int = 100) -> Lsn:
        at = self.leader.epoch.appender.received
        self.leader.epoch.stream._offer([WalData(at, at, 0, bytes(size))], SystemClock().monotonic())
        return Lsn(at + size)

    @property
    def beacon(self) -> LeaderStatus:
        return BEACON.decode(self.stores["S1"].objects[LEADER], _KEYRING)


async def _forever(*_: object) -> None:
    await asyncio.Event().wait()


@pytest.fixture
async def idle(monkeypatch: pytest.MonkeyPatch, virtual_time: None) -> AsyncIterator[_System]:
    monkeypatch.setattr(PrimaryWatch, "run", _forever)
    monkeypatch.setattr(PrimaryWatch, "report", lambda *_: CommitReport(answered_s=0.5))
    system = _System()
    await outlast(QUIET_S + 5.5)  # commits arrive between the checks that the leader makes each second
    assert system.beacon.idle_s
    system.requests.clear()
    yield system
    await cancel_and_wait(system.leading)


async def test_one_commit_a_minute_costs_an_entry_and_a_beacon_for_each_burst(idle: _System) -> None:
    for _ in range(10):
        idle.commit()
        await outlast(8)
        idle.commit(56)  # PostgreSQL's record of the running transactions
        await outlast(52)
    to_each_store = {kind: round(count / len(_NAMES)) for kind, count in idle.requests.items()}
    assert to_each_store == {
        "create log": 20,
        f"write {LEADER}": 20,
        "read beacons/wake-up": 20,
        "read format": 11,
        f"read {object_keys.slot_key(1, 0)}": 11,  # shows that nobody has erased the log
    }


async def test_the_beacon_names_a_lone_commit_within_two_seconds(idle: _System) -> None:
    """The watcher of mass changes follows the beacon, also that of an earlier build."""
    for store in idle.stores.values():
        store.create_s = 0.99  # the leader sees the commit while it is on its way
    end = idle.commit()
    await outlast(2)
    assert (idle.beacon.settled, idle.beacon.idle_s) == (end, IDLE_PERIOD_S)


async def test_frequent_commits_end_the_idleness(idle: _System) -> None:
    for _ in range(8):
        idle.commit()
        await outlast(3)
    assert not idle.beacon.idle_s


async def test_the_end_of_a_wal_segment_ends_the_idleness(idle: _System) -> None:
    idle.commit(_FORMAT.wal_segment_bytes)
    await outlast(3)
    assert not idle.beacon.idle_s


async def test_a_commit_that_waits_for_the_stores_is_reported(idle: _System) -> None:
    idle.stores["S2"].create_s = idle.stores["S3"].create_s = 10
    idle.commit()
    await outlast(5)
    assert (idle.beacon.state, idle.beacon.idle_s) == ("waiting-for-stores", 0)


@pytest.mark.parametrize(("slow_s", "noticed_within_s"), [(30, 5), (0.02, 60)])
async def test_an_emptied_store_is_dropped_at_once_if_its_vote_matters(
    idle: _System, slow_s: float, noticed_within_s: float
) -> None:
    idle.stores["S2"].create_s = slow_s
    idle.stores["S3"].objects.clear()
    idle.commit()
    await outlast(noticed_within_s)
    assert "store lost" in idle.events


_OTHER_LOG = replace(_FORMAT, log=8).encode()
_REFILLED = replace(_FORMAT, incarnation="other").encode()
_LOST, _BACK = "store lost", "store votes again from the next epoch on"


@pytest.mark.parametrize(
    ("replies", "events"),
    [
        ([b"garbled"], []),
        ([_REFILLED], []),
        ([b"garbled", _REFILLED], []),
        ([b"garbled", b"garbled"], []),
        ([b"garbled", Unknown("timed out")] * 3, []),
        ([b"garbled"] * 4, [_LOST, _BACK]),
        ([*[b"garbled"] * 4, _OTHER_LOG], [_LOST, _BACK]),
        ([_REFILLED, b"garbled", Unknown("timed out")], [_LOST, _BACK]),
        ([b"garbled"] * 1000, [_LOST]),
        ([b"garbled", Unknown("timed out"), *[b"garbled"] * 1000], [_LOST]),
        ([b"garbled", ABSENT], [_LOST]),
        ([_REFILLED] * 1000, [_LOST]),
        ([_REFILLED, Unknown("timed out")], [_LOST, _BACK]),
        ([ABSENT], [_LOST]),
    ],
)
async def test_a_format_object_that_is_damaged_in_transit_costs_no_vote(idle: _System, replies, events) -> None:
    send_wrong_formats(idle.stores["S3"], replies)
    await outlast(120)
    assert [each for each in idle.events if each in {_LOST, _BACK, "store may not vote"}] == events


async def test_a_request_wakes_the_leader_although_it_names_an_earlier_idle_beacon(idle: _System) -> None:
    earlier = idle.beacon
    idle.commit()
    await outlast(2)
    await request_wake_up(idle.stores, _KEYRING, SystemClock(), earlier)
    await outlast(WAKE_POLL_S + 1)
    assert not idle.beacon.idle_s


async def test_the_regular_beacon_does_not_overwrite_that_of_a_newer_leader(idle: _System) -> None:
    idle.commit()
    await outlast(5)
    await write_leader(idle.stores, replace(idle.beacon, epoch=2), _KEYRING, SystemClock())
    await outlast(IDLE_PERIOD_S)
    assert idle.beacon.epoch == 2
    with pytest.raises(Fenced):
        await idle.leading
