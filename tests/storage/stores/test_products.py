"""A PostgreSQL protected by three store products: SeaweedFS (S3 API), Azurite (Azure Blob API) and our storage server.

One store is killed with -9 while clients write, then the primary is destroyed and recovered. Azurite loses its last
seconds when it is killed, so that case also tests a store that loses acknowledged data.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from tests.support.sites.protect_process import Process, Site, Storage, commit_clients, site
from tests.support.storage import seaweedfs as weed
from tests.support.storage.seaweedfs import SeaweedFS
from tests.support.storage.store_servers import ACCOUNT, ACCOUNT_KEY, Azurite
from tests.support.waiting import Polls

pytestmark = pytest.mark.slow

PRUNE_IMMEDIATELY = '[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n'


@asynccontextmanager
async def three_products() -> AsyncIterator[Site]:
    async with site(start=False, settings={"wal_keep_size": "64MB", "fsync": "on"}) as env:
        s1, s2 = env.home / "seaweedfs", env.home / "azurite"
        s1.mkdir()
        s2.mkdir()
        seaweedfs, azurite = SeaweedFS(s1), Azurite(s2)
        env.stores["S1"], env.stores["S2"] = cast("Storage", seaweedfs), cast("Storage", azurite)
        for store in env.stores.values():
            store.start()
        await env.stores["S3"].ready()
        env.secrets |= {
            "S1_KEY": weed.KEY,
            "S1_SECRET": weed.SECRET,
            "S2_KEY": ACCOUNT,
            "S2_SECRET": ACCOUNT_KEY,
        }
        env.places = {
            "S1": f'url = "s3://{weed.BUCKET}/threefold"\nendpoint = "http://127.0.0.1:{seaweedfs.port}"',
            "S2": f'url = "az://crm-dr/threefold"\nendpoint = "{azurite.endpoint}"',
        }
        env.configure(more=PRUNE_IMMEDIATELY)
        yield env


@pytest.mark.parametrize("killed", ["S1", "S2"])
async def test_killed_store_and_lost_primary_lose_no_changes(killed: str) -> None:
    async with three_products() as env:
        found = await env.done("check")
        assert found["ready"]
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.primary.sql("CREATE TABLE filler AS SELECT i, md5(i::text) FROM generate_series(1, 60000) i")
            await env.done("snapshot")
            await clients.progress(30)
            await env.done("snapshot")
            env.stores[killed].kill()
            await clients.progress(60)
            env.stores[killed].start()
            await env.whole()
            await env.primary.sql("UPDATE filler SET md5 = md5(md5)")
            await env.primary.sql("SELECT pg_switch_wal()")
            await env.done("snapshot")
            await clients.progress(30)
            await _prune(env)
            await clients.progress(30)
            clients.pause()
            env.destroy_primary()
            protecting.kill()
            await env.recover()
            await clients.check_commits()
            ((rows,),) = await env.primary.sql("SELECT count(*) FROM filler")
            assert rows == 60000
            await env.protect()
            await env.sync()
            clients.resume()
            await clients.progress(30)
        first = await _scrub(env)
        if killed != "S2":
            # The killed leader may not have sent its last entries to the slowest store.
            lacking = [each for each in first if each["what"] != "missing" or not each["key"].startswith("log/")]
            assert lacking == [], "a store that keeps acknowledged data has no missing objects"
        assert all(each["store"] == "S2" and each["mended"] for each in first), first
        assert await _scrub(env) == []
        verified = await env.done("verify", "--deep")
        assert (verified["restorable"], verified["problems"]) == (True, [])
        await clients.check_commits()


async def _prune(env: Site) -> None:
    """Delete the older snapshot from all three stores."""
    assert (await env.done("prune"))["marked"]
    deleted: Counter[str] = Counter()
    async for _ in Polls("prune that skips no store"):  # a store that answers late is left to the next run
        pruned = await env.done("prune")
        deleted.update(pruned["deleted"])
        if not pruned["away"]:
            break
    assert set(deleted) == {"S1", "S2", "S3"}, pruned
    assert len(set(deleted.values())) == 1, (deleted, pruned)


async def _scrub(env: Site) -> list[dict[str, Any]]:
    arguments = ["-m", "threefold", "store", "scrub", "--config", env.config, "--json"]
    process = Process(arguments, env.home / f"scrub-{len(env.processes)}.log", env.environment())
    env.processes.append(process)
    assert await process.ended() == 0, process.output
    lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    report = next(line for line in lines if line["type"] == "result")
    return cast("list[dict[str, Any]]", report["findings"])
