"""Several processes connect through a model of ufw's limit, in virtual time, with the real dialer and its files."""

from __future__ import annotations

import asyncio
import errno
import itertools
import random
from collections.abc import AsyncIterator, Coroutine
from dataclasses import dataclass, field
from math import inf

import pytest

from tests.support.waiting import forever
from threefold.kernel.clock import SystemClock
from threefold.kernel.network.racing import FirewallRefusal
from threefold.storage.stores.connecting import dialer
from threefold.storage.stores.connecting.connection_policy import AttemptOutcome, CallerRole
from threefold.storage.stores.connecting.dialer import Dialer
from threefold.storage.stores.connection_observer import CONNECTIONS

pytestmark = pytest.mark.usefixtures("virtual_time")
_REPEATS_S = (1, 1, 1, 1, 1, 2, 4)  # between the SYN packets of Linux 6.5 and newer
_SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))]
_CLOCK = SystemClock()


@dataclass
class World:
    """A server behind the two rules of `ufw limit`. ``action`` is what the second one does; None: no firewall."""

    action: str | None = None
    state: str = "up"  # or "closed", or "off"
    accepts_key: bool = True
    random: random.Random = field(default_factory=random.Random)
    stamps: list[float] = field(default_factory=list)
    bans: list[float] = field(default_factory=list)
    refused_logins: list[float] = field(default_factory=list)
    connected_at: dict[int, float] = field(default_factory=dict)
    tasks: list[asyncio.Task] = field(default_factory=list)

    def admits(self) -> bool:
        """``-m recent --set``, and then ``--update --seconds 30 --hitcount 6``, which adds a stamp if it matches."""
        now = _CLOCK.monotonic()
        self.stamps.append(now)
        if self.action is None or sum(now - each <= 30 for each in self.stamps) < 6:
            return True
        self.stamps.append(now)
        self.bans.append(now)
        return False

    def would_admit(self) -> bool:
        return sum(_CLOCK.monotonic() - each <= 30 for each in self.stamps) < 5

    async def connect(self, _addresses: list[str], _port: int) -> object:
        for pause_s in _REPEATS_S:
            await asyncio.sleep(self.random.uniform(0.005, 0.05))
            is_admitted = self.state != "off" and self.admits()
            await asyncio.sleep(self.random.uniform(0.005, 0.05))
            if is_admitted and self.state == "up":
                return object()
            if is_admitted or (self.state != "off" and self.action == "reset"):
                raise ConnectionRefusedError(errno.ECONNREFUSED, "")
            if self.state != "off" and self.action == "reject":
                raise FirewallRefusal
            await asyncio.sleep(pause_s)
        return await forever()

    async def log_in(self, process: Dialer, role: CallerRole) -> bool:
        """Urgent processes have been connected before."""
        try:
            await process.in_turn(role, "key", 5, has_tried=role is CallerRole.URGENT, on_decided=lambda: None)
        except OSError:
            return False
        process.record_login("key", AttemptOutcome.OK if self.accepts_key else AttemptOutcome.LOGIN_REFUSED, "")
        if not self.accepts_key:
            self.refused_logins.append(_CLOCK.monotonic())
        return self.accepts_key

    async def command(self, role: CallerRole = CallerRole.COMMAND) -> bool:
        return await self.log_in(Dialer("192.0.2.1", 22, _CLOCK), role)

    async def resident(self, number: int) -> None:
        """Tries until it is connected, as the DRaaS server does."""
        process = Dialer("192.0.2.1", 22, _CLOCK)
        while number not in self.connected_at:
            await asyncio.sleep(self.random.uniform(0.1, 1))
            if await self.log_in(process, CallerRole.URGENT):
                self.connected_at[number] = _CLOCK.monotonic()

    def start_residents(self) -> asyncio.Future:
        self.connected_at.clear()
        return self.start(asyncio.wait([self.start(self.resident(number)) for number in range(3)]))

    async def monitor(self, answers: list[bool], every_s: float) -> None:
        while True:
            answers.append(await self.command(CallerRole.MONITOR))
            await asyncio.sleep(every_s)

    def start(self, work: Coroutine) -> asyncio.Task:
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]


@pytest.fixture(params=_SEEDS)
async def world(request, virtual_time, monkeypatch) -> AsyncIterator[World]:
    made = World(random=random.Random(request.param))
    monkeypatch.setattr(dialer, "connect_to_first", made.connect)
    monkeypatch.setattr(SystemClock, "random", lambda _: made.random.random())
    monkeypatch.setattr(CONNECTIONS, "allowance_s", lambda: 0.0)  # it measures real time
    monkeypatch.setattr(CONNECTIONS, "to", lambda _: [])
    yield made
    for task in made.tasks:
        task.cancel()
    await asyncio.gather(*made.tasks, return_exceptions=True)


async def test_without_a_firewall_no_command_waits_also_after_a_restart(world: World) -> None:
    for state in ("up", "closed", "up"):
        world.state = state
        for _ in range(20):
            began = _CLOCK.monotonic()
            assert await world.command() == (state == "up")
            assert _CLOCK.monotonic() - began < 0.11


