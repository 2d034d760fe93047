"""An agent that reloads its settings keeps its role, and does not use its permission to rebuild again."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from threefold.features.failover import site_agent
from threefold.features.failover.site_agent import SiteAgent
from threefold.features.failover.switching.standby_manager import StandbyManager
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused


class _StandbyCopy:
    """A standby's data directory."""

    server = SimpleNamespace(pid=1, data_dir="x")

    def __init__(self) -> None:
        self.runner = self.settings = self

    async def prepare(self, *, rebuild: bool) -> SimpleNamespace:
        return SimpleNamespace(how="restored", snapshot="", bytes_fetched=0)

    async def follow(self, following: str | None) -> None: ...

    async def keep_replaying(self, position: object) -> None: ...

    async def read_newer(self) -> None: ...

    async def tidy(self, newer: None) -> None: ...

    async def position(self) -> SimpleNamespace:
        return SimpleNamespace(streaming=True)


def _silent(*_: object, **__: object) -> None: ...


async def test_the_permission_to_rebuild_ends_even_if_the_copy_is_promoted() -> None:
    copy: Any = _StandbyCopy()
    standby_manager = StandbyManager(copy, SystemClock(), _silent, rebuild=True)
    assert not standby_manager.had_copy
    await standby_manager.keep("host=elsewhere")
    await standby_manager.serve(start=False)
    assert standby_manager.had_copy


class _OtherDatabase:
    """The data directory contains another database, which must not be replaced."""

    copy = SimpleNamespace(ready=False, why="")
    position = None

    def failed(self, error: Exception) -> None: ...

    async def keep(self, _following: str | None) -> None:
        raise Refused("it is no standby of ours", hint="--rebuild")


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.usefixtures("virtual_time")
async def test_a_refusal_ends_a_new_agent_but_not_a_reloaded_one(goes_on: bool) -> None:
    dependencies: Any = SimpleNamespace(
        clock=SystemClock(),
        others=(),
        stores={},
        keyring=None,
        place=SimpleNamespace(site="here"),
        standby_manager=_OtherDatabase(),
        report=_silent,
        follow=lambda _: "host=elsewhere",
        watch=None,
    )
    agent = SiteAgent(dependencies, goes_on=goes_on)
    active: Any = SimpleNamespace(site="there", switch=None)
    agent._journal.active = active
    task = asyncio.create_task(agent._role.run())
    await asyncio.wait({task}, timeout=0.3)
    assert task.done() is not goes_on
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.usefixtures("virtual_time")
async def test_an_order_that_arrives_during_an_action_ends_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    dependencies: Any = SimpleNamespace(
        clock=SystemClock(), others=(), stores={}, keyring=None, report=_silent, watch=None
    )
    agent, actions = SiteAgent(dependencies), 0

    async def act() -> None:
        nonlocal actions
        actions += 1
        if actions == 2:
            raise Refused("the second action")
        agent._journal.changed.set()

    monkeypatch.setattr("threefold.features.failover.site_role._ACT_INTERVAL_S", 3600)
    monkeypatch.setattr(agent._role, "_act", act)
    with pytest.raises(Refused, match="the second action"):
        await asyncio.wait_for(agent._role.run(), 10)


@pytest.mark.parametrize(("role", "why"), [("switching", "has no standby ready"), ("stopped", "no agent maintains")])
async def test_a_living_agent_without_a_standby_is_not_called_missing(role: str, why: str, monkeypatch) -> None:
    beacons = [SimpleNamespace(run="a", beat=beat, role=role, copy_ready=False) for beat in (1, 2)]
    monkeypatch.setattr(site_agent, "read_agent", AsyncMock(side_effect=beacons))
    deps = Mock(clock=SystemClock(), others=["there"], watch=Mock(is_calm=False))
    watch = site_agent.RedundancyWatch(deps, Mock(active=None), Mock())
    await watch._standby_ready()
    ready, said = await watch._standby_ready()
    assert not ready
    assert why in said
