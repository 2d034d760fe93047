"""Delete markers, later versions and back-dated uploads neither hide nor change what a bucket had."""

from __future__ import annotations

import asyncio
import json
import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack, aclosing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.storage.aws_stand_in import AwsBucket, aws_bucket
from tests.support.waiting import HANG_S, until
from threefold.kernel.clock import SystemClock
from threefold.recover.attack import attack_evidence
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.requests import FanOut, List
from threefold.storage.stores import bucket_versions, past, time_limits
from threefold.storage.stores.bucket_versions import BucketVersions
from threefold.storage.stores.connecting.caller import connecting_as
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.keeping_probe import keeping_of
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ABSENT, CreateResult, ObjectStore, Unknown, list_keys
from threefold.storage.stores.time_limits import line_timeout

NOW = datetime.now(UTC)
LONG_AGO, BEGUN, YESTERDAY = (NOW - timedelta(days=each) for each in (90, 21, 1))
CLAIM, ENTRY, PACK = "epochs/00000fff", "log/00000fff/000000000000", "packs/20260301T100000Z-a"
OWN = ("format", CLAIM, ENTRY, PACK)
CLOCK = SystemClock()
LIMIT_S = 2.0  # of a caller


def _filled(bucket: AwsBucket) -> AwsBucket:
    for key in OWN:
        bucket.add(key, b"ours", LONG_AGO)
    return bucket


@pytest.fixture
def bucket(monkeypatch) -> Iterator[AwsBucket]:
    monkeypatch.setattr(bucket_versions, "PAGE_VERSIONS", 10)
    with aws_bucket() as made:
        yield _filled(made)


def _view(bucket: AwsBucket) -> aclosing[ObjectStore]:
    store = open_store(replace(bucket.config, as_of=YESTERDAY))
    store.aclose = store.close
    return aclosing(store)


def _flood(bucket: AwsBucket) -> threading.Event:
    """Put markers and versions around the claim. Their pages come when the returned event is set."""
    for number in (*range(30), *range(0x1000, 0x1020)):
        bucket.add(f"epochs/{number:08x}", None if number % 2 else b"later")
        bucket.add(CLAIM, None if number % 2 else b"later")
    released = threading.Event()
    bucket.before_page = lambda: released.wait(HANG_S)
    return released


async def test_a_back_dated_upload_is_no_part_of_the_past(bucket):
    for key in (*OWN, "epochs/00001000", "wal/00000001/0000000009"):
        bucket.add(key, b"garbage", BEGUN, in_parts=True)
    bucket.add("packs/20260301T100000Z-copied", b"ours", LONG_AGO, in_parts=True)

    async with _view(bucket) as view:
        assert [await view.read(key) for key in OWN] == [b"ours"] * 4
        assert await view.read("epochs/00001000") is ABSENT
    async with _view(bucket) as view:
        assert await list_keys(view, "") == {*OWN, "packs/20260301T100000Z-copied"}
    # The search for an attack's traces reads this.
    assert {each.at async for history in BucketVersions(bucket.config).walk("") for each in history} == {LONG_AGO}


async def test_longer_names_do_not_delay_a_read(bucket):
    for number in range(500):
        bucket.add(f"format-{number}", None)
        bucket.add(f"members/00000001-{number}", None)
    async with _view(bucket) as view:
        assert [await view.read("format"), await view.read("members/00000001")] == [b"ours", ABSENT]
    assert bucket.listings == 3


async def test_many_folders_do_not_cost_a_request_each(bucket, monkeypatch):
    monkeypatch.setattr(bucket_versions, "MAX_ENTERED_FOLDERS", 5)
    for number in range(0xFFF - 200, 0xFFF + 200):
        bucket.add(f"log/{number:08x}/000000000001", None)
    bucket.add("log/00000fff/a/b", b"nested", LONG_AGO)
    bucket.add("probe/a/b", b"not kept", LONG_AGO)
    async with _view(bucket) as view:
        assert await list_keys(view, "") == set(OWN)
    assert bucket.listings < 60
    assert [each[0].key async for each in BucketVersions(bucket.config).walk("log/")] == [ENTRY]


