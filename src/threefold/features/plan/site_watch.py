"""Reads the journal of switches and the agent's beacon, and records a failure of a site in its incident."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from threefold.features.plan import failure_entries
from threefold.features.plan.failure_entries import SiteFacts
from threefold.features.plan.incident_timeline import IncidentEntry
from threefold.features.plan.site import PlanSite
from threefold.kernel.errors import Damaged, ThreefoldError
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.sites.agent_beacon import SILENCE_S, SiteAgentStatus, read_agent
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import Switches

_FULL_READ_S: Final = 300.0
_SUSPICION_KEPT_FOR: Final = timedelta(minutes=2)


class _Suspicion(NamedTuple):
    began_at: datetime
    reported_at: datetime
    seen_at: datetime  # the last time, by this host's clock


class SiteWatch:
    """Follows the journal of switches and the agent's reports, to notice when the active site fails.

    ``facts`` is None until the journal was read. ``sites`` holds the names of both sites.
    """

    def __init__(self, site: PlanSite, journal: SwitchJournal, sites: tuple[str, str], without_quorum: str) -> None:
        self.facts: SiteFacts | None = None
        self._site = site
        self._journal = journal
        self._sites = sites
        self._without_quorum = without_quorum
        self._clock = site.deps.clock
        self._read_at = float("-inf")
        self._beat: tuple[str, str, int] | None = None
        self._suspicion: _Suspicion | None = None

    @property
    def state(self) -> Hashable:
        """Differs when a switch has a new step, or the agent begins or ends to doubt the active site."""
        steps = sum(len(each.steps) for each in self.facts.switches.all) if self.facts else 0
        return steps, self._suspicion is not None

    async def observe(self) -> None:
        """Five reads while nothing happens. Raises Unavailable with fewer than two stores."""
        switches = await self._switches()
        history = (
            self.facts.history if self.facts else await self._site.entries.history(failure_entries.history_of(switches))
        )
        primary = self._journal.primary_site
        agent = await self._agent(next(name for name in self._sites if name != switches.active(primary).site))
        self._note_suspicion(agent)
        began_at, reported_at, _ = self._suspicion or (None, None, None)
        self.facts = SiteFacts(primary, switches, history, agent, began_at, reported_at)

    async def record(self) -> None:
        """Write the entries that the timelines lack. Raises Unavailable."""
        site = self._site
        if self.facts is None or not site.loaded or not self._next(self.facts):
            return
        # Another process or the CRM may have opened the incident since the last listing.
        with suppress(Damaged):
            await site.plan.load(at_least=2)
        await site.entries.load(at_least=2)
        facts = replace(self.facts, protection=await self._protection())
        while entries := [each for each in self._next(facts) if each.id not in site.entries.known]:
            await site.add(entries)
            if entries[0].kind == "opened":
                site.deps.report("incident opened", level="warning", title=entries[0].data["title"])

    def _next(self, facts: SiteFacts) -> list[IncidentEntry]:
        site = self._site
        facts = replace(facts, recorded=frozenset(site.entries.known))
        return failure_entries.next_entries(facts, site.incidents(), site.ids, self._clock.now())

    async def _switches(self) -> Switches:
        if self.facts is not None and self._clock.monotonic() - self._read_at < _FULL_READ_S:
            newest = self.facts.switches.newest
            if (newest is None or newest.concluded) and await self._journal.seems_newest(
                newest.number if newest else 0
            ):
                return self.facts.switches
        switches = await self._journal.read()
        self._read_at = self._clock.monotonic()
        return switches

    async def _agent(self, name: str) -> SiteAgentStatus | None:
        """The agent's status if it is alive: its beacon has changed, or is recent by this host's clock."""
        agent = await read_agent(self._site.deps.stores, name, self._site.deps.keyring)
        if agent is None:
            return None
        before, self._beat = self._beat, (name, agent.run, agent.beat)
        changed = before is not None and before[0] == name and before != self._beat
        recent = abs((self._clock.now() - datetime.fromisoformat(agent.at)).total_seconds()) < SILENCE_S
        return agent if (changed or recent) and agent.role != "stopped" else None

    def _note_suspicion(self, agent: SiteAgentStatus | None) -> None:
        """An operator's order does not say when the failure began, so that is kept until shortly after the switch."""
        now = self._clock.now()
        if agent is not None and agent.verdict not in {*failure_entries.HEALTHY, "", "unknown", "slow"}:
            began = failure_entries.verdict_began(agent)
            first = self._suspicion or _Suspicion(began, datetime.fromisoformat(agent.at), now)
            self._suspicion = _Suspicion(min(began, first.began_at), first.reported_at, now)
        elif (agent is not None and agent.verdict in failure_entries.HEALTHY) or (
            self._suspicion is not None and now - self._suspicion.seen_at > _SUSPICION_KEPT_FOR
        ):
            self._suspicion = None

    async def _protection(self) -> dict[str, str]:
        """From these settings the CRM's review concludes whether changes can be lost."""
        with suppress(ThreefoldError):
            if leader := await read_leader(self._site.deps.stores, self._site.deps.keyring):
                return {"durability": leader.durability, "without_quorum": self._without_quorum}
        return {}
