"""`threefold demo`: runs the six acts of the demo in order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from threefold.host.init.create import create_home, free_ports, random_ports
from threefold.host.up.stack import Stack
from threefold.kernel.clock import Clock
from threefold.settings.components import open_parts
from threefold.settings.home import Home
from threefold_crm.demo.disaster import destroy_site, open_crm, recover_contacts, recover_latest, stop_recovered
from threefold_crm.demo.narrator import Narrator
from threefold_crm.demo.outcome import DemoOutcome
from threefold_crm.demo.protected import delete_all_contacts, measure_writers, start_protection, suspend_store
from threefold_crm.demo.team import Team
from threefold_crm.demo.world import World


async def play(folder: Path, narrator: Narrator, clock: Clock, *, seed: int, keep: bool) -> tuple[World, DemoOutcome]:
    """Run all six acts in ``folder``, which is created. ``keep``: leave the processes running at the end.

    Raises the error of a process or an act. Whether every confirmed change was recovered is in the outcome.
    """
    narrator.doing("creating keys, passwords and three disks")
    await asyncio.to_thread(create_home, folder, ports=random_ports())
    async with _world(folder, narrator, clock, seed=seed, keep=keep) as world:
        async with world.watched() as watch:
            await start_protection(world)
            await measure_writers(world)
            await suspend_store(world, watch)
            mistake = await delete_all_contacts(world)
            destroyed_at = await destroy_site(world, watch)
            (port,) = free_ports(1)  # only now: another program can take a port that waits for its server
            await recover_latest(world, destroyed_at, port)
            await open_crm(world, destroyed_at, port)
            await recover_contacts(world, mistake, *free_ports(1))
        return world, world.outcome


@asynccontextmanager
async def _world(folder: Path, narrator: Narrator, clock: Clock, *, seed: int, keep: bool) -> AsyncIterator[World]:
    home = Home.at(folder)
    stack = Stack(home, clock, lambda _, __: None, logs_to_files=True)
    async with open_parts(home.settings) as parts:
        (home.folder / "ledger").mkdir()
        team = Team(home.folder / "ledger" / "changes", clock)
        world = World(home, stack, parts, team, narrator, clock, seed)
        over = False
        try:
            yield world
            over = True
        finally:
            await team.stop()
            if not (keep and over):
                await stack.stop()
                stop_recovered(world)
