"""`threefold cost` on a real installation: request counts match the requests on the wire, and costs are estimated."""

from __future__ import annotations

import asyncio
import signal
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.support.fault_proxy import FaultProxy
from tests.support.sites.protect_process import NAMES, Site, commit_clients, site
from tests.support.waiting import delay, until
from threefold.storage.stores.health import StoreOperation
from threefold.storage.stores.store import CreateResult, Page
from threefold.storage.traffic.request_counts import TrafficRecord
from threefold.storage.traffic.traffic_recorder import read_record


def requests_on_wire(proxy: FaultProxy) -> Counter[str]:
    """Count the requests by the types that providers bill, from the request lines."""
    counts: Counter[str] = Counter()
    for head in proxy.heads:
        method, target, _ = head.split("\r\n", 1)[0].split(" ", 2)
        if target == "/":  # the daily question for the store's time has no signature, and names no bucket
            continue
        if "/probe/keeping/" in target:  # docs/howto/know-the-cost.md
            continue
        if method == "GET":
            counts["list" if "list-type=2" in target else "get"] += 1
        else:
            counts[{"PUT": "put", "POST": "delete", "DELETE": "delete"}[method]] += 1
    return counts


BILLED_AS = {
    StoreOperation.CREATE: "put",
    StoreOperation.WRITE: "put",
    StoreOperation.READ: "get",
    StoreOperation.LIST: "list",
    StoreOperation.DELETE: "delete",
}


def recorded_requests(record: TrafficRecord, store: str) -> Counter[str]:
    counts: Counter[str] = Counter()
    for cells in record.days.values():
        for (name, _, operation), count in cells.items():
            if name == store:
                counts[BILLED_AS[operation]] += count.requests
    return counts


async def stored_record(env: Site, verb: str) -> TrafficRecord:
    async with env.parts() as parts:
        return await read_record(parts.stores, verb, parts.keyring)


@pytest.mark.slow
async def test_request_counts_match_wire() -> None:
    async with site() as env:
        with ExitStack() as stack:
            proxies = {name: stack.enter_context(FaultProxy(env.stores[name].port)) for name in NAMES}
            env.ports = {name: proxy.port for name, proxy in proxies.items()}
            env.configure()
            assert (await env.done("cost"))["measured"] is False  # without measurements, the command estimates
            for proxy in proxies.values():
                proxy.heads.clear()
            protect = env.begin_protecting()  # `env.protect` would read the beacon through the proxies
            await protect.wait_for_output('"streaming"')
            async with commit_clients(env) as clients:
                await clients.progress(60)
                await env.primary.sql("CREATE TABLE fill AS SELECT i, md5(i::text) FROM generate_series(1, 300000) i")
                await until(lambda: all(requests_on_wire(each)["delete"] for each in proxies.values()), "a trim")
                await delay(4)
            protect.signal(signal.SIGTERM)
            assert await protect.ended() == 0
            wire = {name: requests_on_wire(proxy) for name, proxy in proxies.items()}
            record = await stored_record(env, "protect")
            for name in NAMES:
                recorded = recorded_requests(record, name)
                # The last flush makes one read and one write on each store, which only a later flush would count.
                wire[name]["get"] -= 1
                wire[name]["put"] -= 1
                assert recorded == wire[name], (name, recorded, wire[name])
                assert recorded["put"] > 60
                assert recorded["list"] > 0
                assert recorded["delete"] > 0  # entries that were merged into segments
            again = await env.protect()
            again.signal(signal.SIGTERM)
            await again.ended()
            for name in NAMES:
                assert (
                    recorded_requests(await stored_record(env, "protect"), name)["put"]
                    > recorded_requests(record, name)["put"]
                )


@pytest.mark.slow
async def test_costs_are_estimated_from_one_minute_of_protection() -> None:
    async with site() as env:
        env.configure(more='\n[recovery]\nsite = "away"\n')
        protect = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(40)
            await env.done("snapshot")
        protect.signal(signal.SIGTERM)
        await protect.ended()
        report = await env.done("cost", "--rpo", "0s", "--rto", "1h")
        assert report["measured"] is True
        assert report["enough"] is False
        assert set(report["flows"]) == set(NAMES)
        assert report["flows"]["S1"]["log entries"]["put"] > 0
        assert report["flows"]["S1"]["snapshots"]["put"] > 0
        assert report["growth"]["base"] > 10**6
        assert report["year"]["requests"] == 0  # the stores are local disks
        assert report["providers"]["aws-s3"]["a_store"]["requests"] > 0
        assert report["cheapest"]["durability"] == "sync"
        assert all(each["misses"] for each in report["considered"] if each["durability"] == "async")
        env.destroy_primary()
        await env.recover()
        after = await env.done("cost")
        assert "last recovery" in after["rto"]["cold"]["why"]
        error = await env.refused("cost", "--prices", str(env.home / "none.toml"))
        assert error["error"] == f"cannot read {env.home / 'none.toml'}: no such file or directory"


@pytest.mark.slow
async def test_each_page_of_a_listing_counts_as_a_request() -> None:
    async with site() as env:
        with FaultProxy(env.stores["S1"].port) as proxy:
            env.ports["S1"] = proxy.port
            env.configure()
            async with env.parts() as parts:
                store = parts.stores["S1"]
                for begin in range(0, 2010, 30):
                    keys = [f"many/{number:04}" for number in range(begin, begin + 30)]
                    assert set(await asyncio.gather(*(store.create(key, b"") for key in keys))) == {
                        CreateResult.CREATED
                    }
                proxy.heads.clear()
                object_count, after = 0, ""
                while True:
                    page = await store.list("many", after=after)
                    assert isinstance(page, Page)
                    object_count += len(page.objects)
                    if page.last:
                        break
                    after = page.objects[-1].key
                assert object_count == 2010
                (lists,) = [each for each in store.traffic() if each.operation is StoreOperation.LIST]
                assert lists.requests == requests_on_wire(proxy)["list"] == 3  # of 1000, 1000 and 10
                small = await store.list("many", limit=1)
                assert isinstance(small, Page)
                assert len(small.objects) == 1
                assert not small.last
