"""Runs the agent of the recovery site, `threefold standby`, as a child process of the DRaaS server.

The agent has its own session and log file, so that it survives when the DRaaS server is killed: it may be in the middle
of a switch. The next DRaaS server detects a running agent by its lock and leaves it alone, and starts a new one when
the agent has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from threefold.kernel.clock import Clock
from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.process.child_process import start_child_async
from threefold.kernel.process.restart_policy import STABLE_S, restart_delay_s
from threefold.kernel.report import Report

_POLL_S = 2.0
_STOP_TIMEOUT_S = 15.0


@dataclass(frozen=True, slots=True)
class AgentProgram:
    """The command that starts the agent, the lock file that a running agent holds, and the agent's log file."""

    command: Sequence[str]
    lock: Path
    log: Path


async def keep_agent(program: AgentProgram, clock: Clock, report: Report) -> None:
    """Keep an agent running until cancelled. Then stop it cleanly, if this process started it."""
    failures, reported = 0, False
    while True:
        if is_locked(program.lock):
            if not reported:
                reported = True
                report("an agent runs already", lock=str(program.lock))
            await clock.sleep(_POLL_S)
            continue
        reported = False
        began = clock.monotonic()
        process = await _start(program)
        report("agent started", pid=process.pid, log=str(program.log))
        try:
            code = await process.wait()
        except asyncio.CancelledError:
            await _end(process)
            raise
        failures = 1 if clock.monotonic() - began > STABLE_S else failures + 1
        pause = restart_delay_s(failures)
        report("agent ended", level="error", code=code, again_in_s=pause, log=str(program.log))
        await clock.sleep(pause)


async def _start(program: AgentProgram) -> asyncio.subprocess.Process:
    """Start the agent in a session of its own, with its output appended to its log file."""
    program.log.parent.mkdir(parents=True, exist_ok=True)
    with program.log.open("ab") as log:
        return await start_child_async(
            program.command, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


async def _end(process: asyncio.subprocess.Process) -> None:
    """Stop the agent. Its PostgreSQL keeps running, and the next agent adopts it."""
    try:
        process.terminate()
        async with asyncio.timeout(_STOP_TIMEOUT_S):
            await process.wait()
    except ProcessLookupError:
        return
    except TimeoutError:
        process.kill()
        await process.wait()
