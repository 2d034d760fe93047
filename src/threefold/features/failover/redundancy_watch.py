"""Watches the beacons of the leader and of the other agents, and counts for how long redundancy is missing."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from threefold.features.failover.agent_deps import AgentDeps, JournalView
from threefold.features.failover.deficiency import Deficiency, missing_redundancy
from threefold.features.failover.site_evaluator import SiteEvaluator
from threefold.features.failover.states import SystemState
from threefold.protect.reports.leader_beacon import SILENCE_S as LEADER_SILENCE_S
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.sites.agent_beacon import PERIOD_S, BeaconWatch, SiteAgentStatus, read_agent
from threefold.protect.sites.monitor_report import CALM_INTERVAL_S

_VOTING: Final = frozenset({"voting", "behind"})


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
        protected_why = "no DRaaS server protects the active site"
        voting = None
        if leader is not None:
            self._leader.observe(leader.epoch, leader.beat)
            voting = sum(line.state in _VOTING for line in leader.stores)
            protected_why = "" if self._leader.alive and leader.state != "stopped" else "the DRaaS server is silent"
            if protected_why and leader.spared and leader.idle_s:
                protected_why = "too few stores answer to show whether the DRaaS server runs"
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
        return False, f"no agent maintains a standby at {' or '.join(self._pulses) or 'another site'}"
