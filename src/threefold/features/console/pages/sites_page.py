"""The sites of a system: which is active, the standby, the diagnosis, and the switches."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.console_words import STEP_WORDS
from threefold.features.console.next_action import ready_standby, seems_lost
from threefold.features.failover import failover_health
from threefold.features.failover.switch_host import is_carried_out_here
from threefold.features.failover.switching import switch_words
from threefold.features.failover.switching.switch_request import bytes_behind
from threefold.health.status.status_lines import StatusLine
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.kernel.output.words import duration, size
from threefold.protect.reports.leader_beacon import SILENCE_S
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import Switch, is_automatic
from threefold.settings.sections.sections import Settings


@dataclass(frozen=True, slots=True)
class SiteCard:
    """What the console shows about one site.

    ``role`` is None if no agent has ever reported. ``agent`` is the agent's report, if that is current.
    """

    name: str
    address: str
    is_active: bool
    role: StatusLine | None
    agent: SiteAgentStatus | None
    copy: str
    lag: str


@dataclass(frozen=True, slots=True)
class SwitchProgress:
    """Of a switch that has not ended. ``waiting``: why it does not advance, and a hint."""

    waiting: tuple[str, str] | None
    needs_process: bool


def context_of(status: ProtectionStatus, settings: Settings) -> dict[str, Any]:
    sites, (original, recovery) = status.sites, settings.sites()
    addresses = {each.name: each.listen for each in (original, recovery)}
    names = dict.fromkeys([*addresses, *sites.agents, *([sites.active.site] if sites.active else [])])
    return {
        "sites": sites,
        "cards": [_card(status, name, addresses.get(name, "")) for name in names],
        "original": original.name,
        "target": original.name if sites.active and sites.active.site == recovery.name else recovery.name,
        "has_second": bool(recovery.data_dir or settings.recovery.standby == "warm" or sites.agents),
        "has_standby": ready_standby(sites) is not None,
        "seems_lost": seems_lost(status),
        "step_words": STEP_WORDS,
        "policy": settings.failover.policy,
        "progress": _progress(sites, settings),
        "is_automatic": is_automatic,
        "site_words": failover_health,
        "switch_words": switch_words,
    }


def _card(status: ProtectionStatus, name: str, address: str) -> SiteCard:
    sites = status.sites
    role = failover_health.role_line(sites.agents[name], sites.ages[name]) if name in sites.agents else None
    agent = failover_health.reporting(sites).get(name)
    is_active = sites.active is not None and sites.active.site == name
    return SiteCard(name, address, is_active, role, agent, _copy(agent) if agent else "", _lag(status, agent))


def _copy(agent: SiteAgentStatus) -> str:
    """Say how the standby follows, or why it is not ready. `threefold status` also has its position."""
    if "replayed" not in agent.position or agent.role != "standby":
        return failover_health.copy_text(agent)
    source = "follows the database" if agent.position.get("streaming") else "follows the stores"
    age_s = agent.position.get("replay_age_s")
    age = "" if age_s is None else f"; its last change is {duration(age_s)} old"
    return (source if agent.copy_ready else f"not ready: {agent.copy_why or 'it is being prepared'}") + age


def _lag(status: ProtectionStatus, agent: SiteAgentStatus | None) -> str:
    if agent is None or agent.role != "standby":
        return ""
    age_s = status.leader_seen.age_s if status.leader_seen else None
    if age_s is None or age_s > SILENCE_S or not agent.position.get("replayed"):
        return "unknown"
    behind = bytes_behind(status.leader, agent)
    return f"{size(behind)} behind the stores" if behind else "none: it has every change that the stores have"


def _progress(sites: Sites, settings: Settings) -> SwitchProgress | None:
    switch = sites.switches.newest
    if switch is None or switch.concluded:
        return None
    agents = failover_health.reporting(sites)
    has_process = switch.target in agents or _runs_here(switch, settings)
    acting = agents.get(switch_words.acting_site(switch))
    is_slow = (sites.since_order_s or 0) - switch.last.seconds > switch_words.QUIET_S
    is_explained = acting is not None or not _runs_here(switch, settings)  # a command has no beacon
    waiting = switch_words.why_waiting(switch, acting) if is_slow and is_explained else None
    return SwitchProgress(waiting, needs_process=not has_process)


def _runs_here(switch: Switch, settings: Settings) -> bool:
    return any(is_carried_out_here(site) for site in settings.sites() if site.name == switch.target)


async def _page(visit: Visit) -> Response:
    template = "sites_live.html" if "x-part" in visit.request.headers else "sites.html"
    return visit.page(template, **await _context(visit))


async def _switch(visit: Visit) -> Response:
    """The switch with the given number, or else the one that has not ended."""
    context, number = await _context(visit), visit.request.query_params.get("number")
    switches = context["sites"].switches
    unfinished = switches.newest if context["progress"] else None
    switch = next((each for each in switches.all if str(each.number) == number), unfinished)
    return visit.page("sites_switch.html", **context, switch=switch)


async def _context(visit: Visit) -> dict[str, Any]:
    return context_of(await visit.system.status(), visit.system.settings)


ROUTES = [route(f"{SYSTEM}/sites", _page), route(f"{SYSTEM}/sites/switch", _switch)]
