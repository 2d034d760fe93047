"""The files agents that a switch has started can be stopped by any later process."""

import signal
import sys

import psutil
import pytest

from tests.support.waiting import HANG_S, until
from threefold.features.failover.switching import site_files
from threefold.kernel.clock import SystemClock
from threefold.protect.leader.agent_process import AgentProgram


async def test_an_agent_is_found_although_its_starter_has_died_at_once(tmp_path, monkeypatch):
    command = (sys.executable, "-c", "import signal; signal.pause()", "threefold", "files", "run")
    program = AgentProgram(command, tmp_path / "agent.lock", tmp_path / "agent.log")
    start_child, started = site_files.start_child, []

    def start_and_die(*arguments, **options):
        started.append(start_child(*arguments, **options))
        raise SystemExit

    monkeypatch.setattr(site_files, "start_child", start_and_die)
    with pytest.raises(SystemExit):
        site_files.FilesAgents({"files": program}, SystemClock(), print).start()
    (agent,) = started
    try:
        assert program.lock.read_text() == str(agent.pid)
        await until(psutil.Process(agent.pid).cmdline, "the start of the program")
        site_files.stop_agent(program.lock)
        assert agent.wait(HANG_S) == -signal.SIGTERM
    finally:
        agent.kill()
