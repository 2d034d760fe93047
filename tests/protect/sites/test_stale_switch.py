"""An order whose agent failed is abandoned only if the source site accepts writes again."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.sites.protect_process import SYNC, Process, commit_clients
from tests.support.sites.recovery import CLOCK, KEYRING
from tests.support.sites.two_sites import AWAY, DIES, HOME, steps_of, two_sites
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import HANG_S, next_poll
from threefold.protect.sites.agent_beacon import SiteAgentStatus, write_agent
from threefold.protect.sites.stale_switch import StaleSwitchMonitor
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind, Switch, agent_named
from threefold.storage.quorum.object_keys import FORMAT, epoch_key
from threefold.storage.quorum.store_status import Format

NAMES = ("S1", "S2", "S3")
TIMEOUT_S = 1.2


@pytest.mark.slow
async def test_switch_of_a_dead_agent_is_abandoned_when_the_primary_returns() -> None:
    """The DRaaS server waits for the switch. Without the `overdue` setting, an operator would have to abandon it."""
    async with two_sites(policy="automatic", more='process_gone = "1s"\noverdue = "4s"') as sites:
        dying = Process(
            ["-c", DIES, "standby", "--site", AWAY, "--config", sites.here.config],
            sites.here.home / "dying.log",
            {**sites.here.environment(), "DIE_AT": "before:promoting"},
        )
        sites.here.processes.append(dying)
        await sites.ready(process=dying)
        async with commit_clients(sites.here) as clients:
            await clients.progress(20)
            home = sites.cluster(HOME)
            sites.here.primary.server.kill()
            assert await dying.ended() == -9, dying.output[-2000:]
            await sites.step("fenced")
            home.server.settings.update({"synchronous_standby_names": SYNC, "fsync": "off"})
            await home.server.start()
            await sites.step("abandoned", within=HANG_S)
            await clients.progress(20)
            await clients.stop()
            await clients.check_commits()
        (switch,) = await sites.switches()
        assert steps_of(switch) == ["ordered", "fenced", "abandoned"]
        assert f"{HOME} serves again" in switch.last.facts["why"]


class OrderedSwitch:
    """A switch on three stores, and the monitor that abandons stale ones."""

    def __init__(self) -> None:
        self.stores = {name: MemoryStore(name) for name in NAMES}
        for name, store in self.stores.items():
            store.objects |= {FORMAT: Format(1, KEYRING.key_id, name).encode(), epoch_key(1): b""}
        self.serves = True
        self.source_checks = 0
        self.beat = 0
        self.journal = SwitchJournal(self.stores, KEYRING, CLOCK, primary_site=HOME, by="the DRaaS server")
        self.overdue = StaleSwitchMonitor(
            self.journal,
            self.stores,
            KEYRING,
            CLOCK,
            lambda *_, **__: None,
            timeout_s=TIMEOUT_S,
            serves=self._serves,
        )

    async def _serves(self, switch: Switch) -> bool:
        assert switch.source == HOME
        self.source_checks += 1
        return self.serves

    async def order(self, by: str, **more: Any) -> SwitchJournal:
        author = SwitchJournal(self.stores, KEYRING, CLOCK, primary_site=HOME, by=by)
        await author.order(to=AWAY, reason="a test", **more)
        return author

    async def live(self) -> None:
        self.beat += 1
        status = SiteAgentStatus(AWAY, "run", self.beat, CLOCK.now().isoformat(), "h", "m", 1, "fencing", "switching")
        await write_agent(self.stores, status, KEYRING, CLOCK)

    async def watch(self, seconds: float, *, lives: bool = False) -> bool:
        """Watch for so many seconds; return whether the switch was abandoned."""
        until = CLOCK.monotonic() + seconds
        while CLOCK.monotonic() < until:
            if lives:
                await self.live()
            if await self.overdue.check((await self.journal.read()).newest):
                return True
            await next_poll(0.1)
        return False


@pytest.mark.usefixtures("virtual_time")
async def test_switch_is_abandoned_when_its_agent_stops_responding() -> None:
    env = OrderedSwitch()
    await env.order(agent_named(AWAY))
    assert await env.watch(6)
    newest = (await env.journal.read()).newest
    assert newest is not None
    assert newest.abandoned


@pytest.mark.parametrize("reason", ["its agent lives", "the source is down", "a person ordered it", "it is planned"])
@pytest.mark.usefixtures("virtual_time")
async def test_switch_is_kept(reason: str) -> None:
    env = OrderedSwitch()
    env.serves = reason != "the source is down"
    by = "ann on her laptop" if reason == "a person ordered it" else agent_named(AWAY)
    await env.order(by, planned=reason == "it is planned")
    assert not await env.watch(3 * TIMEOUT_S, lives=reason == "its agent lives")
    newest = (await env.journal.read()).newest
    assert newest is not None
    assert newest.last.kind is StepKind.ORDERED
    assert (env.source_checks > 0) is (reason == "the source is down")
