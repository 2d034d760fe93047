"""The part of `threefold status` about the sites: the active site, the current switch, agents and deficiency."""

from __future__ import annotations

from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.words import table
from threefold.engine.failover.agent_beacon import SILENCE_S
from threefold.engine.failover.switching.steps import StepKind
from threefold.kernel.words import duration, plural
from threefold.operations.status.system_status import Sites

_MAX_PROBLEMS = 3
_ROLE_TEXTS = {
    "active": "[green]active[/]",
    "standby": "[green]standby[/]",
    "preparing": "[yellow]being prepared[/]",
    "switching": "[yellow]taking over[/]",
    "stopped": "[yellow]agent stopped[/]",
}


def sites_lines(sites: Sites) -> list[Table | str]:
    if sites.active is None:
        return [f"[red]The active site is unknown:[/] {sites.trouble}"] if sites.trouble else []
    lines: list[Table | str] = []
    if sites.agents or sites.switches.newest is not None:
        lines += [f"[bold]{sites.active.site}[/] is the active site.", *_switch_lines(sites), _agents_table(sites)]
        lines += _copies_lines(sites)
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


def _copies_lines(sites: Sites) -> list[str]:
    """The copies of the application's files. The table has the reason of a blocked one."""
    lines = []
    for name, agent in sites.agents.items():
        for copy in agent.position.get("files", ()) if sites.ages[name] < SILENCE_S else ():
            state = f"{duration(copy['age_s'])} old" if copy["state"] == "current" else copy["state"]
            lines.append(escape(f"Files {copy['name']} at {name}: {state}, in {copy['path']}"))
            lines += [f"  [yellow]incomplete:[/] {escape(text)}" for text in copy["problems"][:_MAX_PROBLEMS]]
            if copy["kept"]:
                lines.append(
                    escape(f"  Files that only {name} may have had are in {copy['kept']}; delete it when done.")
                )
    return lines


def _deficiency_lines(sites: Sites) -> list[str]:
    deficiency = sites.deficiency
    if not deficiency:
        return []
    lacks = [f"{escape(lack['text'])} ({duration(float(lack['since_s']))})" for lack in deficiency.get("lacks", ())]
    count, total = int(deficiency.get("count", 0)), float(deficiency.get("total_s", 0.0))
    history = f"; {plural(count, 'time')} so far, {duration(total)} in total" if count else ""
    return [f"[red]Deficient:[/] {'; '.join(lacks)}{history}"] if lacks else []
