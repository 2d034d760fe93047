"""`threefold demo --failover`: a site is destroyed while customers send questions, and the other site takes over.

The demo does not intervene between the disaster and the end of act 3: the agent of the recovery site does everything.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from threefold.host.init.create import create_home, random_ports
from threefold.kernel.clock import Clock
from threefold_crm.demo.narrator import Narrator
from threefold_crm.demo.switch_watch import compare_questions, fail_back, follow_failover
from threefold_crm.demo.two_sites import (
    FailoverOutcome,
    TwoSites,
    customers_ask,
    destroy_site,
    rebuild_old_site,
    running_sites,
    start_sites,
)


async def play_failover(
    folder: Path, narrator: Narrator, clock: Clock, *, keep: bool
) -> tuple[TwoSites, FailoverOutcome]:
    """Run all acts in ``folder``, which is created. Raises the error of a process or an act."""
    narrator.doing("creating keys, passwords and three disks")
    await asyncio.to_thread(create_home, folder, ports=random_ports(), standby="warm", policy="automatic")
    async with running_sites(folder, narrator, clock, keep=keep) as demo:
        await _to_the_second_site(demo)
        await _back_to_the_first_site(demo)
        return demo, demo.outcome


async def _to_the_second_site(demo: TwoSites) -> None:
    narrator, (one, other) = demo.narrator, demo.sites
    narrator.act(
        1,
        "Two sites",
        f"A PostgreSQL runs at {one}. The protection service at {other} writes every change to two of three "
        "storage servers, and keeps a warm standby. A sentinel observes both from a third place.",
    )
    await start_sites(demo)
    await customers_ask(demo)
    narrator.act(
        2,
        "The site is destroyed",
        f"At the same moment the PostgreSQL at {one} is killed (kill -9) and its data folder deleted, and the storage "
        "server S2 is killed and its disk wiped. From here on the demo does not intervene.",
    )
    destroyed_at = await destroy_site(demo)
    narrator.act(
        3,
        "The customers continue",
        "The edge server shows the data of the standby, with its age. A new question is confirmed when it is on two of "
        "three storage servers (202), and is filed once when a database accepts writes again.",
    )
    await follow_failover(demo, destroyed_at)


async def _back_to_the_first_site(demo: TwoSites) -> None:
    narrator, (one, other) = demo.narrator, demo.sites
    narrator.act(
        4,
        "The old site is rebuilt",
        f"S2 gets an empty disk and is filled; {one} is rebuilt from the stores, and follows {other}.",
    )
    await rebuild_old_site(demo)
    narrator.act(
        5,
        "Fail-back",
        f"A planned switch: the server at {other} stops cleanly, {one} receives all changes, and takes over. Customers "
        "continue to ask questions.",
    )
    await fail_back(demo)
    narrator.act(
        6,
        "The result",
        "Every question that was confirmed to a customer must be in the database exactly once, in "
        "the order in which the customer asked.",
    )
    await compare_questions(demo)
