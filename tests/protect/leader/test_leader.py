"""A leader's decisions: which stores may vote, when an epoch ends, and whether to end another server's stream."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.server_errors import SlotInUse
from threefold.protect.leader import leader_loop, primary_connector, wal_receiver
from threefold.protect.leader.candidacy import Candidate, Leadership
from threefold.protect.leader.continuity import NewPart
from threefold.protect.leader.election import TakeoverTimeouts
from threefold.protect.leader.epoch import Epoch, MembershipChangeError, NewEpochError
from threefold.protect.leader.epoch_leader import Leader
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.leader_loop import LeaderLoop
from threefold.protect.leader.log_comparison import LogComparison
from threefold.protect.leader.log_init import Log
from threefold.protect.leader.production_gate import ProductionGate
from threefold.protect.leader.stream import Durability, _Arrival
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress, ReadActiveSite, SiteChangedError
from threefold.protect.reports import leader_beacon
from threefold.protect.sites.switch_steps import StepKind, SwitchStep, encode, key_of
from threefold.storage.quorum import kept_data, object_keys
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import EarlierPart, Span, encode_start
from threefold.storage.quorum.leader_change import Resumed, fence
from threefold.storage.quorum.membership import ConfiguredStores, Membership, MembershipChangedError, StoreReplacedError
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.read_procedure import membership_now
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import opening, start
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import CreateResult, Gone, Page, Unknown

_KEYRING = Keyring(bytes(32))
_FORMAT = Format(7, _KEYRING.key_id, "first")
_PRIMARY = PrimaryAddress("dbname=unused", "threefold")
_SITE = ActiveSite("office", _PRIMARY)
_LINK = cast("ReplicationLink", SimpleNamespace(dsn=_PRIMARY.dsn))
_JOINT = Membership(1, ("S1", "S2"), "S3", "S4")


async def _read_site() -> ActiveSite:
    return _SITE


class _Store(MemoryStore):
    """A store that can stop answering, or overwrite existing objects."""

    silent = False
    overwrites = False

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        if self.overwrites:
            self.objects.pop(key, None)
        return Unknown("silent") if self.silent else await super().create(key, body)

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("silent") if self.silent else await super().read(key, start=start, length=length)

    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return Unknown("silent") if self.silent else await super().list(prefix, after=after, limit=limit)


class _Setup:
    """A leader of S1 and S2. S3 did not vote when the epoch began."""

    def __init__(self) -> None:
        self.stores = {name: _Store(name) for name in ("S1", "S2", "S3")}
        for name in ("S1", "S2"):
            self.stores[name].objects[object_keys.FORMAT] = _FORMAT.encode()
        self.events: list[str] = []
        clock, codec = SystemClock(), Codec(_KEYRING, 7)
        scope = Scope(("S1", "S2"), codec, "0a" * 16)
        first = codec.encode(Header(ObjectKind.START, 1, 0, scope.writer, 1, Lsn(0), Lsn(0)), encode_start((), b""))
        self.deployment = LeaderContext(
            self.stores, HealthBook(self.stores), _KEYRING, clock, self._report, "here", "here", Durability(None), dict
        )
        self.log = Log(_FORMAT, scope.stores, {"S3": "silent"}, dict.fromkeys(scope.stores, _FORMAT.incarnation))
        self.leader = Leader(
            self.deployment,
            self.log,
            Leadership(scope, 1, first, (), Resumed(Lsn(0), ())),
            _SITE,
        )

    def candidate(self, read_site: ReadActiveSite = _read_site) -> Candidate:
        no_link = cast("ReplicationLink", None)
        comparison = LogComparison(self.stores, self.log, _KEYRING, self.deployment.clock, no_link, "dsn")
        gate = ProductionGate(self.deployment, PrimaryAddress("dsn", "slot"), chosen=False)
        return Candidate(self.deployment, self.log, no_link, comparison, _SITE, read_site, gate=gate)

    def _report(self, event: str, **_: Any) -> None:
        self.events.append(event)

    @property
    def third(self) -> _Store:
        return self.stores["S3"]


async def test_a_store_that_returns_is_filled_and_votes_from_the_next_epoch() -> None:
    setup = _Setup()
    setup.stores["S1"].objects[object_keys.epoch_key(1)] = b'{"writer": "other"}'
    setup.third.objects[object_keys.FORMAT] = _FORMAT.encode()
    order, damaged = key_of(1, 0), key_of(1, 1)
    step = SwitchStep(StepKind.ORDERED, "other", "2026-11-24T20:00:00+00:00", 0.0, {"to": "cloud"})
    setup.stores["S1"].objects[order] = encode(step, order, _KEYRING, bytes(12))
    setup.stores["S1"].objects[damaged] = setup.stores["S1"].objects[order]
    with pytest.raises(NewEpochError):
        await setup.leader._voters._admit("S3")
    assert object_keys.epoch_key(1) in setup.third.objects
    assert order in setup.third.objects  # without it, the store would report that no switch was ordered
    assert damaged not in setup.third.objects


@pytest.mark.usefixtures("virtual_time")
async def test_a_completed_segment_is_announced_immediately_and_other_changes_periodically() -> None:
    """A snapshot waits for the segment that contains the end of its WAL."""
    setup = _Setup()
    beacons = asyncio.create_task(setup.leader.beacon.run())

    async def settled() -> Lsn:
        leader = await leader_beacon.read_leader(setup.stores, _KEYRING)
        return leader.settled if leader is not None else Lsn(0)

    async def offer(count: int, seconds: float) -> Lsn:
        setup.leader.epoch.writer.offer(bytes(count))
        async with asyncio.timeout(seconds):
            while await settled() != setup.leader.epoch.appender.received:
                await asyncio.sleep(0.01)
        return await settled()

    try:
        await offer(100, 2 * leader_beacon.PERIOD_S)
        with pytest.raises(TimeoutError):
            await offer(100, 0.6 * leader_beacon.PERIOD_S)
        await offer(0, leader_beacon.PERIOD_S)
        await offer(setup.leader.epoch.wal_segment_bytes - 200, 0.95 * leader_beacon.PERIOD_S)
        assert await settled() == setup.leader.epoch.wal_segment_bytes
    finally:
        beacons.cancel()
        await asyncio.gather(beacons, return_exceptions=True)


async def test_a_late_beacon_does_not_delay_the_following_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the systems of a process would all write at the same moment after its event loop was busy."""
    setup, now, written = _Setup(), [0.0], []

    async def until_due(seconds: float) -> None:
        written.append(now[0])
        now[0] += seconds + (0.75 if len(written) == 1 else 0)
        if len(written) == 4:
            raise TimeoutError

    monkeypatch.setattr(setup.leader._deps.clock, "monotonic", lambda: now[0])
    monkeypatch.setattr(setup.leader.epoch.stream, "wait_connected", lambda: asyncio.sleep(0))
    monkeypatch.setattr(setup.leader.beacon, "_until_due", until_due)
    with pytest.raises(TimeoutError):
        await setup.leader.beacon.run()
    assert written == [0, 2.75, 4, 6]


