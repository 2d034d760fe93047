"""The part of `threefold status` about the sites: the active site, the current switch, agents and deficiency."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from rich.markup import escape
from rich.table import Table

from threefold.assembly.bootstrap.components import Components, journal_of
from threefold.assembly.settings.sections import Site
from threefold.cli.shared.words import table
from threefold.engine.failover.agent_beacon import SILENCE_S, AgentStatus, read_agent
from threefold.engine.failover.states import SystemState, state_after
from threefold.engine.failover.switching.steps import Active, StepKind, Switch, Switches
from threefold.engine.health.protection import Assessment, Protection
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.words import duration, plural

_ROLE_TEXTS = {
    "active": "[green]active[/]",
    "standby": "[green]standby[/]",
    "preparing": "[yellow]being prepared[/]",
    "switching": "[yellow]taking over[/]",
    "stopped": "[yellow]agent stopped[/]",
}


@dataclass(frozen=True, slots=True)
class Sites:
    """The state of all sites. ``active`` is None if the journal is unreadable; ``trouble`` is the reason."""

    active: Active | None
    switches: Switches
    agents: Mapping[str, AgentStatus]
    ages: Mapping[str, float]  # seconds since each agent's beacon, by the clocks of two machines
    trouble: str
    former: tuple[str, str] | None = None  # site and data directory of a former primary on this machine
    since_order_s: float | None = None


async def sites_of(parts: Components) -> Sites:
    """Read the journal of switches and the agents' beacons."""
    trouble, active, switches = "", None, Switches()
    agents: dict[str, AgentStatus] = {}
    sites: tuple[Site, ...] = ()
    try:
        sites = parts.settings.sites()
        journal = journal_of(parts)
        switches = await journal.read()
        active = switches.active(sites[0].name)
    except ThreefoldError as error:
        trouble = error.message
    names = [site.name for site in sites]
    names += [active.site] if active is not None and active.site not in names else []
    for name in names:
        agent = await read_agent(parts.stores, name, parts.keyring)
        if agent is not None:
            agents[name] = agent
    now = parts.clock.now()
    ages = {name: (now - datetime.fromisoformat(agent.at)).total_seconds() for name, agent in agents.items()}
    newest = switches.newest
    since = (now - datetime.fromisoformat(newest.order.at)).total_seconds() if newest is not None else None
    return Sites(active, switches, agents, ages, trouble, _find_former_primary(sites, active), since)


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


def facts(sites: Sites, assessment: Assessment) -> dict[str, Any]:
    active, newest = sites.active, sites.switches.newest
    return {
        "active_site": active.site if active else None,
        "state": _state(sites.switches, assessment).value if active else "unknown",
        "switch": _switch_facts(newest, sites.since_order_s) if newest else None,
        "agents": {
            name: {**asdict(agent), "beacon_age_seconds": round(sites.ages[name], 1)}
            for name, agent in sites.agents.items()
        },
        "deficiency": dict(_reported_deficiency(sites) or {}),
        "former_primary": {"site": sites.former[0], "data_dir": sites.former[1]} if sites.former else None,
        "sites_trouble": sites.trouble,
    }


def _state(switches: Switches, assessment: Assessment) -> SystemState:
    """The state that the last switch reached, by the journal. The assessment shows whether it is still protected."""
    state = state_after(switches.all)
    if state is not SystemState.PROTECTED or assessment.protected:
        return state
    return SystemState.SUSPECT if assessment.protection is Protection.UNKNOWN else SystemState.SERVING_UNPROTECTED


def _switch_facts(newest: Switch, since_order_s: float | None) -> dict[str, Any]:
    return {
        "number": newest.number,
        "from": newest.source,
        "to": newest.target,
        "planned": newest.planned,
        "step": newest.last.kind.value,
        "under_way": newest.under_way,
        "concluded": newest.concluded,
        "seconds": {step.kind.value: step.seconds for step in newest.steps},
        "seconds_since_order": None if newest.concluded or since_order_s is None else round(since_order_s, 1),
        "reason": newest.order.facts.get("reason", ""),
    }


def _reported_deficiency(sites: Sites) -> Mapping[str, Any] | None:
    """The deficiency that the agent with the newest beacon reports."""
    reporting = [name for name, age in sites.ages.items() if age < SILENCE_S and sites.agents[name].role != "stopped"]
    newest = min(reporting, key=lambda name: sites.ages[name], default=None)
    return sites.agents[newest].deficiency if newest is not None else None


def human(sites: Sites) -> list[Table | str]:
    if sites.active is None:
        return [f"[red]The active site is unknown:[/] {sites.trouble}"] if sites.trouble else []
    lines: list[Table | str] = []
    if sites.agents or sites.switches.newest is not None:
        lines += [f"[bold]{sites.active.site}[/] is the active site.", *_switch_lines(sites), _agents_table(sites)]
    lines += _deficiency_lines(sites)
    for name, agent in sites.agents.items():
        if sites.ages[name] >= SILENCE_S:
            continue
        if agent.action == "ask":
            lines.append(f"[red]{name} asks for a decision:[/] {escape(agent.advice)}")
        if agent.verdict not in {"", "healthy"} and agent.evidence:
            lines.append("\n".join([f"Evidence at {name}:", *(f"  - {fact}" for fact in agent.evidence)]))
    if sites.former is not None:
        site, folder = sites.former
        lines.append(
            f"[yellow]{folder} holds the database that {site} served before switch {sites.active.made_active}.[/] The "
            f"stores refuse its changes, so its commits never return. Stop it, and turn it into a standby: "
            f"threefold standby --site {site} --rebuild"
        )
    return lines


def _switch_lines(sites: Sites) -> list[str]:
    newest = sites.switches.newest
    if newest is None or newest.concluded:
        return []
    step, since_order_s = newest.last.kind, sites.since_order_s or 0.0
    state = "is under way" if newest.under_way else "is not complete"
    line = f"[yellow]Switch {newest.number} from {newest.source} to {newest.target} {state}:[/] {step.value}, "
    line += f"{duration(max(since_order_s, 0.0))} after its order"
    if step is StepKind.SERVING:
        line += "; not protected yet"
    return [line]


def _agents_table(sites: Sites) -> Table:
    rows = table("site", "agent", "copy", "diagnosis")
    for name, agent in sites.agents.items():
        age = sites.ages[name]
        role = _ROLE_TEXTS.get(agent.role, agent.role)
        if age >= SILENCE_S and agent.role != "stopped":
            role = f"[red]silent for {duration(age)}[/]"
        position = agent.position
        copy = agent.copy_why if agent.role != "active" and not agent.copy_ready else ""
        if "replayed" in position and agent.role == "standby":
            replay_age_s = position.get("replay_age_s")
            source = "streams" if position.get("streaming") else "fed from the stores"
            source = source if agent.copy_ready else "does not replay"
            copy = f"{position.get('replayed')}, {source}" + (
                f", {duration(replay_age_s)} old" if replay_age_s is not None else ""
            )
        rows.add_row(name, role, escape(copy), agent.sentence if age < SILENCE_S else "")
    return rows


def _deficiency_lines(sites: Sites) -> list[str]:
    deficiency = _reported_deficiency(sites)
    if not deficiency:
        return []
    lacks = [f"{escape(lack['text'])} ({duration(float(lack['since_s']))})" for lack in deficiency.get("lacks", ())]
    count, total = int(deficiency.get("count", 0)), float(deficiency.get("total_s", 0.0))
    history = f"; {plural(count, 'time')} so far, {duration(total)} in total" if count else ""
    return [f"[red]Deficient:[/] {'; '.join(lacks)}{history}"] if lacks else []
