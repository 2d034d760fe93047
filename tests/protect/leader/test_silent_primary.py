"""`protect` detects a primary that stops answering, and streams again when it returns."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.postgres.suspended import suspended
from tests.support.sites.protect_process import site
from tests.support.waiting import HANG_S
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.protect.leader.primary_watch import PrimaryLink
from threefold.protect.primary.active_site import PrimaryAddress


async def test_a_late_answer_is_not_reported_as_a_crash() -> None:
    async with cluster(18) as primary:
        link = PrimaryLink(PrimaryAddress(primary.dsn(), "threefold"), SystemClock(), "test")
        await link.ask(HANG_S)
        with suspended(primary), pytest.raises(Unavailable, match="did not answer within"):
            await link.ask(0.1)


@pytest.mark.slow
async def test_protection_continues_after_the_primary_was_suspended() -> None:
    async with site(15) as env:
        protecting = await env.protect()
        await env.primary.sql("CREATE TABLE t (x int)")
        with suspended(env.primary):
            await protecting.wait_for_output("has not answered for 10 s")
        async with asyncio.timeout(HANG_S):
            await env.primary.sql("INSERT INTO t VALUES (1)")
        await env.same_as_primary()
        assert protecting.code is None