@pytest.mark.parametrize("action", ["reject", "drop"])
async def test_a_first_start_is_banned_once_and_then_leaves_room_for_the_administrator(world: World, action) -> None:
    world.action = action
    for _ in range(4):
        assert await world.command()
    residents = world.start_residents()
    assert all(await asyncio.gather(*(world.command() for _ in range(3))))
    await residents
    answers: list[bool] = []
    for _ in range(2):
        world.start(world.monitor(answers, world.random.uniform(0, 3)))
    for _ in range(100):
        assert world.would_admit()
        await asyncio.sleep(1)
    assert world.bans[-1] - world.bans[0] < 31
    assert len(answers) >= 6
    assert all(answers)


async def test_commands_do_not_starve_the_processes_that_commits_wait_for(world: World) -> None:
    world.action = "reject"
    for _ in range(5):
        world.start(world.monitor([], 0))
    await asyncio.sleep(world.random.uniform(40, 70))
    began = _CLOCK.monotonic()
    await world.start_residents()
    assert min(world.connected_at.values()) - began < 1.2
    assert max(world.connected_at.values()) - began < 33


@pytest.mark.parametrize("action", [None, "reject", "drop", "reset"])
@pytest.mark.parametrize("is_known", [False, True])
async def test_a_server_that_reboots_is_used_within_a_minute_of_its_return(world: World, action, is_known) -> None:
    world.action = action
    for _ in range(7 * is_known):
        await world.command()
    await asyncio.sleep(world.random.uniform(0, 60))
    world.state = "closed"
    residents = world.start_residents()
    world.start(world.monitor([], world.random.uniform(2, 20)))
    for state, longest_s in (("closed", 10), ("off", 100), ("closed", 20)):
        world.state = state
        await asyncio.sleep(world.random.uniform(0, longest_s))
    world.state = "up"
    await asyncio.wait([residents], timeout=60)
    assert len(world.connected_at) == 3


async def test_a_reboot_without_a_firewall_makes_no_command_wait(world: World) -> None:
    world.state = "closed"
    residents = world.start_residents()
    for state, seconds in (("closed", 6), ("off", world.random.uniform(6, 30))):
        world.state = state
        await asyncio.sleep(seconds)
    world.state = "up"
    await residents
    began = _CLOCK.monotonic()
    assert all([await world.command() for _ in range(10)])
    assert _CLOCK.monotonic() - began < 2


@pytest.mark.parametrize("action", [None, "reject"])
async def test_commits_go_on_soon_after_a_lost_line_returns(world: World, action) -> None:
    world.action = action
    for _ in range(7):
        await world.command()
    await asyncio.sleep(100)
    world.state = "off"
    residents = world.start_residents()
    await asyncio.sleep(world.random.uniform(6, 90))
    world.state, began = "up", _CLOCK.monotonic()
    await residents
    assert sorted(world.connected_at.values())[1] - began < 20


async def test_a_hand_over_waits_until_all_services_fit(world: World) -> None:
    world.action = "reject"
    for _ in range(7):
        await world.command()
    await Dialer("192.0.2.1", 22, _CLOCK).await_room(CallerRole.HAND_OVER)
    began = _CLOCK.monotonic()
    await world.start_residents()
    assert _CLOCK.monotonic() - began < 1.2


async def test_a_lost_server_makes_no_command_wait(world: World) -> None:
    world.state = "off"
    for role in itertools.islice(itertools.cycle([CallerRole.COMMAND, CallerRole.MONITOR]), 12):
        began = _CLOCK.monotonic()
        assert not await world.command(role)
        assert _CLOCK.monotonic() - began < 5.1


async def test_a_lasting_ban_makes_only_the_first_command_wait(world: World, monkeypatch) -> None:
    world.action = "reject"
    with monkeypatch.context() as banning:
        banning.setattr(world, "admits", lambda: False)
        for longest_s in (33, 0.2, 0.2):
            began = _CLOCK.monotonic()
            assert not await world.command()
            assert _CLOCK.monotonic() - began < longest_s
            await asyncio.sleep(world.random.choice([0, 3600]))
    world.action = None
    began = _CLOCK.monotonic()
    assert all([await world.command() for _ in range(10)])
    assert _CLOCK.monotonic() - began < 2  # no limit was learned


async def test_refused_logins_stay_below_the_ban_of_fail2ban_and_a_check_ends_their_pause(world: World) -> None:
    world.accepts_key = False
    assert not await world.command()
    residents = world.start_residents()
    world.start(world.monitor([], 20))
    await asyncio.sleep(650)
    times = [*world.refused_logins, *[inf] * 4]
    assert all(later - first > 600 for first, later in zip(world.refused_logins, times[4:], strict=False))
    world.accepts_key = True
    assert await world.command()
    await asyncio.wait([residents], timeout=1.2)
    assert len(world.connected_at) == 3
