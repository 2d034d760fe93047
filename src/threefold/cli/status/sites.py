"""The part of `threefold status` about the sites: the active site, the current switch, agents and deficiency."""

from __future__ import annotations

from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.terminal_format import table
from threefold.cli.status.files import COLOURS
from threefold.features.failover import failover_health
from threefold.health.status.status_words import StatusLine
from threefold.health.status.system_status import Sites


def sites_lines(sites: Sites) -> list[Table | str]:
    if sites.active is None:
        return [_markup(failover_health.unknown_line(sites))] if sites.trouble else []
    lines: list[Table | str] = []
    reporting = failover_health.reporting(sites).values()
    if sites.agents or sites.switches.newest is not None:
        lines += [
            f"[bold]{sites.active.site}[/] is the active site.",
            *map(_markup, failover_health.switch_lines(sites)),
        ]
        lines += [
            _agents_table(sites),
            *(_markup(line) for each in reporting for line in failover_health.files_lines(each)),
        ]
    lines += map(_markup, failover_health.deficiency_lines(sites))
    for agent in reporting:
        lines += map(_markup, failover_health.decision_lines(agent))
        if agent.verdict not in {"", "healthy"} and agent.evidence:
            lines.append("\n".join([f"Evidence at {agent.site}:", *(f"  - {escape(fact)}" for fact in agent.evidence)]))
    return [*lines, *map(_markup, failover_health.former_lines(sites))]


def _agents_table(sites: Sites) -> Table:
    rows, reporting = table("site", "agent", "copy", "diagnosis"), failover_health.reporting(sites)
    for name, agent in sites.agents.items():
        role = _markup(failover_health.role_line(agent, sites.ages[name]))
        rows.add_row(
            name, role, escape(failover_health.copy_text(agent)), escape(agent.sentence) if name in reporting else ""
        )
    return rows


def _markup(line: StatusLine) -> str:
    lead = f"[{COLOURS[line.tone]}]{escape(line.lead)}[/]" if line.lead else ""
    return f"{lead} {escape(line.text)}".strip()
