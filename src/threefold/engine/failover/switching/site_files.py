"""The application's files at the agent's site: copies while another site is active, and their agents after a switch.

Only `complete` makes a copy fit for production, and it runs before ``promoting`` is decided. A files agent works only
while its site is active (files_site_rule.py). So a folder has one writer, and no agent confirms for a stale one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from threefold.engine.failover.switching.files_agents import FilesAgents
from threefold.engine.health.files_beacon import AgentStatus
from threefold.engine.standby.files_copy import CopyState, FilesCopy
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.tasks import cancel_and_wait
from threefold.storage.files.choice import Moment

_SUPERVISE_INTERVAL_S: Final = 1.0
_SOURCE_POLL_S: Final = 0.1
_SOURCE_WAIT_S: Final = 5.0  # then the switch reports it, and asks again
_WITHOUT_FILES: Final = "to switch without the files: threefold failover --abandon, then again with --without-files"

ReadBeacon = Callable[[str], Awaitable[tuple[AgentStatus | None, bool]]]  # files_beacon.find_agent


class FilesIncomplete(Unavailable):
    """A switch has to wait for a copy."""


class FilesLacking(FilesIncomplete):
    """Only the source of a planned switch has some files, and waiting does not change that."""


@dataclass(frozen=True, slots=True)
class SiteSet:
    """One set at this site. ``copy``: None if the application keeps using the same files after a switch."""

    name: str
    path: str
    standby: str
    copy: FilesCopy | None


class SiteFiles:
    """``waited``: the standby names that commits are meant to wait for. ``host``: this machine's name."""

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
        """Allow the folders that the application has used here to become copies."""
        for copy in self._copies.values():
            copy.claim()

    @property
    def fault(self) -> ThreefoldError | None:
        """Why a switch would have to wait for the files."""
        return next((copy.fault for copy in self._copies.values() if copy.fault), None)

    def facts(self) -> list[dict[str, Any]]:
        return [{"name": name, **copy.facts()} for name, copy in self._copies.items()] if self._following else []

    # --- a switch to this site ---

    async def until_source_stored(self, stopped: Lsn) -> None:
        """Wait for the last changes of the agents at a source that has shut down. Raises FilesIncomplete.

        Commits have not waited for large files and scanned sets. ``stopped``: the start of its last checkpoint record.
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
        """Give each copy the files of the log's end. Returns the facts for ``promoting``. Raises FilesIncomplete.

        Waiting does not bring back a file that the stores lack, so it is only listed. A planned switch is abandoned
        then, because its source still has the file.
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
        unstored = {each.standby for each in self._sets if each.copy and each.copy.state is CopyState.NOT_STORED}
        return {
            "files": [self._result(each) for each in self._sets],
            "agents": list(self.agents.programs),
            "waits": [name for name in self.own_waited if name not in unstored],
        }

    def skipped(self) -> dict[str, Any]:
        """The facts for ``promoting`` of a switch without the files."""
        problem = {"problems": ["they were not completed, and no agent protects them: --without-files"]}
        return {"files": [self._result(each) | (problem if each.copy else {}) for each in self._sets]}

    def _result(self, each: SiteSet) -> dict[str, Any]:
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
        """Keep the files agents running. They wait until this site is active."""
        if not self._supervising and self.agents.programs:
            self.agents.start()
            self._supervising.append(asyncio.create_task(self._supervise()))

    async def stop_agents(self) -> None:
        """Also those that an earlier process has started."""
        await _end(self._supervising)
        self.agents.stop()

    async def _supervise(self) -> None:
        while True:
            await self._clock.sleep(_SUPERVISE_INTERVAL_S)
            self.agents.start()

    # --- while this site is active ---

    async def hand_over(self) -> None:
        """The folders are the application's from now on."""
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
    await cancel_and_wait(*tasks)
    tasks.clear()
