"""A rented server and a bucket show an earlier time in the same way, whatever the site's key has done since."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.support.storage.sftp_servers import openssh
from tests.support.storage.store_servers import KeepingMinio, keeping_minio, minio, tutorial_bucket
from tests.support.storage.versioned_bucket import versioned_bucket
from tests.support.waiting import until
from threefold.cli.shared.attack_warning import showing_traces
from threefold.kernel.clock import SystemClock
from threefold.storage.stores import bucket_versions
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT, CreateResult, Unknown, list_pages

pytestmark = pytest.mark.slow


@pytest.fixture(params=["rented server", "bucket"])
def keeping(request) -> Iterator[StoreConfig]:
    with ExitStack() as servers:
        yield servers.enter_context(keeping_minio() if request.param == "bucket" else openssh(keeps=True)).config


async def quiet_moment():
    """Return a time that is apart from the writes before and after it, also by a coarse clock."""
    clock = SystemClock()
    moment = clock.now() + timedelta(milliseconds=20)
    await until(lambda: clock.now() > moment + timedelta(milliseconds=20), "the moment")
    return moment


async def test_the_view_has_what_had_arrived_and_nothing_later(keeping, monkeypatch):
    monkeypatch.setattr(bucket_versions, "PAGE_VERSIONS", 3)  # the versions of one key are on several pages
    before = {f"log/{epoch:08x}/{slot:012x}": os.urandom(50) for epoch in (1, 2) for slot in range(4)}
    before |= {"format": b"format", "packs/large": os.urandom(3 << 20), "files/runs/probe/00000001": b"a set's run"}
    store = open_store(keeping)
    for key, body in before.items():
        assert await store.create(key, body) is CreateResult.CREATED
    await store.write("beacons/leader", b"beacon")
    moment = await quiet_moment()
    past = open_store(replace(keeping, as_of=moment))
    assert await past.read("format") == b"format"  # the view is open while the objects go

    assert await store.delete(list(before)) is None
    for key in [*list(before)[::2], "epochs/00000009"]:
        assert await store.create(key, b"forged") is CreateResult.CREATED

    for view in (past, open_store(replace(keeping, as_of=moment))):
        listed = {each.key: each.size async for page in list_pages(view, "") for each in page.objects}
        assert listed == {key: len(body) for key, body in before.items()}, sorted(listed)
        for key, body in before.items():
            assert await view.read(key) == body, await view.read(key, length=8)
        assert await view.read("packs/large", start=1 << 20, length=70_000) == before["packs/large"][1 << 20 :][:70_000]
        assert [await view.read(key) for key in ("epochs/00000009", "beacons/leader")] == [ABSENT, ABSENT]

        entries = sorted(key for key in before if key.startswith("log/"))
        for place, after in enumerate(entries):
            page = await view.list("log", after=after, limit=3)
            assert [each.key for each in page.objects] == entries[place + 1 :][:3]
        assert isinstance(await view.create("epochs/0000000a", b""), Unknown)
        assert isinstance(await view.delete(["format"]), Unknown)
        await view.close()
    assert await store.read("epochs/0000000a") is ABSENT
    await store.close()


async def test_a_time_that_the_store_no_longer_has_is_unknown(keeping):
    store = open_store(keeping)
    await store.create("format", b"format")
    past = open_store(replace(keeping, as_of=SystemClock().now() - timedelta(days=15)))
    for answer in (await past.read("format"), await past.list("log")):
        assert "can show no time before" in answer.reason
    await past.close()
    await store.close()


@pytest.mark.parametrize("hours_ahead", [(0, -3), (0, 3), (-3, -3)], ids=["behind", "ahead", "this machine is wrong"])
async def test_a_server_is_read_by_the_clock_of_most_stores(hours_ahead):
    with ExitStack() as servers:
        configs = []
        for number, hours in enumerate(hours_ahead):
            server = servers.enter_context(openssh(keeps=True))
            program = server.home / "threefold-sftp"
            program.write_text(program.read_text().replace("time.time_ns()", f"(time.time_ns() + {hours} * HOUR)"))
            configs.append(replace(server.config, name=f"S{number}"))
        store = open_store(configs[1])
        await store.create("format", b"format")
        await _seconds_pass()
        moment = SystemClock().now() + timedelta(hours=hours_ahead[0])
        await _seconds_pass()
        await store.create("epochs/00000009", b"forged")

        views = [open_store(replace(config, as_of=moment)) for config in configs]
        assert [await views[1].read(key) for key in ("format", "epochs/00000009")] == [b"format", ABSENT]
        for opened in (store, *views):
            await opened.close()


async def _seconds_pass() -> None:
    """A difference between two clocks is measured only to within the time of a request."""
    until_then = SystemClock().now() + timedelta(seconds=2)
    await until(lambda: SystemClock().now() > until_then, "two seconds")


@pytest.fixture
def bucket() -> Iterator[KeepingMinio]:
    with keeping_minio() as server:
        yield server


async def test_the_view_of_a_bucket_enters_no_folder_that_an_attacker_has_nested(bucket, monkeypatch):
    store = open_store(bucket.config)
    await store.create("format", b"format")
    await store.create("packs/" + "a/" * 100 + "b", b"")
    listed = []
    page = bucket_versions.BucketVersions._page

    def noting(versions, prefix, *more, **options):
        listed.append(prefix)
        return page(versions, prefix, *more, **options)

    monkeypatch.setattr(bucket_versions.BucketVersions, "_page", noting)

    past = open_store(replace(bucket.config, as_of=await quiet_moment()))
    assert [each.key for each in (await past.list("")).objects] == ["format"]
    assert "packs/a/" not in listed
    await past.close()
    await store.close()


async def test_a_real_multipart_upload_is_told_from_a_large_object(monkeypatch):
    monkeypatch.setattr(bucket_versions, "MAX_ENTERED_FOLDERS", 1)  # the flat listing too
    keys, large = ["wal/00000001/0000000001", "wal/00000002/0000000002"], os.urandom(17 << 20)
    with versioned_bucket() as bucket:
        config = bucket.config("parts")
        store, place = open_store(config), location_of(config)
        for key in ("format", *keys):
            await store.create(key, large)
        bucket.s3.upload_fileobj(io.BytesIO(bytes(len(large))), place.bucket, f"{place.prefix}/{keys[0]}")
        past = open_store(replace(config, as_of=SystemClock().now() + timedelta(minutes=1)))
        assert [each.key for each in (await past.list("wal")).objects] == keys
        assert await past.read(keys[0], length=100) == large[:100], "the upload in parts is shown"
        await past.close()
        await store.close()


async def test_a_search_warns_of_what_a_bucket_cannot_tell(bucket):
    store = open_store(bucket.config)
    for key in ("format", "wal/00000001/0000000001"):
        await store.create(key, os.urandom(200))
    await store.close()
    rules, policy = tutorial_bucket(bucket.bucket, "threefold/crm")
    rules["Rules"][0]["Status"] = "Disabled"
    bucket.s3().put_bucket_lifecycle_configuration(Bucket=bucket.bucket, LifecycleConfiguration=rules)
    policy["Statement"][1]["Action"] = ["s3:PutObject"]
    config = replace(bucket.add_key("blind", policy), as_of=SystemClock().now() - timedelta(days=15))

    warnings = []
    async with showing_traces([config], None, SimpleNamespace(warn=warnings.append), may_refuse=True):
        pass
    assert [each.removeprefix(config.name) for each in warnings] == [
        " could not be searched for the traces of an attack",
        " lacks objects of that time, unless its lifecycle rule was disabled early enough",
    ]


@pytest.mark.parametrize("start", [openssh, minio])
async def test_a_store_that_keeps_nothing_never_says_absent(start):
    with start() as server:
        store = open_store(server.config)
        await store.create("format", b"format")
        past = open_store(replace(server.config, as_of=await quiet_moment()))
        assert "does not keep deleted objects" in (await past.read("log/00000001/000000000000")).reason
        await past.close()
        await store.close()