@pytest.mark.usefixtures("virtual_time")
async def test_the_first_beacon_of_an_epoch_is_written_once_the_primary_is_connected() -> None:
    setup = _Setup()
    beacons = asyncio.create_task(setup.leader.beacon.run())
    try:
        await asyncio.sleep(0.1)
        setup.leader.epoch.stream._link = cast("ReplicationLink", SimpleNamespace())
        async with asyncio.timeout(10):
            while (leader := await leader_beacon.read_leader(setup.stores, _KEYRING)) is None:
                await asyncio.sleep(0.01)
        assert leader.state == "streaming"
    finally:
        beacons.cancel()
        await asyncio.gather(beacons, return_exceptions=True)


async def test_the_absence_of_a_leader_needs_two_replies() -> None:
    setup = _Setup()
    assert await leader_beacon.find_leader(setup.stores, _KEYRING) == (None, True)
    setup.stores["S1"].silent = True
    assert await leader_beacon.find_leader(setup.stores, _KEYRING) == (None, True)
    setup.stores["S2"].silent = True
    assert await leader_beacon.find_leader(setup.stores, _KEYRING) == (None, False)


async def test_every_candidacy_has_its_own_writer_id() -> None:
    """The header determines a payload's key. Two leaders that write different segments must not use the same key."""
    setup = _Setup()
    one, other = (setup.candidate() for _ in range(2))
    assert one.writer != other.writer


