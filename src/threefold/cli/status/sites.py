"""The part of `threefold status` about the sites: the active site, the current switch, agents and deficiency."""

from __future__ import annotations

from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.words import table
from threefold.cli.status.files import COLOURS
from threefold.health.status import site_words
from threefold.health.status.status_words import StatusLine
from threefold.health.status.system_status import Sites


def sites_lines(sites: Sites) -> list[Table | str]:
    if sites.active is None:
        return [_markup(site_words.unknown_line(sites))] if sites.trouble else []
    lines: list[Table | str] = []
    reporting = site_words.reporting(sites).values()
    if sites.agents or sites.switches.newest is not None:
        lines += [f"[bold]{sites.active.site}[/] is the active site.", *map(_markup, site_words.switch_lines(sites))]
        lines += [_agents_table(sites), *(_markup(line) for each in reporting for line in site_words.files_lines(each))]
    lines += map(_markup, site_words.deficiency_lines(sites))
    for agent in reporting:
        lines += map(_markup, site_words.decision_lines(agent))
        if agent.verdict not in {"", "healthy"} and agent.evidence:
            lines.append("\n".join([f"Evidence at {agent.site}:", *(f"  - {escape(fact)}" for fact in agent.evidence)]))
    return [*lines, *map(_markup, site_words.former_lines(sites))]


def _agents_table(sites: Sites) -> Table:
    rows, reporting = table("site", "agent", "copy", "diagnosis"), site_words.reporting(sites)
    for name, agent in sites.agents.items():
        role = _markup(site_words.role_line(agent, sites.ages[name]))
        rows.add_row(
            name, role, escape(site_words.copy_text(agent)), escape(agent.sentence) if name in reporting else ""
        )
    return rows


def _markup(line: StatusLine) -> str:
    lead = f"[{COLOURS[line.tone]}]{escape(line.lead)}[/]" if line.lead else ""
    return f"{lead} {escape(line.text)}".strip()
