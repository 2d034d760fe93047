"""A DRaaS server that ends during the first moment of a new log does not keep the next one from leading."""

from __future__ import annotations

import pytest

from tests.support.sites.protect_process import NAMES, site
from tests.support.waiting import Polls
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import pieces


def test_a_log_without_settled_entries_has_no_pieces() -> None:
    assert list(pieces([])) == []


@pytest.mark.slow
async def test_a_log_whose_first_entry_reached_only_one_store_is_continued() -> None:
    async with site() as env:
        first = await env.protect()
        first.kill()
        await first.ended()
        async with env.parts() as parts:
            for name in NAMES:
                kept = {object_keys.slot_key(1, 0)} if name == "S1" else set()
                written = {key for key in await env.objects(name) if key.startswith(("log/", "wal/"))}
                await parts.stores[name].delete(sorted(written - kept))
        env.stores["S3"].kill()  # so that the next server reads S1
        await env.protect("--take-over")
        await env.primary.sql("CREATE TABLE t (x int)")
        async for _ in Polls("the new leader's beacon"):
            if (await env.leader()).epoch > 1:
                break
