"""The agent of a site: maintains the standby, monitors the active site, and carries out every switch to its own site.

Four concurrent loops, so that none blocks another: read the journal (`JournalView`), evaluate the active site
(`SiteEvaluator`), act (`SiteRole`), publish the beacon. Safety does not depend on what they have last observed: the
journal is read again before a step is proposed.

Stopping the agent leaves its PostgreSQL running, active or standby. The next agent process adopts the running server.

`RedundancyWatch` watches the beacons of the leader and of the other agents, and counts for how long redundancy is
missing.
"""

from __future__ import annotations

import asyncio
import os
from datetime import datetime
from typing import Final

from threefold.features.failover.agent_deps import AgentDeps, JournalView
from threefold.features.failover.deficiency import Deficiency, missing_redundancy
from threefold.features.failover.site_evaluator import SiteEvaluator
from threefold.features.failover.site_role import SiteRole
from threefold.features.failover.states import SystemState
from threefold.features.failover.upgrade_hold import UpgradeHold
from threefold.kernel.errors import ThreefoldError
from threefold.protect.leader.read_ahead import ReadAhead
from threefold.protect.reports.leader_beacon import SILENCE_S as LEADER_SILENCE_S
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.reports.store_writes import StoreWrites
from threefold.protect.sites.agent_beacon import PERIOD_S, BeaconWatch, SiteAgentStatus, read_agent, write_agent
from threefold.protect.sites.monitor_report import CALM_INTERVAL_S

_VOTING: Final = frozenset({"voting", "behind"})

# Each poll costs a dozen small reads, which a provider bills: poll faster only while a switch is likely or under way.
_JOURNAL_IDLE_INTERVAL_S: Final = 0.5
_JOURNAL_INTERVAL_S: Final = 0.1
_JOURNAL_CALM_INTERVAL_S: Final = 4.0
_CALM_PROBES: Final = 15  # the most cheap checks for an order between two full reads of the journal
_BEACON_INTERVAL_S: Final = 1.0


class RedundancyWatch:
    """Keeps ``deficiency`` current for the agent's beacon, and knows which agents of other sites are alive."""

    def __init__(self, deps: AgentDeps, journal: JournalView, evaluator: SiteEvaluator) -> None:
        """Prepare to watch the beacons of the leader and of the other sites' agents. Nothing is read yet."""
        self._deps = deps
        self._journal = journal
        self._evaluator = evaluator
        self._pulses = {site: BeaconWatch(deps.clock) for site in deps.others}
        self._agents: dict[str, SiteAgentStatus | None] = {}
        self._leader = BeaconWatch(deps.clock, LEADER_SILENCE_S)
        self._counted_at: float | None = None
        self.deficiency = Deficiency()

    def agent_alive(self, site: str) -> bool:
        """Tell whether the beacon of the agent at another ``site`` was seen to change recently.

        `update` does not read these beacons while another site is active.
        """
        return site in self._pulses and self._pulses[site].alive

    async def restore(self) -> None:
        """Continue the deficiency and its totals from the beacon that the previous run of this agent has left.

        The gap between the runs is the difference of two wall-clock times.
        """
        before = await read_agent(self._deps.stores, self._deps.place.site, self._deps.keyring)
        if before is not None and before.deficiency:
            away = (self._deps.clock.now() - datetime.fromisoformat(before.at)).total_seconds()
            self.deficiency = Deficiency.from_record(before.deficiency, away_s=away)

    async def update(self) -> None:
        """Find out from the beacons which redundancy is missing now, and add the elapsed time to the deficiency.

        Logs when the system becomes deficient or redundant again.
        """
        now = self._deps.clock.monotonic()
        watch = self._deps.watch
        leader = watch.leader if watch.is_calm else await read_leader(self._deps.stores, self._deps.keyring)
        protected_why = "no protection service protects the active site"
        voting = None
        if leader is not None:
            self._leader.observe(leader.epoch, leader.beat)
            voting = sum(line.state in _VOTING for line in leader.stores)
            protected_why = (
                "" if self._leader.alive and leader.state != "stopped" else "the protection service is silent"
            )
            if protected_why and leader.spared and leader.idle_s:
                protected_why = "too few stores answer to show whether the protection service runs"
        if self._evaluator.state is SystemState.SERVING_UNPROTECTED:
            protected_why = protected_why or "the new timeline has no snapshot yet"
        standby_ready, standby_why = await self._standby_ready()
        missing = missing_redundancy(
            stores_voting=voting if self._leader.alive else None,
            standby_ready=standby_ready,
            standby_why=standby_why,
            protected=not protected_why,
            protected_why=protected_why,
        )
        passed = now - self._counted_at if self._counted_at is not None else 0.0
        before = self.deficiency.deficient
        if self._leader.watched_long_enough:
            self.deficiency = self.deficiency.observe(passed, missing)
        self._counted_at = now
        if self.deficiency.deficient != before:
            lacks = "; ".join(each.text for each in self.deficiency.lacks())
            self._deps.report("deficient" if not before else "redundant again", level="warning", lacks=lacks)

    async def _standby_ready(self) -> tuple[bool, str]:
        """Return whether a standby is ready to take over, and the reason if none is.

        While another site is active, this site's standby counts. Otherwise the beacons of the other agents are read.
        """
        active = self._journal.active
        if active is not None and active.site != self._deps.place.site:
            copy = self._deps.standby_manager.copy
            return copy.ready, copy.why
        for site, pulse in self._pulses.items():
            if not (self._deps.watch.is_calm and pulse.changed_within(CALM_INTERVAL_S - PERIOD_S / 2)):
                self._agents[site] = await read_agent(self._deps.stores, site, self._deps.keyring)
            if (status := self._agents[site]) is not None:
                pulse.observe(status.run, status.beat)
                if pulse.alive and status.copy_ready and status.role == "standby":
                    return True, ""
        for site, status in self._agents.items():
            if status is not None and status.role != "stopped" and self.agent_alive(site):
                return False, f"the agent at {site} has no standby ready"
        return False, f"no agent maintains a standby at {' or '.join(self._pulses) or 'another site'}"


