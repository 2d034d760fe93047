"""`protect` detects a primary that stops answering, and streams again when it returns."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.postgres.suspended import suspended
from tests.support.sites.protect_process import site
from tests.support.waiting import HANG_S


@pytest.mark.long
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
