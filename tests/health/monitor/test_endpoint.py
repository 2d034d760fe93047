"""The metrics endpoint: its addresses, its target files and its answers."""

from __future__ import annotations

import asyncio
import json
import socket
from contextlib import ExitStack, asynccontextmanager

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.monitoring.scraping import get
from tests.support.ports import free_port
from tests.support.waiting import until
from threefold.health.monitor import endpoint as endpoint_module
from threefold.health.monitor.endpoint import TARGETS_VARIABLE, parse_address, serve_metrics
from threefold.kernel.errors import BadInput
from threefold.kernel.output.metrics import Histogram, Metric


class Log(list):
    def __call__(self, event, **facts) -> None:
        self.append({"event": event, **facts})

    async def address(self) -> str:
        await until(lambda: any("url" in each for each in self), "listener")
        return next(each["url"] for each in self if "url" in each).split("/")[2]


@asynccontextmanager
async def serving(name: str = "crm"):
    log = Log()
    async with serve_metrics("protect", name, None, log) as endpoint:
        yield endpoint, await log.address()


@pytest.mark.parametrize(
    "text", ["9780", ":9780", "localhost:", "localhost:0", "localhost:65536", "::1", "a..b", "a b"]
)
def test_invalid_addresses_are_refused(text: str) -> None:
    with pytest.raises(BadInput, match="invalid --metrics-listen"):
        parse_address(text)


async def test_many_systems_share_each_metric_and_unknown_values_are_absent() -> None:
    histogram, odd = Histogram(), 'a "b"\\\n'
    for seconds in (0.001, 0.3, 99):
        histogram.observe(seconds)
    samples = [Metric("wait_seconds", "w", "histogram").of(histogram, site=odd), Metric("age", "a").of(None)]
    async with serving() as (endpoint, address):
        with ExitStack() as systems:
            for number in range(20):
                systems.enter_context(endpoint.publishing(lambda: samples, str, system=f"s{number}"))
            families = list(text_string_to_metric_families((await get(address, "/metrics"))[1]))
            assert await get(address, "/readyz", "HEAD") == (200, "")
            assert (await get(address, "/readyz?system=s1&system=other"))[0] == 503
            assert await get(address, "/readyz?system=other") == (503, "system not found\n")
        assert "wait_seconds" not in (await get(address, "/metrics"))[1]
        assert [(await get(address, path))[0] for path in ("/livez", "/readyz", "/")] == [200, 503, 404]
        assert (await get(address, "/metrics", "POST"))[0] == 405
    (waits,) = (each.samples for each in families if each.name == "wait_seconds")
    buckets = {each.labels.get("le"): each.value for each in waits if each.labels["system"] == "s19"}
    assert [buckets[bound] for bound in ("0.001", "0.25", "0.5", "10.0", "+Inf")] == [1, 1, 2, 2, 3]
    assert waits[0].labels["site"] == odd
    assert [each.samples for each in families if each.name == "age"] == [[]]


async def test_a_client_that_sends_nothing_blocks_no_other() -> None:
    async with serving() as (_, address):
        _, writer = await asyncio.open_connection(*address.split(":"))
        assert await get(address, "/livez") == (200, "alive\n")
        writer.close()


async def test_a_dead_process_keeps_its_target_and_its_port(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv(TARGETS_VARIABLE, str(tmp_path))
    first = free_port(3)
    monkeypatch.setattr("threefold.health.monitor.endpoint.DEFAULT_PORTS", {"protect": first})
    monkeypatch.setattr("threefold.health.monitor.endpoint.SPARE_PORTS", range(first + 1, first + 3))
    async with serving("crm") as (_, crm), serving("crm") as (_, second):
        pass
    async with serving("shop") as (_, shop):
        assert len({crm, second, shop}) == 3
    targets = {path.stem: json.loads(path.read_text())[0]["targets"] for path in tmp_path.glob("*.json")}
    assert targets == {"protect-crm": [crm], "protect-crm.2": [second], "protect-shop": [shop]}
    (tmp_path / "protect-crm.json").unlink()
    async with serving("shop") as (_, again):
        assert again == shop


async def test_a_busy_port_and_an_unwritable_folder_are_retried(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(endpoint_module, "_RETRY_S", 0.02)
    monkeypatch.setenv(TARGETS_VARIABLE, str(tmp_path / "targets"))
    (tmp_path / "targets").touch()
    port, log = free_port(), Log()
    with socket.create_server(("127.0.0.1", port)) as other:
        async with serve_metrics("protect", "crm", f"127.0.0.1:{port}", log):
            await until(lambda: len(log) == 2, "two warnings")
            other.close()
            assert await get(await log.address(), "/livez") == (200, "alive\n")
            (tmp_path / "targets").unlink()
            await until((tmp_path / "targets/protect-crm.json").exists, "target file")
    assert [each.get("level") for each in log] == ["warning", "warning", None]