async def test_while_commits_wait_a_store_with_its_old_data_votes_before_it_is_filled() -> None:
    setup = _Setup()
    setup.third.objects[object_keys.FORMAT] = _FORMAT.encode()
    setup.stores["S2"].silent = True
    await setup.leader._voters._admit("S3")  # no commit waits, and S3 may lack objects that only S2 has
    setup.leader.epoch.stream._arrivals.append(
        _Arrival(Lsn(8), at=SystemClock().monotonic() - 10, due=SystemClock().monotonic() - 10)
    )
    with pytest.raises(NewEpochError):
        await setup.leader._voters._admit("S3")


@pytest.mark.parametrize("body", [b"damaged", replace(_FORMAT, log=8).encode()])
async def test_a_store_of_another_log_is_unchanged_and_does_not_end_the_epoch(body: bytes) -> None:
    setup = _Setup()
    setup.stores["S1"].objects[object_keys.epoch_key(1)] = b'{"writer": "other"}'
    setup.third.objects[object_keys.FORMAT] = body
    for _ in range(2):
        await setup.leader._voters._admit("S3")
    assert setup.third.objects == {object_keys.FORMAT: body}
    assert setup.events == (["store may not vote"] if body != b"damaged" else [])  # a damaged object counts as no reply


async def test_a_new_store_that_overwrites_objects_may_not_vote() -> None:
    setup = _Setup()
    setup.third.overwrites = True
    await setup.leader._voters._admit("S3")
    assert object_keys.FORMAT not in setup.third.objects
    assert setup.events == ["store may not vote"]


async def test_a_new_store_that_passes_the_probe_votes_from_the_next_epoch() -> None:
    setup = _Setup()
    with pytest.raises(NewEpochError):
        await setup.leader._voters._admit("S3")
    assert Format.decode(setup.third.objects[object_keys.FORMAT]).incarnation != _FORMAT.incarnation


async def test_a_leader_without_a_quorum_does_not_end_another_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    setup, ended = _Setup(), []

    async def end_stream(_dsn: str, slot: str) -> bool:
        ended.append(slot)
        return True

    monkeypatch.setattr(wal_receiver, "end_stream", end_stream)
    monkeypatch.setattr(primary_connector, "RECONNECT_S", 0.0)
    server = LeaderLoop(setup.deployment, _SITE, _PRIMARY, _read_site, None)
    await leader_beacon.write_leader(setup.stores, setup.leader.beacon.status(), _KEYRING, SystemClock())
    for name in ("S2", "S3"):
        setup.stores[name].silent = True
    await server.receiver._end_other_stream(setup.leader.epoch, _LINK, SlotInUse("taken"))
    assert ended == []  # the two silent stores may have a newer leader
    setup.third.silent = False
    await server.receiver._end_other_stream(setup.leader.epoch, _LINK, SlotInUse("taken"))
    assert ended == ["threefold"]


@pytest.mark.usefixtures("virtual_time")
async def test_a_take_over_without_a_quorum_ends_to_read_the_membership_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """S3 was silent when the membership was read, and has returned. Now S2 is silent, but S1 and S3 are a quorum."""
    setup = _Setup()
    setup.stores["S2"].silent = True
    monkeypatch.setattr(kept_data, "READ_TIMEOUT_S", 0.5)
    candidate = setup.candidate()
    async with asyncio.timeout(5):
        with pytest.raises(Unavailable, match="S2: silent"):
            await candidate.lead(Lsn(0))


