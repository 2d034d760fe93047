"""A DRaaS server: the product's gate and election, in the order in which `LeaderLoop` and `Candidate` call them."""

from __future__ import annotations

import os
from asyncio import sleep as delay
from contextlib import suppress
from itertools import count
from types import SimpleNamespace
from typing import Any

from tests.system.simulation.production.checker import Checker
from tests.system.simulation.production.log import Found, Log
from tests.system.simulation.production.machine import SYSTEM, Link, Machine
from tests.system.simulation.production.stores import KEYRING, LONGEST_DELAY_S
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Fenced, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.leader.draas_server import _TAKEOVER_TIMEOUTS, _WAITING_TAKEOVER_TIMEOUTS
from threefold.protect.leader.election import Contender
from threefold.protect.leader.election_poll import ElectionOutcome, wait_for_leadership
from threefold.protect.leader.production_gate import NotProduction, ProductionGate
from threefold.protect.primary.active_site import ActiveSite
from threefold.protect.primary.commit_wait import CommitReport
from threefold.protect.production.primary_judgement import Judgement
from threefold.protect.production.standing import ProductionRole
from threefold.protect.reports.leader_beacon import PERIOD_S, LeaderStatus, read_leader, write_leader
from threefold.storage.quorum.object_keys import epoch_key

_RETRY_S = 2.0


class CrashError(Exception):
    """The process ends between two steps."""


