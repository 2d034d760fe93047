"""The summary at the end of `threefold demo --incident`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from threefold.cli.shared import terminal_format
from threefold.kernel.output.words import duration
from threefold_crm.commands.demo.failover import failover_closing_note
from threefold_crm.demo.incident_day import IncidentDay
from threefold_crm.demo.incident_outcome import IncidentOutcome

_PERIODS = {"before": "before the disaster", "during": "without a database", "after": "at the second site"}


def incident_tables(outcome: IncidentOutcome) -> RenderableType:
    return Group(Text(), _review(outcome.review), Text(), _measured(outcome), Text())


def _review(review: Mapping[str, Any]) -> Table:
    rows = terminal_format.facts_table("The CRM's review")
    for each in review["times"].values():
        rows.add_row(each["label"].lower(), "not known" if each["seconds"] is None else duration(each["seconds"]))
    objectives = review["objectives"]
    met = {True: "met", False: "[red]missed[/]", None: "not known"}
    rows.add_row("RTO", f"{met[objectives['rto_met']]} (objective: {duration(objectives['rto_seconds'])})")
    rows.add_row("changes lost", escape(review["lost"]["text"]))
    rows.add_row("damage", escape(review["damage"]["text"]))
    return rows


def _measured(outcome: IncidentOutcome) -> Table:
    rows = terminal_format.facts_table("What the customers saw")
    if verdict := outcome.verdict:
        lost = f"[bold red]{len(verdict.lost)}[/]" if verdict.lost else "[bold green]0[/]"
        rows.add_row("questions", f"[bold]{verdict.promised:,}[/] confirmed, {lost} lost, {len(verdict.twice)} twice")
    for period, label in _PERIODS.items():
        waits = outcome.waits[period]
        rows.add_row(f"  {label}", f"median {waits.median_ms:.0f} ms, longest {waits.longest_ms:,.0f} ms")
    rows.add_row("their issues", f"requested {outcome.views:,} times, {outcome.failed_views} times without success")
    rows.add_row("calls", f"answered again after {duration(outcome.seconds['call_answered'])}")
    if told := outcome.outreach:
        rows.add_row("messages", f"{told.told} in {len(told.waves)} waves, {len(told.repeated)} twice")
        rows.add_row("  opted out", f"{told.opted_out} customers, {len(told.unwanted)} messages to them")
    return rows


def incident_closing_note(day: IncidentDay, *, keep: bool, folder: object) -> str:
    note = failover_closing_note(day.demo, keep=keep, folder=folder)
    if keep:
        note += f"\n  the plan, second site:   {day.pages.link}\nThe demo's mail server and telephone have stopped."
    if keep or folder:
        return f"{note}\nThe folder has plan.pdf, incident.pdf, and the drill's report in drills/."
    return f"{note}\nWith --dir DIR, the plan, the review and the drill's report are kept as PDF."
