"""`threefold up` kills and restarts a frozen child, and only a frozen one."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.waiting import run_ready_tasks, until
from threefold.host.init.create import Ports, create_home
from threefold.host.up import restarts
from threefold.host.up.restarts import TIMEOUT_S, RestartCallbacks, Watchdog
from threefold.host.up.stack import Stack
from threefold.host.up.supervised_child import Child, start
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.settings.home import Home

# Sends its messages until SIGUSR1 blocks its event loop. With an argument, it never becomes ready.
_SERVER = """
import asyncio, signal, sys, threading
from threefold.host.systemd.notify import notify_ready
async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, lambda: (say("hangs"), threading.Event().wait()))
    if not sys.argv[1:]:
        notify_ready()
    say("runs")
    await asyncio.Event().wait()
def say(text):
    print(text, flush=True)
asyncio.run(main())
"""
_CHECKS_PER_TIMEOUT = 20


class _Checks(SystemClock):
    """Each sleep lasts until the test ends it."""

    def __init__(self) -> None:
        super().__init__()
        self._ended = asyncio.Event()

    async def sleep(self, seconds: float) -> None:
        await self._ended.wait()

    async def run(self, count: int) -> None:
        for _ in range(count):
            await run_ready_tasks()
            ended, self._ended = self._ended, asyncio.Event()
            ended.set()
        await run_ready_tasks()


@asynccontextmanager
async def _watched(folder: Path, *arguments: str) -> AsyncIterator[tuple[Child, _Checks, list[str]]]:
    """A server that sends a message every 10 ms, the watchdog's checks, and its warnings."""
    (folder / "server.py").write_text(_SERVER)
    checks, warnings = _Checks(), list[str]()
    dog = Watchdog(checks)
    environment = {"PYTHONPATH": str(folder), **dog.environment(0.03)}
    child = await start("server", ["server", *arguments], lambda *_: None, environment=environment)
    dog.watch(child, TIMEOUT_S)
    task = asyncio.create_task(dog.run(warnings.append))
    try:
        await until(lambda: child.last_line == "runs", "start")
        yield child, checks, warnings
    finally:
        child.kill()
        await child.ended()
        await cancel_and_wait(task)
        dog.close()


async def test_a_server_whose_event_loop_hangs_is_killed_after_the_timeout(tmp_path: Path) -> None:
    async with _watched(tmp_path) as (child, checks, warnings):
        child.send(signal.SIGUSR1)
        await until(lambda: child.last_line == "hangs", "blocked loop")
        await checks.run(_CHECKS_PER_TIMEOUT)
        assert warnings == []
        await checks.run(1)
        assert warnings == [f"server (process {child.pid}) has not responded for 60 s: killing it"]
        assert await child.ended() == -signal.SIGKILL


async def test_a_server_that_sends_messages_is_never_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    received, receive = asyncio.Event(), Watchdog._receive
    monkeypatch.setattr(Watchdog, "_receive", lambda *arguments: (receive(*arguments), received.set()))
    async with _watched(tmp_path) as (_, checks, warnings):
        for _ in range(4):
            received.clear()
            await received.wait()
            await checks.run(_CHECKS_PER_TIMEOUT - 1)
        assert warnings == []


async def test_a_process_without_messages_is_killed_only_while_it_is_suspended(tmp_path: Path) -> None:
    async with _watched(tmp_path, "slow start") as (child, checks, warnings):
        await checks.run(3 * _CHECKS_PER_TIMEOUT)
        assert warnings == []
        child.send(signal.SIGSTOP)
        await until(lambda: restarts._is_suspended(child.pid), "suspension")
        await checks.run(_CHECKS_PER_TIMEOUT + 1)
        assert len(warnings) == 1
        assert await child.ended() == -signal.SIGKILL


async def test_the_time_in_which_up_is_suspended_does_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with _watched(tmp_path) as (child, checks, warnings):
        child.send(signal.SIGSTOP)
        await checks.run(1)
        monkeypatch.setattr(checks, "monotonic", lambda: SystemClock().monotonic() + 86400)
        await checks.run(2)
        assert warnings == []


@pytest.mark.slow
@pytest.mark.usefixtures("quick_passphrases")
async def test_a_frozen_storage_server_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restarts, "TIMEOUT_S", 3.0)
    first = free_port(9)
    ports = Ports(first, (first + 1, first + 2, first + 3), *range(first + 4, first + 9))
    home = Home.at((await asyncio.to_thread(create_home, tmp_path / "crm", ports=ports)).folder)
    stack, reports = Stack(home, SystemClock(), lambda *_: None), list[str]()
    try:
        await stack.start_store(home.settings.store[0])
        stack.restart_stores(RestartCallbacks(reports.append, reports.append))
        frozen = stack.children["S1"]
        os.kill(frozen.pid, signal.SIGSTOP)
        await until(lambda: any("S1 runs again" in each for each in reports), "restart", output=lambda: str(reports))
        assert reports[0] == f"S1 (process {frozen.pid}) has not responded for 3 s: killing it"
    finally:
        await stack.stop()
