"""A supervised console frees its memory while it is unused, and wakes at the next connection."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from types import SimpleNamespace

import httpx
import psutil
import pytest

from tests.support.forked import Forked
from tests.support.waiting import HANG_S, until
from threefold.cli.console.run import IDLE_S, UNVISITED_S, until_idle
from threefold.features.console.access_links import LOCK, ConsoleRole, Links, last_url
from threefold.features.console.console_state import RunningConsole
from threefold.features.console.jobs.launcher import Jobs
from threefold.features.console.shown_systems import Systems
from threefold.host.init.create import create_home, random_ports
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.file_lock import is_locked

_SLEEPY = "from threefold.cli import main; from threefold.cli.console import run; run.UNVISITED_S = 0; main.run()"


class _Seconds(SystemClock):
    passed = 0.0

    def monotonic(self) -> float:
        return self.passed

    async def sleep(self, seconds: float) -> None:
        self.passed += seconds


def _console(folder: Path) -> RunningConsole:
    clock = _Seconds()
    return RunningConsole(folder, Systems(dict, None, clock), False, Jobs(folder, {}), Links(folder), clock)


@pytest.mark.parametrize(("requests", "seconds"), [(0, UNVISITED_S), (1, IDLE_S + 1)])
async def test_it_waits_longer_after_a_visit(tmp_path: Path, requests: int, seconds: float) -> None:
    console = _console(tmp_path)
    console.traffic.total_requests = requests
    await until_idle(console)
    assert console.clock.monotonic() == seconds


@pytest.mark.parametrize("work", ["job", "result"])
async def test_it_waits_for_the_end_of_its_work(tmp_path: Path, work: str) -> None:
    console = _console(tmp_path)

    def lasts() -> bool:
        return console.clock.monotonic() < 3600

    if work == "job":
        console.jobs._runners.append(SimpleNamespace(poll=lambda: None if lasts() else 0, stdin=None))
    else:
        console.needs.append(lasts)
    await until_idle(console)
    assert console.clock.monotonic() == 3600


@pytest.mark.usefixtures("quick_passphrases")
@pytest.mark.parametrize("is_visited", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_it_sleeps_with_its_port_lock_and_watchdog(tmp_path: Path, is_visited: bool) -> None:
    home = (await asyncio.to_thread(create_home, tmp_path / "crm", ports=random_ports())).folder
    config, folder, log = home / "threefold.toml", home / "console", tmp_path / "log"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind("")
        supervisor.setblocking(False)
        variables = {"NOTIFY_SOCKET": f"@{supervisor.getsockname()[1:].decode()}", "WATCHDOG_USEC": "30000"}
        child = Forked(["-c", _SLEEPY, "console", "--config", config], stderr=log, environment=variables)
        process = psutil.Process(child.pid)
        try:
            while "-m" not in process.cmdline():
                await _message(supervisor)
            assert {await _message(supervisor) for _ in range(30)} == {b"WATCHDOG=1"}
            memory = process.memory_info()
            assert memory.rss - memory.shared < 8e6
            assert is_locked(folder / LOCK)
            if is_visited:
                config.write_text("[")
                supervisor.close()
                page = await asyncio.to_thread(_page, f"{last_url(folder)}/{Links(folder).secret(ConsoleRole.VIEWER)}")
                assert "threefold.toml" in page  # it reports the invalid settings
        finally:
            child.terminate()
        await until(lambda: child.poll() is not None, "end")
        assert child.returncode == 0, log.read_text()


async def _message(supervisor: socket.socket) -> bytes:
    return await asyncio.wait_for(asyncio.get_running_loop().sock_recv(supervisor, 64), HANG_S)


def _page(url: str) -> str:
    return httpx.get(url, follow_redirects=True, timeout=HANG_S, trust_env=False).text