class DraasServer:
    """One process. ``name`` is unique in the run."""

    def __init__(self, name: str, machine: Machine, log: Log, checker: Checker, clock: Clock) -> None:
        self._name = name
        self._machine = machine
        self._line = machine.line
        self._rng = machine.line.target.rng
        self._log = log
        self._checker = checker
        self._timeouts = self._rng.choice([_TAKEOVER_TIMEOUTS, _WAITING_TAKEOVER_TIMEOUTS])
        self._primary = machine.address
        self._deps: Any = SimpleNamespace(
            stores=machine.line.stores,
            keyring=KEYRING,
            clock=clock,
            host=machine.name,
            machine=name,
            feed=SimpleNamespace(read_all=lambda *_: None),
            report=lambda event, **facts: checker.note(f"{name}: {event} {facts.get('reason', '')}"),
            on_judgement=self._judged,
        )
        self._gate = ProductionGate(self._deps, self._primary, chosen=False)
        self._may_claim = self._may_begin_part = False
        self._fenced = 0

    async def run(self) -> None:
        """Try to lead again and again. Raises CrashError."""
        while True:
            link: Any = Link(self._machine, self._between_steps)
            try:
                await self._attempt(link)
                continue
            except NotProduction as error:
                await self._gate.wait_for_choice(link, error)
            except Unavailable:
                await delay(_RETRY_S)
            except Fenced:
                self._fenced += 1
                self._gate = ProductionGate(self._deps, self._primary, chosen=False)
            self._may_claim = self._may_begin_part = False

    async def _attempt(self, link: Any) -> None:
        """Judge the primary, wait for the election, and lead for one epoch."""
        heard = await self._line.quorum()
        voters = SimpleNamespace(members=tuple(heard))
        seen = self._log.read(heard)
        await self._admit(link, voters, seen, after_fence=False)
        new_part = not seen.is_continued_by(link.disk)
        if self._gate.is_chosen or (self._gate.is_owed_the_log and not self._fenced):
            self._may_claim = self._may_begin_part = True
        if not self._may_claim or (new_part and not self._may_begin_part):
            outcome = await self._elect(link, new_part=new_part)
            self._may_claim = outcome in {ElectionOutcome.AT_ONCE, ElectionOutcome.AFTER_WAIT}
            self._may_begin_part = self._may_claim and new_part
            if outcome is not ElectionOutcome.AT_ONCE:
                return
        epoch = await self._begin(link, voters, seen)
        self._fenced, self._may_begin_part = 0, False
        if epoch in self._checker.postmasters:
            await self._lead(link, epoch)
        else:
            await self._report(epoch, 1, self._log.newest, started="")

    async def _admit(self, link: Any, voters: Any, found: Found, *, after_fence: bool) -> None:
        await self._between_steps()
        await self._gate.judge(link, voters, found.compared_with(link.disk), after_fence=after_fence)
        self._gate.require_production()

    async def _elect(self, link: Any, *, new_part: bool) -> ElectionOutcome:
        gate = self._gate
        contender = Contender(
            gate.server.timeline, new_part, is_recovered=gate.standing.role is ProductionRole.CANDIDATE
        )
        outcome = await wait_for_leadership(
            self._deps,
            ActiveSite("", self._primary),
            self._primary,
            self._timeouts.times(self._fenced),
            contender,
            fenced=self._fenced > 0,
            choice=gate.mark_of_choice,
        )
        if outcome is ElectionOutcome.MET_PRODUCTION:
            await link.identify()
            await gate.remember_meeting(link)
        return outcome

    async def _begin(self, link: Any, voters: Any, seen: Found) -> int:
        """Claim, fence, judge again, store the succession, and write slot 0. Returns the epoch."""
        purpose = self._gate.announce()
        heard = await self._next_request()
        epoch = self._log.claim()
        self._line.target.place(epoch_key(epoch), purpose.encode(), heard)
        found = self._log.fence(epoch, await self._next_request())
        self._checker.note(f"{self._name} has fenced with epoch {epoch}")
        if self._line.target.emptied in voters.members:
            raise Unavailable("a store lost its data while the log was taken over")
        await self._admit(link, voters, found, after_fence=True)
        new_part = not found.is_continued_by(link.disk)
        if new_part and not self._may_begin_part:
            raise Unavailable("a new part of the log has to begin")
        self._checker.on_admitted(self._machine, epoch, seen.tail)
        await self._between_steps()
        await self._gate.store_succession(link, voters, epoch)
        await self._next_request()
        leaves_timeline = new_part or link.disk.timeline != found.timeline
        if leaves_timeline and self._line.target.is_rough and self._rng.random() < 0.3:
            self._log.start_settling(epoch)
        else:
            self._log.start(epoch, link.disk)
            self._checker.on_start(self._machine, epoch)
        return epoch

    async def _lead(self, link: Link, epoch: int) -> None:
        """Stream and write beacons, also after the loss of the primary. Returns when the primary has restarted."""
        own = self._log.newest
        self._machine.streams.add(epoch)
        try:
            for beat in count(1):
                if self._machine.started not in {"", link.started}:
                    return
                with suppress(Unavailable):
                    await self._append(link, epoch)
                    own = self._log.newest
                await self._look_for_newer(epoch)
                await self._report(epoch, beat, own, started=link.started if link.is_open else "")
                await delay(PERIOD_S)
        finally:
            self._machine.streams.discard(epoch)

    async def _append(self, link: Link, epoch: int) -> None:
        """Put the primary's new WAL on one store, then on a second, and confirm it. Raises Fenced."""
        heard = await self._line.quorum()
        self._log.require_open(epoch)
        wal = link.disk.wal
        if wal != self._log.newest.wal:
            self._log.send(epoch, wal, self._rng.choice(heard))
            await self._next_request()
            self._log.settle(epoch)
            self._checker.on_confirmed(self._machine, wal)

    async def _look_for_newer(self, epoch: int) -> None:
        """Raise Fenced if a leader that cannot append finds the beacon of a newer one."""
        if not self._log.is_open(epoch):
            leader = await read_leader(self._line.stores, KEYRING)
            if leader is not None and leader.epoch > epoch:
                raise Fenced("a newer leader has reported")

    async def _report(self, epoch: int, beat: int, log: Found, *, started: str) -> None:
        """Write a beacon. ``started`` is empty without a stream."""
        status = LeaderStatus(
            epoch=epoch,
            writer=self._name,
            host=self._machine.name,
            machine=self._name,
            pid=os.getpid(),
            beat=beat,
            at=self._deps.clock.now().isoformat(),
            state="streaming" if started else "waiting-for-primary",
            reason="",
            system_identifier=SYSTEM,
            timeline=log.timeline,
            settled=Lsn(len(log.wal)),
            received=Lsn(len(log.whole)),
            durability="sync",
            rpo_seconds=0.0,
            commits=CommitReport(answered_s=0.5 if started else None, started=started),
            part=log.part,
        )
        await write_leader(self._line.stores, status, KEYRING, self._deps.clock)

    async def _next_request(self) -> list[str]:
        await self._between_steps()
        return await self._line.quorum()

    async def _between_steps(self) -> None:
        """Sometimes stall or crash."""
        is_due = self._machine.stalls_in == 0
        self._machine.stalls_in -= 1
        if is_due:
            await delay(LONGEST_DELAY_S)
        chance = self._rng.random() if self._line.target.is_rough else 1.0
        if chance < 0.04:
            self._checker.note(f"{self._name} crashes")
            raise CrashError
        if chance < 0.08:
            self._checker.note(f"{self._name} stalls")
            await delay(self._rng.uniform(0, LONGEST_DELAY_S))

    def _judged(self, judgement: Judgement) -> None:
        self._checker.note(f"{self._name} judges: {judgement.standing.role} {sorted(self._machine.disk.slots)}")
        if judgement.standing.role is ProductionRole.COPY:
            self._checker.on_copy(self._machine)
