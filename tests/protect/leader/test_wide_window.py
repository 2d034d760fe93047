"""A leader uses the wide window only under load, and only while every process knows the feature."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from tests.support.fault_proxy import FINE, Act, Fault, FaultProxy
from tests.support.sites.protect_process import commit_clients, site, until
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import outlast, run_ready_tasks
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.features import Feature, FeatureGate
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.protocols import frames
from threefold.postgres.replication.stream_messages import WalData
from threefold.protect.leader.candidacy import Leadership
from threefold.protect.leader.epoch import Epoch
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_init import Log
from threefold.protect.leader.stream import Durability
from threefold.storage.quorum.constants import WIDE_WINDOW, WINDOW
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.leader_change import Resumed
from threefold.storage.quorum.object_keys import slot_key
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.health import HealthBook

_LOST_SLOT = 60  # after the WAL of initdb


def _epoch(gate: FeatureGate, max_lag: float | None) -> Epoch:
    keyring = Keyring(bytes(32))
    scope = Scope(("S1", "S2", "S3"), Codec(keyring, 7), "0a" * 16)
    stores = {name: MemoryStore(name) for name in scope.stores}
    header = Header(ObjectKind.START, 1, 0, scope.writer, 1)
    first = scope.codec.encode(header, encode_start((), b"", window=WIDE_WINDOW))
    deps = LeaderContext(
        stores, HealthBook(stores), keyring, SystemClock(), print, "", "", Durability(max_lag), dict, gate=gate
    )
    log = Log(Format(7, keyring.key_id, "first"), scope.stores, {}, {})
    return Epoch(deps, log, Leadership(scope, 1, first, (), Resumed(Lsn(0), ())))


async def _slots_in_flight(epoch: Epoch, commits: int) -> int:
    """Offers commits faster than the stores answer, and lets them settle."""
    for _ in range(commits):
        at = epoch.appender.received
        epoch.stream._offer([WalData(at, at, 0, b"x")], 0.0)
    slots = epoch.appender.unsettled
    await epoch.settle_all()
    await run_ready_tasks()
    return slots


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("max_lag", "under_load"), [(None, WIDE_WINDOW), (1.0, WINDOW)])
async def test_the_window_follows_the_load_and_the_registry(max_lag: float | None, under_load: int) -> None:
    asked, held_back = [], ""

    async def gate(feature: Feature) -> str:
        asked.append(feature)
        return held_back

    epoch = _epoch(gate, max_lag)
    adjusting = asyncio.create_task(epoch.adjust_window())
    await _slots_in_flight(epoch, 4)
    assert not asked
    assert [await _slots_in_flight(epoch, 50) for _ in range(2)] == [WINDOW, under_load]
    held_back = "an earlier build has started"
    await outlast(61)
    assert await _slots_in_flight(epoch, 50) == WINDOW
    held_back = ""
    await outlast(61)
    assert await _slots_in_flight(epoch, 50) == under_load
    await outlast(3600)
    assert epoch.appender.window == WINDOW
    assert asked == [Feature.WIDE_WINDOW] * (0 if max_lag else 4)
    await cancel_and_wait(adjusting)
    await epoch.writer.close()


def _lose_one_slot(head: str) -> Act:
    """Also refuses frames, which the proxy cannot inspect."""
    return Act(Fault.ANSWER) if slot_key(1, _LOST_SLOT) in head or frames.PROTOCOL in head else FINE


@pytest.mark.slow
async def test_the_log_continues_after_a_leader_is_killed_with_a_full_window_behind_a_gap() -> None:
    async with site() as here:
        direct = dict(here.ports)
        with ExitStack() as stack:
            for name, port in direct.items():
                proxy = stack.enter_context(FaultProxy(port))
                proxy.selector, here.ports[name] = _lose_one_slot, proxy.port
            here.configure()
            leader = await here.protect()
            last = slot_key(1, _LOST_SLOT + WIDE_WINDOW - 1)
            async with commit_clients(here, 1, level="local", pause=0.01):
                await until(lambda: any(last in head for head in proxy.heads), "a full window")
            leader.kill()
        here.ports.update(direct)
        here.configure()
        await here.protect("--take-over")
        await here.caught_up()
        await here.same_as_primary()
