"""If two stores hold a damaged entry that is not settled, commits continue within seconds in the next epoch."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.sites.protect_process import Site, site
from threefold.storage.quorum import object_keys
from threefold.storage.stores.store import CreateResult, Page

SLOTS = 3
WITHIN_S = 15


async def _damage_next_slots(env: Site, epoch: int) -> None:
    """Fill the leader's next slots on S1 and S2 with other bytes."""
    async with env.parts() as parts:
        page = await parts.stores["S1"].list(object_keys.log_prefix(epoch))
        assert isinstance(page, Page)
        last = object_keys.last_number(page.objects[-1].key) or 0
        for slot in range(last + 2, last + 2 + SLOTS):
            for name in ("S1", "S2"):
                assert (
                    await parts.stores[name].create(object_keys.slot_key(epoch, slot), b"damaged" * 40)
                    is CreateResult.CREATED
                )


async def _insert_rows(env: Site, rows: int = SLOTS + 2) -> None:
    for _ in range(rows):
        await env.primary.sql("INSERT INTO t VALUES (1)")


@pytest.mark.slow
async def test_commits_continue_with_damaged_entries_on_two_stores() -> None:
    async with site(15) as env:
        protecting = await env.protect()
        await env.primary.sql("CREATE TABLE t (x int)")
        await env.whole(waiting_bytes=0)  # S1 has the end of the log
        await _damage_next_slots(env, 1)
        async with asyncio.timeout(WITHIN_S):
            await _insert_rows(env)
        leader = await env.whole()
        assert leader.epoch > 1
        assert leader.pid == protecting.pid

        env.stores["S3"].kill()  # neither of the two remaining stores has a complete log
        await _damage_next_slots(env, leader.epoch)
        async with asyncio.timeout(WITHIN_S):
            await _insert_rows(env)
        await env.same_as_primary()
