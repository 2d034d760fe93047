"""Tells a drill that a real disaster needs the stores, the machine and the people.

It reads the journal of switches, the beacons of the agents and of the leader, and the sign of a running `threefold
recover`. It also asks for open incidents. The loss of one store is no disaster. A beacon counts only while it is
recent or changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Final

from threefold.features.failover.detection.diagnosis import DiagnosisKind
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.reports.leader_beacon import SILENCE_S
from threefold.protect.reports.wake_up import current_leader
from threefold.protect.sites.agent_beacon import read_agent
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.recover.folder.running_mark import is_present, watching
from threefold.recover.point.protected_server import FRESH
from threefold.storage.stores.store import ObjectStore

_POLL_S: Final = 0.5
_INCIDENT_POLL_S: Final = 10.0  # it needs listings, which cost more than reads
Sign = Callable[[], Awaitable[str]]  # returns a reason to stop, or ""


class DisasterWatch:
    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        journal: SwitchJournal,
        *,
        sites: Sequence[str],
        system: str,
        incident: Sign | None = None,
    ) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._journal = journal
        self._system = system
        self._newest_switch: int | None = None
        self._beacons: dict[str, str] = {}  # the time in each beacon when it was last read
        self._leader_alive_at: float | None = None
        self._recovery_has_begun: Callable[[], bool] = lambda: False
        signs: list[Sign] = [self._switch, self._recovery, self._leader, *(partial(self._agent, s) for s in sites)]
        self._signs = dict.fromkeys(signs, _POLL_S) | ({incident: _INCIDENT_POLL_S} if incident else {})

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Watch for a real recovery during the block, so that one is noticed even after it has ended."""
        with watching("recover", self._system) as self._recovery_has_begun:
            yield

    async def look(self) -> str:
        """The reason why no drill may start now, or "". What cannot be read is left to the recovery to report."""
        answers = await asyncio.gather(*(self._asked(sign) for sign in self._signs))
        return next(filter(None, answers), "")

    async def wait(self) -> str:
        """Returns the reason when a disaster begins. Each sign has its own loop, so a slow one delays no other."""
        loops = [asyncio.create_task(self._poll(sign)) for sign in self._signs]
        try:
            return await next(iter(asyncio.as_completed(loops)))
        finally:
            await cancel_and_wait(*loops)

    async def _poll(self, sign: Sign) -> str:
        while True:
            await self._clock.sleep(self._signs[sign])
            if reason := await self._asked(sign):
                return reason

    async def _asked(self, sign: Sign) -> str:
        with suppress(ThreefoldError):
            return await sign()
        return ""

    async def _switch(self) -> str:
        known = self._newest_switch
        if known is not None and await self._journal.seems_newest(known):
            return ""
        try:
            newest = (await self._journal.read()).newest
        except Unavailable:
            return "" if known is None else "fewer than two stores answer, so a switch would go unnoticed"
        if newest is not None and (not newest.concluded or known not in {None, newest.number}):
            return f"switch {newest.number} to {newest.target} was ordered (its last step: {newest.last.kind.value})"
        self._newest_switch = newest.number if newest else 0
        return ""

    async def _recovery(self) -> str:
        if is_present("recover", self._system):
            return "`threefold recover` is running on this machine"
        return "`threefold recover` has run on this machine" if self._recovery_has_begun() else ""

    async def _agent(self, site: str) -> str:
        agent = await read_agent(self._stores, site, self._keyring)
        if agent is None or not self._is_current(f"agent {site}", agent.at) or agent.role == "stopped":
            return ""
        lost = agent.give_up or agent.verdict == DiagnosisKind.SITE_FAILURE.value
        return f"the agent of {site} reports the active site as lost: {agent.sentence}" if lost else ""

    async def _leader(self) -> str:
        """Return the sign of a disaster that the leader's beacon shows, or "" if there is none.

        Without agents, only the leader shows that a recovery may be needed.
        """
        leader = await current_leader(self._stores, self._keyring, self._clock)
        if leader is None or leader.state == "stopped":
            return ""
        now, changed = self._clock.monotonic(), self._beacons.get("leader") != leader.at
        if self._is_current("leader", leader.at):
            if leader.state == "waiting-for-primary":
                return "the protection service has lost the primary"
            self._leader_alive_at = now if changed else self._leader_alive_at
        silent = self._leader_alive_at is not None and now - self._leader_alive_at > SILENCE_S
        return "the protection service has stopped reporting" if silent else ""

    def _is_current(self, name: str, at: str) -> bool:
        before, self._beacons[name] = self._beacons.get(name, at), at
        return at > before or abs(self._clock.now() - datetime.fromisoformat(at)) <= FRESH
