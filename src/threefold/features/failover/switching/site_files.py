"""The application's files at the agent's site: copies while another site is active, and their agents after a switch.

Only `complete` makes a copy fit for production, and it runs before ``promoting`` is decided. A files agent works only
while its site is active (protect/sites/files_site_rule.py). So a folder has one writer, and no agent confirms for a
stale one.

`confirming_agents` decides which files agents the commits of a new primary wait for. With ``strict``, they wait from
the first write for the agents that the switch itself starts on complete copies. Any other agent may have been lost with
the old site, so its name is added only after it has confirmed a position.

`FilesAgents` runs the files agents of a site that a switch has made active, each as `threefold files run --site SITE`.
Commits wait for them, so they outlive the process that starts them, as PostgreSQL does. Each inherits a lock, by which
the next process finds it.
"""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

from threefold.features.standby.files_copy import FilesCopy, FilesCopyState
from threefold.host.up.shutdown import stop_agent
from threefold.kernel.clock import Clock
from threefold.kernel.disk.file_lock import is_locked, try_lock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.child_process import start_child
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report
from threefold.protect.leader.agent_process import AgentProgram
from threefold.protect.reports.files_beacon import AgentStatus
from threefold.storage.files.choice import Moment

_RESTART_PAUSE_S: Final = 3.0

_SUPERVISE_INTERVAL_S: Final = 1.0
_SOURCE_POLL_S: Final = 0.1
_SOURCE_WAIT_S: Final = 5.0  # after this wait for the source's files agents, the switch reports it and asks again
_WITHOUT_FILES: Final = "to switch without the files: threefold failover --abandon, then again with --without-files"

ReadBeacon = Callable[[str], Awaitable[tuple[AgentStatus | None, bool]]]  # files_beacon.find_agent

_POLL_S: Final = 0.1
_QUIET_S: Final = 3.0
OTHER_AGENTS_TIMEOUT_S: Final = 30.0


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


class FilesIncomplete(Unavailable):
    """A copy of the application's files is not complete yet, so the switch has to wait."""


class FilesLacking(FilesIncomplete):
    """A copy lacks files that only the source of a planned switch has, so waiting does not help."""


@dataclass(frozen=True, slots=True)
class SiteSet:
    """One set of the application's files at this site, with the standby name of its files agent.

    ``copy`` is None if the application keeps using the same files after a switch.
    """

    name: str
    path: str
    standby: str
    copy: FilesCopy | None


