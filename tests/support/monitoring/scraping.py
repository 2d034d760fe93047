"""Starts processes that announce their metrics, and reads them directly or through a real Prometheus."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from ipaddress import IPv4Address
from pathlib import Path
from urllib.parse import urlencode

import yaml

from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.sites.protect_process import Process, Site, until

HOW_TO = ROOT / "docs/howto/monitor-the-protection.md"
WAIT_S = 90


def start(here: Site, *arguments: str | Path, **variables: str) -> Process:
    """Starts a command that writes its target file into the site's folder."""
    own = {"THREEFOLD_METRICS_TARGETS": str(here.home / "targets"), "THREEFOLD_METRICS_LISTEN": _own_address(here)}
    config = {} if "--all" in arguments else {"THREEFOLD_CONFIG": str(here.config)}
    log = here.home / f"{arguments[0]}-{len(here.processes)}.log"
    here.processes.append(Process(["-m", "threefold", *arguments], log, here.environment() | own | config | variables))
    return here.processes[-1]


def _own_address(here: Site) -> str:
    """Returns a loopback address for this site alone.

    The default ports are the same in all tests. On a shared address, another test's process takes the port of a killed
    one, and answers Prometheus in its place.
    """
    return str(IPv4Address("127.1.0.0") + zlib.crc32(bytes(here.home)) % 2**23)


async def run(here: Site, *arguments: str | Path) -> None:
    process = start(here, *arguments)
    assert await process.ended() == 0, process.output


async def address_of(process: Process) -> str:
    await process.wait_for_output("/metrics")
    return re.findall(r"http://([\d.:]+)/metrics", process.output)[-1]


async def get(address: str, path: str, method: str = "GET") -> tuple[int, str]:
    """Status 0: no connection."""

    def request() -> tuple[int, str]:
        with closing(HTTPConnection(address, timeout=30)) as connection:
            try:
                connection.request(method, path)
                response = connection.getresponse()
            except ConnectionError:
                return 0, ""
            return response.status, response.read().decode()

    return await asyncio.to_thread(request)


async def answers(process: Process, path: str, status: int, text: str = "") -> str:
    """Waits for this answer."""
    last = (0, "")

    async def matches() -> bool:
        nonlocal last
        last = await get(await address_of(process), path)
        return last[0] == status and text in last[1]

    await until(matches, f"{status} {text} at {path}", WAIT_S, lambda: f"{process.output}\n{last}")
    return last[1]


def printed(*arguments: str) -> str:
    command = [sys.executable, "-m", "threefold", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class Prometheus:
    """``alerts``: the names in its rules, without "Threefold". ``resolved``: those that were seen to fire and end."""

    def __init__(self, address: str, alerts: set[str]) -> None:
        self._address = address
        self._fired: set[str] = set()
        self.alerts = alerts
        self.resolved: set[str] = set()

    async def query(self, expression: str) -> list[dict]:
        status, body = await get(self._address, "/api/v1/query?" + urlencode({"query": expression}))
        assert status in {0, 200, 503}, body
        return json.loads(body)["data"]["result"] if status == 200 else []

    async def has(self, expression: str) -> None:
        async def found() -> bool:
            return any(each["value"][1] != "NaN" for each in await self.query(expression))

        await until(found, f"result of {expression}", WAIT_S)

    async def firing(self) -> set[str]:
        found = await self.query('ALERTS{alertstate="firing"}')
        return {each["metric"]["alertname"].removeprefix("Threefold") for each in found}

    async def fires(self, *names: str) -> None:
        for name in names:
            await self.has(f'ALERTS{{alertname="Threefold{name}", alertstate="firing"}}')
        self._fired.update(names)

    async def resolves(self, *names: str) -> None:
        for name in names:
            await self.has(f'absent(ALERTS{{alertname="Threefold{name}"}})')
        self.resolved |= self._fired & set(names)


@contextmanager
def prometheus(home: Path) -> Iterator[Prometheus]:
    """Runs with the how-to's configuration and the shipped rules, in which only times and sizes are reduced."""
    rules = re.sub(r"for: \w+", "for: 1s", printed("alerts", "rules"))
    (home / "threefold.yml").write_text(
        rules.replace("[5m]", "[5s]")
        .replace("offset 2m", "offset 2s")
        .replace("64 * 2^20", "2^20")
        .replace("2^30", "2^24")
    )
    (home / "targets").mkdir()
    documented = HOW_TO.read_text().split("```yaml\n")[1].split("```")[0]
    config = yaml.safe_load(documented.replace("/var/lib/threefold-metrics", "targets").replace("/var/lib/", ""))
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "500ms"}
    config["scrape_configs"][0]["file_sd_configs"][0]["refresh_interval"] = "1s"
    (home / "prometheus.yml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{free_port()}"
    options = [f"--config.file={home}/prometheus.yml", f"--storage.tsdb.path={home}/tsdb", "--log.level=warn"]
    with subprocess.Popen(["prometheus", *options, f"--web.listen-address={address}"]) as server:
        try:
            yield Prometheus(address, set(re.findall(r"alert: Threefold(\w+)", rules)))
        finally:
            server.kill()
