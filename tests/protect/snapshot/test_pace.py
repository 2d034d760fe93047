"""A snapshot leaves the uplink's queue to the commits, keeps the user's rates, and always finishes."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from statistics import median, quantiles

import pytest

from tests.support.sites.protect_process import site
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay, until
from threefold.kernel.clock import SystemClock
from threefold.protect.snapshot.snapshot_packer import SnapshotPace
from threefold.settings.sections.snapshot_sections import SnapshotSection
from threefold.storage.line.carrier import announce
from threefold.storage.line.sharing import the_line
from threefold.storage.line.tcp_flows import TcpFlow, TcpFlows
from threefold.storage.stores.store import CreateResult, Unknown
from threefold.storage.vault.pack import PACK_BYTES
from threefold.storage.vault.uploads import Uploads

CLOCK = SystemClock()
_STEP_S, _RTT_S = 0.01, 0.02
_WINDOW_BYTES = 2e6
virtual = pytest.mark.usefixtures("virtual_time")


@dataclass(eq=False)
class _Connection:
    peer: str
    unsent: float = 0
    queued: float = 0
    delivered: float = 0
    rtt_s: float = _RTT_S
    rate: float = inf
    busy: bool = False


@dataclass
class _Link(TcpFlows):
    """One queue in front of a link. Each connection fills its window, as far as its rate allows."""

    capacity: float
    other_delays: Mapping[str, float] = field(default_factory=dict)  # by store: queues of other traffic
    other_delays_end_s: float = inf
    was_limited: bool = False
    connections: list[_Connection] = field(default_factory=list)
    commit_waits: list[float] = field(default_factory=list)  # the time in the queue, at each step

    def add(self, descriptor: int) -> int:
        return descriptor

    def search(self) -> dict[int, TcpFlow]:
        return {}

    def measure(self, inode: int) -> TcpFlow:
        each = self.connections[inode]
        return TcpFlow(443, int(each.delivered), int(each.unsent), int(each.queued), each.rtt_s - _RTT_S)

    def limit(self, inode: int, rate: float) -> None:
        self.connections[inode].rate = rate
        self.was_limited |= rate < inf

    async def snapshot(self, packs: int, *, rate: float | None = None, enabled: bool = True) -> float:
        """Returns its duration. Every store must have received every pack."""
        self.began, body = CLOCK.monotonic(), bytes(PACK_BYTES)
        stores = {name: _Store(name, self) for name in ("S1", "S2", "S3")}
        the_line().flows = self
        async with SnapshotPace(CLOCK, rate).commits_first(enabled=enabled) as pace, Uploads(stores, CLOCK) as up:
            for number in range(packs):
                await pace.put(up, f"packs/{number}", body)
            await pace.finish(up)
        assert not up.missing
        return CLOCK.monotonic() - self.began

    async def send(self, peer: str, size: int) -> None:
        connection = next((each for each in self.connections if each.peer == peer and not each.busy), None)
        if connection is None:
            self.connections.append(connection := _Connection(peer))
        connection.busy, connection.unsent = True, size
        announce(self.connections.index(connection))
        while connection.busy:
            await delay(_STEP_S)
            while len(self.commit_waits) < round((CLOCK.monotonic() - self.began) / _STEP_S):
                self._step()
            if connection.unsent == 0 and connection.queued < _WINDOW_BYTES / 10:
                connection.busy = False

    def _step(self) -> None:
        for each in self.connections:
            sent = min(each.unsent, each.rate * _STEP_S, _WINDOW_BYTES - each.queued)
            each.unsent, each.queued = each.unsent - sent, each.queued + sent
        queued = sum(each.queued for each in self.connections)
        share = min(self.capacity * _STEP_S / max(queued, 1), 1)
        self.commit_waits.append(wait := queued * (1 - share) / self.capacity)
        others = self.other_delays if CLOCK.monotonic() - self.began < self.other_delays_end_s else {}
        for each in self.connections:
            each.delivered, each.queued = each.delivered + each.queued * share, each.queued * (1 - share)
            each.rtt_s += (_RTT_S + wait + others.get(each.peer, 0) - each.rtt_s) / 4


class _Store(MemoryStore):
    def __init__(self, name: str, link: _Link) -> None:
        super().__init__(name)
        self._link = link

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        await self._link.send(self.name, len(body))
        return CreateResult.CREATED


@virtual
@pytest.mark.parametrize(("capacity", "packs"), [(12e6, 12), pytest.param(120e6, 80, marks=pytest.mark.slow)])
async def test_commits_do_not_queue_behind_a_snapshot(capacity: float, packs: int) -> None:
    filled, shared = _Link(capacity), _Link(capacity)
    assert await filled.snapshot(packs, enabled=False) / await shared.snapshot(packs) > 0.8
    assert median(filled.commit_waits) > 0.1
    assert median(shared.commit_waits) == 0
    assert quantiles(shared.commit_waits, n=20)[-1] < 0.02


@virtual
@pytest.mark.parametrize("others", [{}, {"S3": 0.3}], ids=["free", "one store behind a queue"])
async def test_a_free_uplink_is_not_limited(others: dict[str, float]) -> None:
    assert await _Link(1e10, others).snapshot(30) == pytest.approx(await _Link(1e10).snapshot(30, enabled=False))


@virtual
async def test_a_brief_delay_of_all_stores_starts_no_limit() -> None:
    link = _Link(1e10, dict.fromkeys(("S1", "S2", "S3"), 0.04), other_delays_end_s=0.06)
    await link.snapshot(10)
    assert not link.was_limited


@virtual
async def test_a_snapshot_finishes_behind_a_queue_that_never_empties() -> None:
    await _Link(12e6, dict.fromkeys(("S1", "S2", "S3"), 0.3)).snapshot(3)


@virtual
async def test_the_rate_returns_when_other_traffic_has_ended() -> None:
    link = _Link(12e6, dict.fromkeys(("S1", "S2", "S3"), 0.3), other_delays_end_s=10)
    assert 12 * 3 * PACK_BYTES / (await link.snapshot(12) - 10) > 0.8 * link.capacity


@virtual
@pytest.mark.parametrize("rate", [4e5, 2e6, 2e7])
async def test_each_store_receives_the_configured_rate(rate: float) -> None:
    assert 0.9 < round(3 * PACK_BYTES / await _Link(1e10).snapshot(3, rate=rate) / rate, 3) <= 1


async def test_a_real_connection_is_measured_limited_and_released() -> None:
    def limit(connection: socket.socket) -> int:
        return connection.getsockopt(socket.SOL_SOCKET, 47)

    store = MemoryStore("S1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        address, sent = server.getsockname(), 0
        with socket.create_connection(address) as upload, socket.create_connection(address) as other:
            upload.setblocking(False)
            async with SnapshotPace(CLOCK, 1e6).commits_first(), the_line().turn(store, PACK_BYTES) as transfer:
                announce(upload.fileno())
                with suppress(BlockingIOError):
                    while True:
                        sent += upload.send(bytes(2**20))
                await until(lambda: 0 < transfer.delivered <= sent, "the progress is seen")
                assert limit(upload) == 1e6
                assert limit(other) == -1
            assert limit(upload) == -1


@pytest.mark.slow
async def test_the_command_keeps_the_setting_unless_an_option_overrides_it() -> None:
    async with site() as env:
        await env.protect()
        env.config.write_text(env.config.read_text() + '\n[snapshot]\nrate = "1MB/s"\nread_rate = "32kB/s"\n')
        first = await env.done("snapshot", "--read-rate", "unlimited")
        assert first["bytes_sent"] / first["seconds"] < 1.05e6
        second = await env.done("snapshot", "--full", "--read-rate", "7MB/s")
        assert second["bytes_read"] / second["seconds"] < 8e6


@pytest.mark.parametrize("rate", ["fast", "0MB/s", "20Mbit/s", 20])
def test_an_invalid_rate_is_refused(rate: object) -> None:
    with pytest.raises(ValueError, match=r"invalid rate .*20MB/s"):
        SnapshotSection.model_validate({"rate": rate})
