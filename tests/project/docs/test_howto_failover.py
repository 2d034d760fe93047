"""The how-to about two sites: fail over after a disaster, fail back, switch for maintenance, use a third site."""

from __future__ import annotations

import shutil
from contextlib import AbstractAsyncContextManager

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import Terminal, terminal
from tests.support.processes import until
from tests.support.sites.two_sites import AWAY, HOME, THIRD, TwoSites, two_sites


@pytest.mark.slow
async def test_fail_over_and_fail_back() -> None:
    async with two_sites(more='process_gone = "1s"') as sites, _terminal(sites) as shell:
        over = Guide("docs/howto/fail-over.md", shell, {"THIRD": THIRD})
        back = Guide("docs/howto/fail-over.md#fail-back", shell, {"site-a": HOME})

        await sites.agent(AWAY)
        await over.run()  # --dry-run
        sites.cluster(HOME).server.kill()
        await _asks(sites)
        await over.run()
        await sites.writes(AWAY)

        agent = await back.start("{")
        await _redundant(sites)
        await back.rest()
        await sites.writes(HOME)
        await agent.interrupt()

        _lose(sites, AWAY)
        _lose(sites, HOME)
        await over.run()  # --here
        await sites.writes(AWAY)

        for command in ("threefold standby", "threefold failback", "threefold failback"):
            over.skip(command)  # `back` ran them
        sites.here.run("standby", "--site", AWAY, log="agent-again")
        await sites.agent(HOME)
        await over.run()  # --planned
        await sites.writes(HOME)

        _lose(sites, HOME)
        _lose(sites, AWAY)
        sites.configure(THIRD)
        await over.run()
        await sites.writes(THIRD)
        await over.rest()


def _terminal(sites: TwoSites) -> AbstractAsyncContextManager[Terminal]:
    return terminal(**sites.here.environment(), THREEFOLD_CONFIG=str(sites.here.config))


async def _asks(sites: TwoSites) -> None:
    async def asks() -> bool:
        status = await sites.status(AWAY)
        return status is not None and status.action == "ask"

    await until(asks, "a question", 60, sites.output)


async def _redundant(sites: TwoSites) -> None:
    """The copy at the old site follows, and nothing is missing."""

    async def redundant() -> bool:
        status = await sites.status(HOME)
        return status is not None and status.copy_ready and status.deficiency["lacks"] == []

    await until(redundant, f"a copy at {HOME}", 120, sites.output)


def _lose(sites: TwoSites, site: str) -> None:
    """The agents, PostgreSQL and its disk."""
    for process in sites.here.processes:
        if "agent" in process.name:
            process.kill()
    sites.cluster(site).server.kill()
    shutil.rmtree(sites.folders[site], ignore_errors=True)
