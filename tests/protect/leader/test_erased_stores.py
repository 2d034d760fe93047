"""The site's own keys delete the objects of two SFTP servers and a bucket, while their connections stay open."""

from __future__ import annotations

import shutil

import pytest

from tests.protect.leader.test_rolled_back_store import Rented, rented  # noqa: F401 - a fixture
from tests.support.sites.protect_process import Site, site
from threefold.storage.kinds import KINDS
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.store import ABSENT, list_keys

pytestmark = pytest.mark.slow
EVERYTHING = [kind.prefix for kind in KINDS]
ALL_ERASED = "the stores S1, S2 and S3 were erased: the database's server now has the only copy"


async def delete(env: Site, names: list[str], prefixes: list[str]) -> None:
    async with env.parts() as parts:
        for store in (parts.stores[name] for name in names):
            for prefix in prefixes:
                keys = [FORMAT] if prefix == FORMAT else sorted(await list_keys(store, prefix))
                assert not keys or await store.delete(keys) is None


async def erasure(env: Site) -> dict:
    """Waits until the status leads with the erasure, and returns that reason."""
    status = await env.status_when(lambda found: [each["id"] for each in found["reasons"]][:1] == ["stores-erased"])
    assert status["protection"] == "unprotected"
    return status["reasons"][0]


async def test_a_leader_that_starts_on_erased_buckets_begins_no_new_log() -> None:
    async with site() as env:
        protecting = await env.protect()
        status = await env.status_when(lambda found: found["leader"]["keeping"])
        assert (status["attack"]["survives"], status["attack"]["stores_that_keep"]) == (False, 0)
        protecting.kill()
        await delete(env, ["S1", "S2", "S3"], EVERYTHING)

        assert (await erasure(env))["text"] == ALL_ERASED
        checking = env.run("check", "--json")
        assert await checking.ended() == 3
        assert ALL_ERASED in checking.output
        assert "protect begins one" not in checking.output
        protecting = env.begin_protecting()
        await protecting.wait_for_output('"stores were erased"')
        async with env.parts() as parts:
            assert [await store.read(FORMAT) for store in parts.stores.values()] == [ABSENT] * 3


async def test_the_leader_stops_confirming_when_only_the_log_and_the_snapshots_are_gone(rented: Rented) -> None:  # noqa: F811
    env = rented.env
    protecting = await env.protect()
    await env.done("snapshot")
    await env.whole()
    await delete(env, ["S1", "S2", "S3"], ["snapshots", "packs", "wal", "bundles", "log"])

    assert (await erasure(env))["text"] == ALL_ERASED
    await protecting.wait_for_output('"trying again", "reason": "the stores S1, S2 and S3 were erased')
    standbys = await env.primary.sql("SELECT FROM pg_stat_replication WHERE flush_lsn IS NOT NULL")
    assert not standbys, "no commit is confirmed"


async def test_two_servers_without_markers_are_reported_until_they_are_mounted_again(rented: Rented) -> None:  # noqa: F811
    env = rented.env
    protecting = await env.protect()
    await env.whole()
    folders = [rented.servers[name].folder / "crm" for name in ("S1", "S2")]
    for folder in folders:
        shutil.move(folder, folder.with_name("unmounted"))

    reason = await erasure(env)
    assert reason["cause"] == "the stores S1 and S2 were erased, or their disks are not mounted"
    assert reason["consequence"] == "only the store S3 is left"
    await protecting.wait_for_output('"stores were erased"')
    for folder in folders:
        shutil.move(folder.with_name("unmounted"), folder)
    await env.whole()
    await env.status_when(lambda found: found["protected"])
