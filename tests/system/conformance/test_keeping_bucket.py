"""The tutorial's bucket on MinIO: what the probe says of it and of weaker ones, and a system that runs on it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from tests.support.ports import free_port
from tests.support.sites.protect_process import site, until
from tests.support.storage.files import write_files
from tests.support.storage.store_servers import KeepingMinio, Server, keeping_minio, tutorial_bucket
from threefold.kernel.clock import SystemClock
from threefold.protect.leader.log_init import revoke
from threefold.storage.kinds import unknown_keys
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.clients import signed_requests
from threefold.storage.stores.keeping import DEFAULT_PERIOD
from threefold.storage.stores.keeping_probe import keeping_of, late_freeing
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT

CLOCK = SystemClock()


@pytest.fixture(scope="module")
def bucket() -> Iterator[KeepingMinio]:
    with keeping_minio() as made:
        yield made


def _settings_of(bucket: KeepingMinio) -> list[Any]:
    s3 = bucket.s3()
    return [
        s3.get_bucket_versioning(Bucket=bucket.bucket)["Status"],
        s3.get_bucket_lifecycle_configuration(Bucket=bucket.bucket)["Rules"],
        s3.list_objects_v2(Bucket=bucket.bucket, Prefix="threefold/crm/probe/keeping/").get("Contents", []),
    ]


@pytest.mark.slow
async def test_the_tutorials_bucket_keeps_and_the_probe_leaves_nothing_visible(bucket: KeepingMinio) -> None:
    before = _settings_of(bucket)
    for _ in range(2):
        found = await keeping_of(bucket.config, CLOCK)
        assert (found.keeps, found.period, found.expires) == (True, DEFAULT_PERIOD, True)
        assert found.why.endswith("forge versions")
    assert _settings_of(bucket) == before
    versions = bucket.s3().list_object_versions(Bucket=bucket.bucket, Prefix="threefold/crm/probe/")["Versions"]
    assert unknown_keys(each["Key"].removeprefix("threefold/crm/") for each in versions) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("right", "why"),
    [
        ("DeleteObjectVersion", "can delete them"),
        ("PutBucketVersioning", "can turn them off"),
        ("PutLifecycleConfiguration", "can change their lifecycle rules"),
        ("PutBucketPolicy", "can change the bucket's policy"),
    ],
)
async def test_one_more_right_is_found_without_using_it(bucket: KeepingMinio, right: str, why: str) -> None:
    _, policy = tutorial_bucket(bucket.bucket)
    if right == "DeleteObjectVersion":
        policy["Statement"].pop()
    else:
        policy["Statement"][0]["Action"].append(f"s3:{right}")
    before = _settings_of(bucket)
    found = await keeping_of(bucket.add_key(right, policy), CLOCK)
    assert (found.keeps, found.period) == (False, DEFAULT_PERIOD)
    assert found.why.endswith(why)
    assert _settings_of(bucket) == before


@pytest.mark.slow
async def test_a_key_that_cannot_read_the_rules_knows_no_period(bucket: KeepingMinio) -> None:
    _, policy = tutorial_bucket(bucket.bucket)
    policy["Statement"][0]["Action"].remove("s3:GetLifecycleConfiguration")
    blind = bucket.add_key("blind", policy)
    found = await keeping_of(blind, CLOCK)
    assert (found.keeps, found.period, found.expires) == (True, None, None)

    bucket.revoke_key(blind)
    found = await keeping_of(blind, CLOCK)
    assert (found.keeps, found.answered) == (None, False)


@pytest.mark.slow
async def test_minio_without_object_lock_does_not_keep() -> None:
    with keeping_minio(object_lock=False) as bucket:
        found = await keeping_of(bucket.config, CLOCK)
    assert found.keeps is False
    assert "Object Lock" in found.hint


@pytest.fixture(params=["minio", "own"])
def server(request: pytest.FixtureRequest) -> Server:
    return request.getfixturevalue(request.param)


async def test_a_store_without_versions_does_not_keep(server: Server) -> None:
    store = open_store(server.config)
    assert await store.write("beacons/leader", b"alive") is None
    assert (await keeping_of(server.config, CLOCK)).keeps is False
    assert await late_freeing([server.config], CLOCK) == {}
    assert await store.read("probe/keeping/version") is ABSENT
    await store.close()


async def test_what_cannot_be_known_is_not_guessed() -> None:
    silent = StoreConfig("S1", "s3://bucket/crm", f"http://127.0.0.1:{free_port()}", "key", "secret")
    found = await keeping_of(silent, CLOCK)
    assert (found.keeps, found.answered) == (None, False)
    for config in (replace(silent, url="az://bucket/crm"), replace(silent, headers={"x-token": "1"})):
        found = await keeping_of(config, CLOCK)
        assert (found.keeps, found.answered) == (None, True)


@pytest.mark.slow
async def test_a_store_loses_its_vote_although_the_key_cannot_delete_a_version(bucket: KeepingMinio) -> None:
    store = open_store(replace(bucket.config, url=f"{bucket.config.url}-set-back"))
    await store.create("format", b"of an older state")
    assert await revoke(store)
    assert await store.read("format") is ABSENT
    await store.close()


@pytest.mark.slow
async def test_a_system_lives_on_the_tutorials_bucket(bucket: KeepingMinio) -> None:
    async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
        here.places["S3"] = f'url = "s3://{bucket.bucket}/threefold"\nendpoint = "{bucket.config.endpoint}"'
        here.secrets |= {"S3_KEY": str(bucket.config.access_key_id), "S3_SECRET": str(bucket.config.secret_access_key)}
        retention = '[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\n'
        here.configure(more=retention + '[[files]]\nname = "docs"\npath = "uploads"\n')
        files = {"offer.pdf": os.urandom(5000)}
        write_files(here.home / "uploads", files)
        protecting = await here.protect()
        agent = here.run("files", "run", log="agent")
        await agent.wait_for_output("files stored")
        await here.primary.sql("CREATE TABLE offers AS SELECT 1 AS id")
        for _ in range(4):
            await here.done("snapshot")

        await here.done("prune")
        pruning = here.run("prune", "--no-grace")
        assert await pruning.ended() == 0, pruning.output
        assert "Deleted objects still take room on S3 for 14 d" in pruning.output
        assert "freed" not in pruning.output
        manifests = bucket.s3().list_object_versions(Bucket=bucket.bucket, Prefix="threefold/crm/snapshots/")
        assert manifests["DeleteMarkers"]
        assert len(manifests["Versions"]) == 4

        # A scrub replaces a damaged copy by a delete and a create.
        pack = next(key for key in await here.objects("S3") if key.startswith("packs/"))
        bucket.s3().put_object(Bucket=bucket.bucket, Key=f"threefold/crm/{pack}", Body=b"damaged")
        scrubbed = await here.done("store", "scrub")
        assert scrubbed["findings"]
        assert scrubbed["unmended"] == 0

        async def cost() -> dict[str, Any] | None:
            return (await here.done("cost")).get("kept")

        await until(cost, "counted traffic")
        kept = await cost() or {}
        assert {name: timedelta(days=each["days"]) for name, each in kept.items()} == {"S3": DEFAULT_PERIOD}

        here.stores["S1"].kill()
        await here.primary.sql("INSERT INTO offers VALUES (2)")
        protecting.kill()
        agent.kill()
        here.destroy_primary()
        await here.recover("--files-into", here.home / "recovered")
        assert await here.primary.sql("SELECT id FROM offers ORDER BY 1") == [(1,), (2,)]
        assert {each.name: each.read_bytes() for each in (here.home / "recovered/docs").iterdir()} == files


@pytest.mark.slow
async def test_the_limit_that_is_stated_for_minio_still_holds(bucket: KeepingMinio) -> None:
    client, key = signed_requests(bucket.config, location_of(bucket.config)), "threefold/crm/probe/forged/version"
    first = await client.send("PUT", key, "", {}, b"first", 10)
    version = f"versionId={first.headers['x-amz-version-id']}"
    await client.send("PUT", key, version, {}, b"second", 10)
    assert (await client.send("GET", key, version, {}, b"", 10)).body == b"second"