class SiteFiles:
    """Manages the sets of files of one site: their copies before a switch to it, and their files agents afterwards.

    ``waited`` lists the standby names that commits are meant to wait for. ``host`` is this machine's name.
    """

    def __init__(
        self,
        sets: Sequence[SiteSet],
        agents: FilesAgents,
        beacon: ReadBeacon,
        clock: Clock,
        *,
        waited: Sequence[str],
        host: str,
    ) -> None:
        """Collect the copies of the site's ``sets``. Neither the copying nor any files agent is started yet."""
        self.agents = agents
        self.waited = waited
        self.own_waited = [name for name in waited if name in agents.programs]
        self._sets = sets
        self._beacon = beacon
        self._copies = {each.name: each.copy for each in sets if each.copy is not None}
        self._clock = clock
        self._host = host
        self._following: list[asyncio.Task[None]] = []
        self._supervising: list[asyncio.Task[None]] = []

    # --- while another site is active ---

    async def follow(self) -> None:
        """Keep the copies up to date in the background, and end this site's files agents."""
        await self.stop_agents()
        if not self._following:
            self._following += [asyncio.create_task(copy.follow()) for copy in self._copies.values()]

    def permit_rebuild(self) -> None:
        """Allow the folders in which the application has kept its files here to become copies of the active site's."""
        for copy in self._copies.values():
            copy.claim()

    @property
    def fault(self) -> ThreefoldError | None:
        """Return the first error of a copy for which a switch would have to wait, or None if no copy has one."""
        return next((copy.fault for copy in self._copies.values() if copy.fault), None)

    def facts(self) -> list[dict[str, Any]]:
        """Return the state of each copy for the agent's beacon. The list is empty unless the copies are following."""
        return [{"name": name, **copy.facts()} for name, copy in self._copies.items()] if self._following else []

    # --- a switch to this site ---

    async def until_source_stored(self, stopped: Lsn) -> None:
        """Wait until the files agents at the source of a planned switch have stored their last changes.

        This is needed because commits have not waited for large files and scanned sets. ``stopped`` is the start of the
        checkpoint record of the source's shutdown. Raises FilesIncomplete after `_SOURCE_WAIT_S`, and FilesLacking if
        an agent does not run.
        """
        until = self._clock.monotonic() + _SOURCE_WAIT_S
        for standby in sorted({each.standby for each in self._sets if each.copy}):
            while True:
                agent, certain = await self._beacon(standby)
                if agent is not None and agent.stored_to and Lsn.parse(agent.stored_to) > stopped:
                    break
                if certain and (agent is None or agent.state == "stopped"):
                    raise FilesLacking(f"the files agent {standby} does not run at the source")
                if self._clock.monotonic() > until:
                    raise FilesIncomplete(
                        f"the files agent {standby} has not stored the source's last changes", hint=_WITHOUT_FILES
                    )
                await self._clock.sleep(_SOURCE_POLL_S)

    async def complete(self, moment: Moment, *, planned: bool) -> dict[str, Any]:
        """Bring each copy to the files of ``moment``, the log's end, and return the facts for ``promoting``.

        The facts are the result for each set (``files``), the files agents that this site runs (``agents``), and those
        that commits wait for from the first write (``waits``). Raises FilesIncomplete if a copy cannot be completed
        yet.

        Waiting does not bring back a file that the stores lack, so it is only listed. For a ``planned`` switch
        FilesLacking is raised instead, and the switch is abandoned, because its source still has the file.
        """
        await _end(self._following)
        for name, copy in self._copies.items():
            try:
                await copy.complete(moment)
            except ThreefoldError as error:
                hint = f"{error.hint}; {_WITHOUT_FILES}" if error.hint else _WITHOUT_FILES
                raise FilesIncomplete(f"files {name}: {error.message}", hint=hint) from None
            if planned and copy.problems:
                raise FilesLacking(f"files {name}: {copy.problems[0]}")
        unstored = {each.standby for each in self._sets if each.copy and each.copy.state is FilesCopyState.NOT_STORED}
        return {
            "files": [self._result(each) for each in self._sets],
            "agents": list(self.agents.programs),
            "waits": [name for name in self.own_waited if name not in unstored],
        }

    def skipped(self) -> dict[str, Any]:
        """Return the facts for ``promoting`` of a switch without the files: each copy is reported as incomplete."""
        problem = {"problems": ["they were not completed, and no agent protects them: --without-files"]}
        return {"files": [self._result(each) | (problem if each.copy else {}) for each in self._sets]}

    def _result(self, each: SiteSet) -> dict[str, Any]:
        """Describe for the step ``promoting`` where one set's files are, and which problems its copy has."""
        copy = each.copy
        return {
            "name": each.name,
            "path": each.path,
            "host": self._host if each.standby in self.agents.programs or copy else "",
            "copied": copy is not None,
            "problems": copy.problems if copy else [],
            "notes": copy.notes if copy else [],
        }

    def start_agents(self) -> None:
        """Start this site's files agents, and restart them whenever they end. They wait until the site is active."""
        if not self._supervising and self.agents.programs:
            self.agents.start()
            self._supervising.append(asyncio.create_task(self._supervise()))

    async def stop_agents(self) -> None:
        """Stop restarting this site's files agents and ask them to end, also those that an earlier process started."""
        await _end(self._supervising)
        self.agents.stop()

    async def _supervise(self) -> None:
        """Restart each files agent that has ended, checking once a second, until cancelled."""
        while True:
            await self._clock.sleep(_SUPERVISE_INTERVAL_S)
            self.agents.start()

    # --- while this site is active ---

    async def hand_over(self) -> None:
        """Stop updating the copies and remove their markers, so that the folders belong to the application."""
        await _end(self._following)
        for copy in self._copies.values():
            await copy.hand_over()

    async def close(self) -> None:
        """End the background work. The files agents keep running."""
        await _end(self._following)
        await _end(self._supervising)
        for copy in self._copies.values():
            await copy.close()


async def _end(tasks: list[asyncio.Task[None]]) -> None:
    """Cancel these background tasks, wait until they have ended, and empty the list."""
    await cancel_and_wait(*tasks)
    tasks.clear()


async def confirming_agents(
    files: SiteFiles,
    confirming: Callable[[], Awaitable[Collection[str]]],
    clock: Clock,
    *,
    required: Collection[str],
    hoped: Collection[str],
    held_up: Callable[[str, str], None],
) -> list[str]:
    """Wait for the files agents to confirm a position to the new primary, and return the names of those that do.

    The wait for the ``required`` agents has no limit, and that for the ``hoped`` ones ends after
    `OTHER_AGENTS_TIMEOUT_S`. ``confirming`` returns the standbys that have confirmed so far. During a longer wait,
    ``held_up`` is called with the reason and a hint.
    """
    began = clock.monotonic()
    while True:
        found: Collection[str] = ()
        with suppress(Unavailable):
            found = await confirming()
        waited = clock.monotonic() - began
        awaited = {*required, *(hoped if waited < OTHER_AGENTS_TIMEOUT_S else ())}
        missing = sorted(awaited.difference(found))
        if not missing:
            return sorted({*required, *hoped}.intersection(found))
        if waited > _QUIET_S:
            program = files.agents.programs.get(missing[0])
            hint = f"see its log: {program.log}" if program else "start `threefold files run` on the files' host"
            effect = "saves wait for the files agent" if missing[0] in required else "no answer from the files agent"
            held_up(f"{effect} {missing[0]}", hint)
        await clock.sleep(_POLL_S)