@pytest.mark.parametrize(
    "new_site",
    [
        replace(_SITE, under_way=True, newest=1),
        replace(_SITE, site="cloud", switch=1, newest=1),
        replace(_SITE, switch=2, newest=2),  # switched away and back: the site has another PostgreSQL now
    ],
)
async def test_an_epoch_is_abandoned_before_slot_0_if_a_switch_was_ordered(
    new_site: ActiveSite,
) -> None:
    setup = _Setup()
    calls: list[int] = []

    async def find_site() -> ActiveSite:
        calls.append(sum(key.startswith(object_keys.EPOCHS) for key in setup.stores["S1"].objects))
        return new_site

    candidate = setup.candidate(find_site)
    with pytest.raises(SiteChangedError):
        await candidate.lead(Lsn(0))
    assert calls == [1]  # the site is read after the claim, or a switch could be missed
    assert not any(key.startswith(object_keys.LOG) for key in setup.stores["S1"].objects)
    assert setup.events == ["epoch given up: a switch was ordered"]


class _Link:
    dsn = "dsn"

    async def close(self) -> None: ...


class _Candidate:
    """Finds another membership in the log each time."""

    def __init__(self, *_: Any, **__: Any) -> None: ...

    async def compare_with_log(self) -> None:
        raise MembershipChangedError(_JOINT)


async def test_writing_a_notice_is_retried_after_a_store_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = _Setup()
    server = _loop_with_silent_store(setup, monkeypatch)
    monkeypatch.setattr(leader_loop, "Candidate", _Candidate)
    with pytest.raises(StoreReplacedError):
        await server.run(take_over=True, timeouts=cast("TakeoverTimeouts", None))
    assert setup.events == ["trying again"]
    assert all(object_keys.announcement_key(1) in setup.stores[name].objects for name in _JOINT.stores)


async def test_a_membership_change_is_retried_after_a_store_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """The previous epoch has ended. Only reading the stores again shows whether the next one began."""
    setup, led = _Setup(), 0
    server = _loop_with_silent_store(setup, monkeypatch)

    class ElectedCandidate(_Candidate):
        async def compare_with_log(self) -> None: ...

        async def lead(self, _: Lsn, **__: bool) -> None: ...

    async def lead(_: Leader) -> None:
        nonlocal led
        led += 1
        raise MembershipChangeError(_JOINT)

    async def change(*_: Any) -> int:
        if led < 2:
            raise Unavailable("S2: silent")
        return 2

    monkeypatch.setattr(leader_loop, "Candidate", ElectedCandidate)
    monkeypatch.setattr(leader_loop, "Leader", lambda *_: None)
    monkeypatch.setattr(server._connector, "ensure_slot", lambda *_: asyncio.sleep(0, Lsn(0)))
    monkeypatch.setattr(server, "_lead", lead)
    monkeypatch.setattr(leader_loop, "change_membership", change)
    with pytest.raises(StoreReplacedError):
        await server.run(take_over=True, timeouts=cast("TakeoverTimeouts", None))
    assert setup.events == ["trying again", "another membership is in force"]


