"""`threefold up` becomes a small program, which goes on supervising the servers that were started before."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from tests.support.forked import Forked
from tests.support.waiting import until
from threefold.cli.shared.output import Output
from threefold.cli.up import resident_up
from threefold.host.init.create import create_home, random_ports
from threefold.host.up import hand_over, shutdown
from threefold.host.up.supervised_child import running_pid
from threefold.host.up.up_lock import is_free
from threefold.settings.home_folder import HomeFolder

pytestmark = pytest.mark.usefixtures("quick_passphrases")

# The real `up` with one storage server and no database. The second argument is run first.
_UP = """
import asyncio, os, signal, sys
from pathlib import Path
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.cli.up import foreground, shrink
from threefold.kernel.clock import SystemClock
from threefold.settings.home import Home
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.up_lock import hold_up_lock
home, output = Home.at(Path(sys.argv[1])), Output(as_json=True)
reports = RestartCallbacks(output.warn, output.note)
schedule = Schedule(home.schedule_file, "crm", SystemClock(), reports)
exec(sys.argv[2])
async def work(stack):
    await stack.start_store(home.settings.store[0])
    stack.restart_stores(reports)
    await shrink.Shrinker(lock, output, lambda: home.settings.system.dsn).run(stack, schedule)
    output.note("stays large")
    await asyncio.Event().wait()
with hold_up_lock(home.folder, None) as lock:
    execute(foreground.run(home, output, work, with_guard=False), output)
"""
# Only the main thread holds the signal back. Another one receives it when no handler of the program can run any more.
_SIGNAL_IN_THE_LAST_MOMENT = """
import threading
never = threading.Event()
threading.Thread(target=never.wait, daemon=True).start()
def execve(*arguments, execve=os.execve):
    received = threading.Event()
    if callable(signal.getsignal(signal.SIGTERM)):
        signal.signal(signal.SIGTERM, lambda *_: received.set())
    os.kill(os.getpid(), signal.SIGTERM)
    while not received.is_set():
        never.wait(0.01)
    execve(*arguments)
os.execve = execve
"""
_MAX_OWN_BYTES = 24e6


@dataclass
class _Up:
    process: Forked
    home: HomeFolder
    log: Path

    def store(self) -> int | None:
        return running_pid(self.home.pid_file("S1"))

    async def says(self, text: str) -> None:
        await until(lambda: text in self.log.read_text(), text, output=self.log.read_text)

    async def shrinks(self) -> None:
        await until(lambda: "-m" in psutil.Process(self.process.pid).cmdline(), "exec", output=self.log.read_text)

    async def result(self) -> dict:
        await until(lambda: self.process.poll() is not None, "end", output=self.log.read_text)
        assert (self.process.returncode, shutdown.servers(self.home.folder), is_free(self.home.folder)) == (0, [], True)
        return json.loads(self.log.read_text().splitlines()[-1])


@asynccontextmanager
async def _up(place: Path, preparation: str = "") -> AsyncIterator[_Up]:
    home = HomeFolder((await asyncio.to_thread(create_home, place / "crm", ports=random_ports())).folder)
    log = place / "log"
    process = Forked(["-c", _UP, home.folder, preparation], stdout=log, stderr=log)
    try:
        yield _Up(process, home, log)
    finally:
        process.kill()
        await until(lambda: is_free(home.folder), "end of the watcher")


@pytest.mark.slow
async def test_it_restarts_a_server_runs_a_job_and_stays_small_without_the_settings(tmp_path: Path) -> None:
    async with _up(tmp_path, "schedule.due['prune'] = SystemClock().now(); home.config.write_text('[')") as up:
        await up.says("next attempt")
        first = up.store()
        os.kill(first, signal.SIGKILL)
        await up.says(f"S1 (process {first}) was killed by SIGKILL")
        await up.says("S1 runs again")
        memory = psutil.Process(up.process.pid).memory_info()
        assert memory.rss - memory.shared < _MAX_OWN_BYTES
        up.process.terminate()
        assert await up.result() == {"type": "result", "stopped": True, "commits_wait": None}


async def test_it_hands_its_servers_over(tmp_path: Path) -> None:
    async with _up(tmp_path) as up:
        await up.shrinks()
        assert up.store()
        assert not is_free(up.home.folder)
        hand_over.request(up.home.folder, ["S1", hand_over.UP])
        await until(lambda: not up.store(), "end of the store")
        memory = psutil.Process(up.process.pid).memory_info()
        assert memory.rss - memory.shared < _MAX_OWN_BYTES
        up.process.terminate()
        assert (await up.result())["handed_over"]


async def test_its_servers_stop_when_it_is_killed(tmp_path: Path) -> None:
    async with _up(tmp_path) as up:
        await up.shrinks()
    assert shutdown.servers(up.home.folder) == []


@pytest.mark.parametrize("step", ["stop_signals_held", "become"])
async def test_a_signal_during_the_change_stops_it(tmp_path: Path, step: str) -> None:
    signalling = f"shrink.{step} = lambda *all, step=shrink.{step}: signal.raise_signal(15) or step(*all)"
    async with _up(tmp_path, signalling) as up:
        await up.result()


async def test_a_signal_to_another_thread_reaches_the_small_program(tmp_path: Path) -> None:
    async with _up(tmp_path, _SIGNAL_IN_THE_LAST_MOMENT) as up:
        assert (await up.result())["stopped"]


@pytest.mark.parametrize("fault", ["shrink.version = lambda: 'earlier'", "os.execve = lambda *_: open('/')"])
async def test_it_stays_as_it_is_if_the_small_program_is_unusable(tmp_path: Path, fault: str) -> None:
    async with _up(tmp_path, fault) as up:
        await up.says("stays large")
        assert up.store()
        up.process.terminate()
        await up.result()


def test_its_stop_names_the_commands_also_with_invalid_settings(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    home = HomeFolder(tmp_path)
    home.config.write_text("[")
    resident_up._report_end(SimpleNamespace(home=home, dsn="", output=Output()))
    printed = capsys.readouterr().out
    assert "unknown" in printed
    assert "--release" in printed


async def test_a_server_that_starts_during_the_change_can_be_stopped(tmp_path: Path) -> None:
    program = (
        "import contextlib, signal; from threefold.cli import main\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})\n"
        "with contextlib.suppress(SystemExit): main.run()\n"
        "signal.raise_signal(signal.SIGTERM)"
    )
    child = Forked(["-c", program, "protect", "--help"], stdout=tmp_path / "help")
    await until(lambda: child.poll() is not None, "end")
    assert child.returncode == -signal.SIGTERM
