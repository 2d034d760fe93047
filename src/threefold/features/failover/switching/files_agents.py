"""Runs the files agents of a site that a switch has made active, each as `threefold files run --site SITE`.

Commits wait for them, so they outlive the process that starts them, as PostgreSQL does. Each inherits a lock, by which
the next process finds it.
"""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Mapping
from functools import partial
from math import inf
from typing import Final

from threefold.host.up.shutdown import stop_agent
from threefold.kernel.clock import Clock
from threefold.kernel.disk.file_lock import is_locked, try_lock
from threefold.kernel.process.child_process import start_child
from threefold.kernel.report import Report
from threefold.protect.leader.agent_process import AgentProgram

_RESTART_PAUSE_S: Final = 3.0


class FilesAgents:
    """Starts and stops the processes of this site's files agents.

    ``programs`` has the command for each standby name.
    """

    def __init__(self, programs: Mapping[str, AgentProgram], clock: Clock, report: Report) -> None:
        """Remember the command of each files agent, without starting a process."""
        self.programs = programs
        self._clock = clock
        self._report = report
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._started_at: dict[str, float] = {}

    def start(self) -> None:
        """Start each files agent that is not running, with at least `_RESTART_PAUSE_S` between two of its starts."""
        now = self._clock.monotonic()
        for name, program in self.programs.items():
            if name in self._children and (code := self._children[name].poll()) is not None:
                del self._children[name]
                self._report("files agent ended", level="error", standby=name, code=code, log=str(program.log))
            if now - self._started_at.get(name, -inf) < _RESTART_PAUSE_S or is_locked(program.lock):
                continue
            self._started_at[name] = now
            try:
                child = self._children[name] = _start(program)
            except OSError as error:
                self._report("cannot start the files agent", level="error", standby=name, reason=str(error))
            else:
                self._report("files agent started", standby=name, pid=child.pid, log=str(program.log))

    def stop(self) -> None:
        """Ask each files agent to end, also one that another process has started, and do not wait for it."""
        for name, program in self.programs.items():
            stop_agent(program.lock)
            if name in self._children and self._children[name].poll() is not None:
                del self._children[name]


def _start(program: AgentProgram) -> subprocess.Popen[bytes]:
    """Start a files agent as a detached process that inherits its lock, and writes its process id to the lock file.

    Raises OSError, also if another files agent holds the lock.
    """
    program.lock.parent.mkdir(parents=True, exist_ok=True)
    with program.lock.open("ab", buffering=0) as lock, program.log.open("ab") as log:
        if not try_lock(lock.fileno()):
            raise BlockingIOError(errno.EWOULDBLOCK, "another files agent holds the lock", str(program.lock))
        lock.truncate(0)
        return start_child(
            program.command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            pass_fds=[lock.fileno()],
            preexec_fn=partial(_write_own_pid, lock.fileno()),
        )


def _write_own_pid(lock: int) -> None:
    """Let the child name itself. If the parent did that, its death in between would leave an agent that none finds."""
    os.write(lock, b"%d" % os.getpid())