async def test_an_announced_replacement_begins_if_the_log_continued_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its slot 0 reached S2 only. One process announced it, while another one began an epoch on S1 and S3."""
    setup = _Setup()
    setup.stores["S4"] = _Store("S4")
    setup.third.objects[object_keys.FORMAT] = _FORMAT.encode()
    driver, old = Driver(setup.stores, SystemClock()), Scope(("S1", "S3"), Codec(_KEYRING, 7), "0b" * 16)
    epoch, _ = await driver.run(fence(old))
    await driver.run(start(old, epoch, opening(None, 1, Lsn(0))))
    deployment = replace(setup.deployment, all_stores=setup.stores, membership=_JOINT)
    server = LeaderLoop(deployment, _SITE, _PRIMARY, _read_site, None)
    monkeypatch.setattr(server._connector, "connect", lambda: asyncio.sleep(0, _Link()))
    monkeypatch.setattr(server, "_log", lambda _: asyncio.sleep(0, replace(setup.log, membership=_JOINT)))
    with pytest.raises(StoreReplacedError):
        await server.run(take_over=True, timeouts=cast("TakeoverTimeouts", None))
    assert await driver.run(membership_now(old)) == _JOINT


def _loop_with_silent_store(setup: _Setup, monkeypatch: pytest.MonkeyPatch) -> LeaderLoop:
    """S2 is silent until the first pause ends."""
    setup.stores["S4"] = _Store("S4")
    setup.stores["S2"].silent = True
    with_four_stores = replace(
        setup.deployment, named=ConfiguredStores(("S1", "S2", "S3", "S4"), "S3", "S4"), all_stores=setup.stores
    )
    server = LeaderLoop(with_four_stores, _SITE, _PRIMARY, _read_site, None)
    original = server._connector.pause_after

    async def back(error: Unavailable) -> None:
        await original(error)
        setup.stores["S2"].silent = False

    monkeypatch.setattr(leader_loop, "READ_TIMEOUT_S", 0.3)
    monkeypatch.setattr(primary_connector, "RECONNECT_S", 0.0)
    monkeypatch.setattr(server._connector, "pause_after", back)
    monkeypatch.setattr(server._connector, "connect", lambda: asyncio.sleep(0, _Link()))
    monkeypatch.setattr(server, "_log", lambda _: asyncio.sleep(0, setup.log))
    return server


@pytest.mark.usefixtures("virtual_time")
async def test_commits_do_not_wait_for_the_report_of_a_new_part(monkeypatch: pytest.MonkeyPatch) -> None:
    """The report lists the snapshots, which takes long if there are many."""
    setup, started = _Setup(), asyncio.Event()

    async def report(*_: Any) -> None:
        started.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(leader_loop, "report_new_part", report)
    before = EarlierPart((Span(1, 0, 1, Lsn(0), Lsn(0)),), 2, "", "")
    epoch = setup.leader.epoch
    epoch.leadership = replace(epoch.leadership, new_part=NewPart("", lacks=False), earlier=(before,))
    server = LeaderLoop(setup.deployment, _SITE, _PRIMARY, _read_site, None)
    await asyncio.wait_for(server._new_parts.handle(setup.leader), 10)
    await asyncio.wait_for(started.wait(), 10)
    await server._new_parts.stop()


@pytest.mark.usefixtures("virtual_time")
async def test_an_idle_connection_is_closed_before_the_primary_drops_the_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The primary's checkpoint would wait for the WAL sender, which waits for the leader."""
    server = LeaderLoop(_Setup().deployment, _SITE, _PRIMARY, _read_site, None)
    calls: list[str] = []

    class Stream:
        held_back = False

        async def run(self, _: Any) -> None:
            await asyncio.sleep(0.05)
            self.held_back = True
            await asyncio.Event().wait()

    async def runs_out(_: str, slot: str) -> bool:
        calls.append(slot)
        return len(calls) > 1

    monkeypatch.setattr(wal_receiver, "_SLOT_POLL_S", 0.01)
    monkeypatch.setattr(wal_receiver, "is_running_out", runs_out)
    epoch = cast("Epoch", SimpleNamespace(stream=Stream()))
    with pytest.raises(Unavailable, match="the stores accept no writes"):
        await asyncio.wait_for(server.receiver._received(epoch, _LINK), 10)
    assert calls == ["threefold", "threefold"]


@pytest.mark.usefixtures("virtual_time")
async def test_a_slow_look_does_not_end_the_refusal_to_lead_on_erased_stores(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = _Setup()  # the stores have at most their format
    setup.deployment.feed.remembered_epoch = 1
    server = LeaderLoop(setup.deployment, _SITE, _PRIMARY, _read_site, None)
    link = AsyncMock(show=AsyncMock(return_value="16MB"))
    with pytest.raises(Unavailable, match="were erased"):
        await server._log(link)

    monkeypatch.setattr(_Store, "list", AsyncMock(return_value=Unknown("timed out")))
    with pytest.raises(Unavailable, match="were erased"):
        await server._log(link)

    for name in ("S1", "S2"):
        setup.stores[name].objects[object_keys.slot_key(1, 0)] = b"restored"
    assert (await server._log(link)).members == ("S1", "S2")
