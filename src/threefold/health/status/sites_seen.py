"""Reads the state of the sites for the status: the journal of switches and the agents' beacons."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import datetime
from functools import partial

from threefold.health.monitor.site_faults import of_standbys
from threefold.health.status.outside_watch import sentinel_hosts
from threefold.health.status.status_memory import StatusMemory
from threefold.health.status.system_status import Sites
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding
from threefold.protect.components import Components, journal_of, warm_site
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.sites.agent_beacon import SiteAgentStatus, read_agent
from threefold.protect.sites.switch_steps import Active, Switches
from threefold.settings.sections.sections import Settings, Site


async def read_sites(parts: Components, memory: StatusMemory) -> Sites:
    hosts = memory.recent.get("sentinels", partial(sentinel_hosts, parts), lambda found: found is not None)
    sites, sentinels = await asyncio.gather(_read_switches_and_agents(parts, memory), hosts)
    return replace(sites, sentinels=sentinels)


async def _read_switches_and_agents(parts: Components, memory: StatusMemory) -> Sites:
    trouble, active, switches, recent = "", None, Switches(), memory.recent
    sites: tuple[Site, ...] = ()
    try:
        sites = parts.settings.sites()
        switches = await recent.get("switches", journal_of(parts).read, _is_concluded)
        active = switches.active(sites[0].name)
    except ThreefoldError as error:
        trouble = error.message
    names = [site.name for site in sites]
    names += [active.site] if active is not None and active.site not in names else []
    agents = await recent.get("agents", partial(_read_agents, parts, names), keep=lambda found: not found)
    if memory.probe is not None:
        memory.probe.switches, memory.probe.sites = len(switches.all), () if agents else names
    now = parts.clock.now()
    ages = {name: (now - datetime.fromisoformat(agent.at)).total_seconds() for name, agent in agents.items()}
    newest = switches.newest
    since = (now - datetime.fromisoformat(newest.order.at)).total_seconds() if newest is not None else None
    return Sites(active, switches, agents, ages, trouble, _find_former_primary(sites, active), since)


def _is_concluded(switches: Switches) -> bool:
    return not switches.newest or switches.newest.concluded


async def _read_agents(parts: Components, names: list[str]) -> dict[str, SiteAgentStatus]:
    found = await asyncio.gather(*(read_agent(parts.stores, name, parts.keyring) for name in names))
    return {name: agent for name, agent in zip(names, found, strict=True) if agent is not None}


def _find_former_primary(sites: tuple[Site, ...], active: Active | None) -> tuple[str, str] | None:
    """The site and the data directory of a former primary on this machine.

    That is a data directory of an inactive site that is not a standby: its site failed and has come back.
    """
    if active is None or not active.made_active:
        return None
    for site in sites:
        data_dir = site.data_dir
        if site.name == active.site or data_dir is None or not (data_dir / "PG_VERSION").exists():
            continue
        if not (data_dir / "standby.signal").exists():
            return site.name, str(data_dir)
    return None


def active_dsn(settings: Settings, sites: Sites, leader: LeaderStatus | None) -> str | None:
    """The DSN of the site that the last switch made active.

    If the journal is unreadable, that of the leader's site. None if neither is known.
    """
    last_switch = next((each for each in reversed(sites.switches.all) if each.took_over), None)
    own = dsn_outside_switch(settings, last_switch.number, last_switch.target) if last_switch else None
    if dsn := own or sites.switches.active("").dsn:
        return dsn
    site = last_switch.target if last_switch else leader.site if leader and sites.active is None else ""
    return next((each.dsn for each in settings.sites() if each.name == site), None) if site else None


def standby_findings(settings: Settings, sites: Sites, now: datetime) -> list[Finding]:
    """Judge the standbys, if the active site is known."""
    if sites.active is None:
        return []
    return list(of_standbys(sites.agents, now, active=sites.active.site, warm=warm_site(settings)))