async def test_the_callers_wait_for_a_bucket_that_they_need_and_it_lists_once(bucket, monkeypatch):
    monkeypatch.setattr(past, "LONG_LISTING_S", 0.0)
    monkeypatch.setattr(bucket_versions, "PAGES_PER_NOTE", 5)
    monkeypatch.setattr(time_limits, "_LONG_WAIT_S", 0.0)
    released, notes = _flood(bucket), []

    def listing():
        return (yield FanOut((List("S3", "epochs", ""),)))[0]

    async def read():
        async with line_timeout(LIMIT_S):
            return await view.read(CLAIM)

    async with connecting_as(CallerRole.COMMAND, notes.append), _view(bucket) as view:
        both = asyncio.gather(Driver({"S3": view}, CLOCK).run(listing(), timeout_s=LIMIT_S), read())
        ends_at = CLOCK.monotonic() + 1.5 * LIMIT_S
        await until(lambda: CLOCK.monotonic() > ends_at or both.done(), "the end of the callers' limits")
        released.set()
        page, body = await both
    assert ([each.key for each in page.objects], body) == ([CLAIM], b"ours")
    assert "S3 has listed 50 versions and delete markers in epochs/" in notes

    listings = bucket.listings
    async with _view(bucket) as view:
        assert await view.list("epochs") == page
    assert bucket.listings == listings + 1  # that of opening it


async def test_nobody_waits_for_a_bucket_if_two_other_stores_show_the_time(bucket, monkeypatch):
    monkeypatch.setattr(past, "LONG_LISTING_S", 0.5)
    released = _flood(bucket)
    with ExitStack() as servers:
        one, two = (_filled(servers.enter_context(aws_bucket(name))) for name in ("S1", "S2"))
        async with _view(one) as first, _view(two) as second, _view(bucket) as view:
            assert [await first.read("format"), await second.read("format")] == [b"ours"] * 2
            paused_s = time_limits.LIMITS.paused_s()
            answer = await view.list("epochs")
            assert isinstance(answer, Unknown)
            assert (answer.reason, time_limits.LIMITS.paused_s()) == ("S3 is still listing its versions", paused_s)
            released.set()


async def test_a_flood_hides_no_trace_of_an_attack(bucket, monkeypatch):
    monkeypatch.setattr(attack_evidence, "_TIMEOUT_S", LIMIT_S)
    bucket.add(PACK, None, YESTERDAY)
    released = _flood(bucket)
    for _ in range(30):
        bucket.add("probe/unhidden", None)

    search = asyncio.create_task(attack_evidence.search_for_traces([bucket.config]))
    ends_at = CLOCK.monotonic() + 1.5 * LIMIT_S
    await until(lambda: CLOCK.monotonic() > ends_at or search.done(), "the end of the search's limit")
    released.set()
    found = await search
    assert (found.failed, found.traces.proposed) == ([], YESTERDAY)


async def test_the_tutorials_bucket_gets_no_remark(bucket):
    found = await keeping_of(bucket.config, CLOCK)
    assert (found.keeps, found.why, bucket.unfinished) == (True, "", set())


@pytest.mark.parametrize("headers", [{}, {"x-token": "makes obstore send each request"}])
async def test_threefold_needs_no_multipart_upload(bucket, headers):
    store, large = open_store(replace(bucket.config, headers=headers)), bytes(17 << 20)
    assert await store.create("packs/large", large) is CreateResult.CREATED
    assert await store.write("beacons/large", large) is None
    await store.close()


@pytest.mark.parametrize("product", ["AmazonS3", "another"])
async def test_the_hint_has_what_an_earlier_bucket_lacks_and_its_provider_offers(bucket, product):
    bucket.product = product
    statement = bucket.policy["Statement"].pop()
    action = {"AbortIncompleteMultipartUpload": bucket.rules["Rules"][0].pop("AbortIncompleteMultipartUpload")}

    found = await keeping_of(bucket.config, CLOCK)
    assert (found.keeps, found.period, bucket.unfinished) == (True, timedelta(days=14), set())
    assert (json.dumps(statement) in found.hint) == (product == "AmazonS3")
    assert json.dumps(action)[1:-1] in found.hint

    bucket.rules["Rules"][0] |= action
    found = await keeping_of(bucket.config, CLOCK)
    if product == "AmazonS3":
        (given,) = re.findall(r"\{.*\}", found.hint)
        bucket.policy["Statement"].append(json.loads(given))
        found = await keeping_of(bucket.config, CLOCK)
    assert (found.keeps, found.why) == (True, "")