class SiteAgent:
    """The agent of one site. `run` works until it is cancelled."""

    def __init__(self, deps: AgentDeps, *, goes_on: bool = False) -> None:
        """Build the parts of the agent.

        ``goes_on`` says that an earlier agent of this process has already worked. A `Refused` error is then retried,
        and does not end the agent.
        """
        self._deps = deps
        self.monitor = deps.watch
        self._run_id = deps.clock.new_id()
        self._beat = 0
        self._writes = StoreWrites(deps.clock.monotonic())
        hold = UpgradeHold(deps.stores, deps.keyring, deps.clock)
        self._journal = JournalView(deps)
        self._evaluator = SiteEvaluator(deps, self._journal, hold)
        self._redundancy = RedundancyWatch(deps, self._journal, self._evaluator)
        self._role = SiteRole(deps, self._journal, hold, self._redundancy.agent_alive, goes_on=goes_on)

    async def run(self) -> None:
        """Run the agent's four loops until the task is cancelled or one of them fails.

        The last beacon has the role "stopped". PostgreSQL and the files agents keep running.
        """
        await self._redundancy.restore()
        try:
            # The task group is the inner context: the watch must keep running until all loops have ended.
            async with self._deps.watch, asyncio.TaskGroup() as group:
                for loop in (self._reads(), self._evaluator.run(), self._role.run(), self._publishes()):
                    group.create_task(loop)
        except BaseExceptionGroup as group:
            expected = [each for each in group.exceptions if isinstance(each, ThreefoldError)]
            raise (expected or group.exceptions)[0] from None
        finally:
            self._role.name = "stopped"
            if self._deps.standby_manager.files is not None:
                await self._deps.standby_manager.files.close()
            await asyncio.shield(self._publish())

    async def _reads(self) -> None:
        """Keep the agent's view of the journal current, and poll faster while a switch is likely or under way.

        While the active site is suspect and the standby streams, this loop also reads the log into the cache, so that a
        switch has less to read.
        """
        deps = self._deps
        read_ahead = ReadAhead(deps.stores, deps.keyring, deps.clock, deps.standby_manager.cache)
        try:
            while True:
                await self._journal.read()
                # A standby that does not stream is fed from the log, which fills the same cache.
                position = deps.standby_manager.position
                streams = position is not None and position.streaming
                read_ahead.update(switch_likely=streams and self._evaluator.state is SystemState.SUSPECT)
                switch_likely = self._evaluator.state is not SystemState.PROTECTED or not self.between_switches
                waits = switch_likely and self._role.name != "switching"  # a switch reads the journal itself
                await deps.clock.sleep(_JOURNAL_INTERVAL_S if waits else _JOURNAL_IDLE_INTERVAL_S)
                await self._while_no_order()
        finally:
            await read_ahead.stop()

    async def _while_no_order(self) -> None:
        """Postpone the next full read of the journal while the agent is calm and no new order appears.

        While everything works, only an operator orders a switch, and asking for an order is cheaper than a full read.
        Returns after `_CALM_PROBES` such questions at the latest.
        """
        for _ in range(_CALM_PROBES):
            if self._is_calm:
                await self.monitor.while_calm(_JOURNAL_CALM_INTERVAL_S)
            if not (self._is_calm and await self._journal.seems_unchanged()):
                return

    @property
    def _is_calm(self) -> bool:
        """Tell whether the agent may send fewer requests: all is healthy, and no switch is in progress."""
        return self.monitor.is_calm and self.between_switches and self._evaluator.state is SystemState.PROTECTED

    @property
    def between_switches(self) -> bool:
        """Tell whether no known switch is in progress, so that a restart of the agent would delay none."""
        newest = self._journal.newest
        return newest is None or newest.concluded

    @property
    def had_copy(self) -> bool:
        """Tell whether this agent has turned the data directory into a standby of the log at least once.

        The operator's permission to rebuild the directory is then used up.
        """
        return self._deps.standby_manager.had_copy

    async def _publishes(self) -> None:
        """Update the missing redundancy and write the agent's beacon every second, until cancelled.

        A calm agent writes the beacon only every `CALM_INTERVAL_S`, or when its role, readiness or deficiency changes.
        """
        published, due = None, 0.0
        while True:
            await self._redundancy.update()
            self._deps.standby_manager.saves_requests = bool(self.monitor.spared)
            now, deficient = self._deps.clock.monotonic(), self._redundancy.deficiency.deficient
            content = self._role.name, self._deps.standby_manager.copy, deficient, self._is_calm
            if not self._is_calm or content != published or now >= due:
                spared = self.monitor.spared if self._is_calm and content == published else ""
                published, due = content, now + CALM_INTERVAL_S - _BEACON_INTERVAL_S / 2
                await self._publish(spared)
            await self._deps.clock.sleep(_BEACON_INTERVAL_S)

    async def _publish(self, spared: str = "") -> None:
        """Write the agent's current status to its beacon in every store, but only rarely in the store ``spared``."""
        deps, stores = self._deps, dict(self._deps.stores)
        if self._writes.may_skip(spared, deps.clock.monotonic()):
            del stores[spared]
        answers = await write_agent(stores, self.status(), deps.keyring, deps.clock)
        if len(stores) < len(deps.stores) and answers != dict.fromkeys(stores):
            await write_agent({spared: deps.stores[spared]}, self.status(), deps.keyring, deps.clock)
        self._writes.record(stores, answers, deps.clock.monotonic())

    def not_ready(self) -> str:
        """Return why this site is neither active nor ready to take over, or "" if it is one of the two."""
        copy, role = self._deps.standby_manager.copy, self._role.name
        if self._journal.switches is None:
            return "cannot read the journal of switches"
        if role == "active" or (role == "standby" and copy.ready):
            return ""
        return f"the standby is not ready: {copy.why or role}"

    def status(self) -> SiteAgentStatus:
        """Compose the status for the next beacon. Each call raises ``beat``, which shows that the agent is alive."""
        deps, evaluator, active = self._deps, self._evaluator, self._journal.active
        self._beat += 1
        newest = self._journal.newest
        verdict = evaluator.verdict
        return SiteAgentStatus(
            site=deps.place.site,
            run=self._run_id,
            beat=self._beat,
            at=deps.clock.now().isoformat(timespec="milliseconds"),
            host=deps.place.host,
            machine=deps.place.machine,
            pid=os.getpid(),
            state=evaluator.state.value,
            role=self._role.name,
            active=active.site if active else "",
            switch=newest.number if newest else 0,
            step=newest.last.kind.value if newest else "",
            step_at=newest.last.at if newest else "",
            order_at=newest.order.at if newest else "",
            target=newest.target if newest else "",
            copy_ready=deps.standby_manager.copy.ready and self._role.name == "standby",
            copy_why=deps.standby_manager.copy.why,
            position=deps.standby_manager.facts(),
            verdict=verdict.kind.value if verdict else "",
            sentence=verdict.sentence if verdict else "",
            evidence=list(verdict.evidence) if verdict else [],
            verdict_s=round(verdict.lasted_s, 1) if verdict else 0.0,
            give_up=verdict.give_up if verdict else False,
            advice=evaluator.advice.sentence,
            action=evaluator.advice.action.value,
            policy=deps.policy,
            deficiency=self._redundancy.deficiency.record(),
        )
