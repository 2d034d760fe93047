"""Reads the state of the sites for the status: the journal of switches and the agents' beacons."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import datetime

from threefold.health.facts.fact_table import SENTINEL_HOSTS, SITE_AGENTS, SWITCHES, access_of
from threefold.health.status.status_memory import StatusMemory
from threefold.health.status.system_status import Sites
from threefold.kernel.errors import ThreefoldError
from threefold.protect.components import Components, site_dsn
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.sites.switch_steps import Active, Switches
from threefold.settings.sections.sections import Settings, Site


async def read_sites(parts: Components, memory: StatusMemory) -> Sites:
    """Read the journal, the agents' beacons and the sentinels' registrations."""
    hosts = memory.facts.get(SENTINEL_HOSTS, parts)
    sites, sentinels = await asyncio.gather(_read_switches_and_agents(parts, memory), hosts)
    return replace(sites, sentinels=sentinels)


async def _read_switches_and_agents(parts: Components, memory: StatusMemory) -> Sites:
    sites: tuple[Site, ...] = ()
    switches = Switches()
    active = None
    trouble = ""
    try:
        sites = parts.settings.sites()
        switches = await memory.facts.get(SWITCHES, parts)
        active = switches.active(sites[0].name)
    except ThreefoldError as error:
        trouble = error.message

    names = [site.name for site in sites]
    if active is not None and active.site not in names:
        names.append(active.site)
    agents = await memory.facts.get(SITE_AGENTS, access_of(parts), names)
    if memory.probe is not None:
        memory.probe.switches = len(switches.all)
        memory.probe.sites = () if agents else names  # each status reads all agents if there is one

    now = parts.clock.now()
    return Sites(
        active=active,
        switches=switches,
        agents=agents,
        ages={name: _age_s(agent.at, now) for name, agent in agents.items()},
        trouble=trouble,
        former=_find_former_primary(sites, active),
        since_order_s=_age_s(switches.newest.order.at, now) if switches.newest else None,
    )


def _age_s(at: str, now: datetime) -> float:
    return (now - datetime.fromisoformat(at)).total_seconds()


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
    if last_switch:
        return site_dsn(settings, last_switch.target)
    return site_dsn(settings, leader.site) if leader and sites.active is None else None
