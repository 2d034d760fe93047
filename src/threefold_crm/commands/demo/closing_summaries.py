"""The summaries at the end of `threefold demo --failover` and `threefold demo --incident`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from threefold.cli.shared import terminal_format
from threefold.kernel.output.words import duration
from threefold_crm.demo.incident_day import IncidentDay
from threefold_crm.demo.incident_outcome import IncidentOutcome
from threefold_crm.demo.two_sites import FailoverOutcome, SwitchMeasurements, TwoSites

_PERIODS = {"before": "before the disaster", "during": "without a database", "after": "at the second site"}


def failover_table(outcome: FailoverOutcome) -> RenderableType:
    """The confirmed and lost questions of the customers, and the duration of each switch."""
    rows = terminal_format.facts_table("Summary")
    verdict = outcome.verdict
    if verdict is not None:
        mark = "[bold green]0[/]" if not verdict.lost else f"[bold red]{len(verdict.lost)}[/]"
        rows.add_row("questions confirmed", f"[bold]{verdict.promised:,}[/]")
        rows.add_row("lost", mark)
        rows.add_row("duplicated or out of order", str(len(verdict.twice) + len(verdict.disordered)))
    rows.add_row("detected", outcome.sentence)
    rows.add_row("fail-over", _steps(outcome.failover))
    rows.add_row("  its customers", _customers(outcome.failover))
    rows.add_row("old site rebuilt in", duration(outcome.rebuilt_seconds))
    rows.add_row("planned fail-back", _steps(outcome.failback))
    rows.add_row("  its customers", _customers(outcome.failback))
    return Group(Text(), rows, Text())


def _steps(switch: SwitchMeasurements) -> str:
    names = {"ordered": "decided", "fenced": "fenced", "serving": "accepts writes", "protected": "protected again"}
    parts = [f"{name} {duration(switch.steps[step])}" for step, name in names.items() if step in switch.steps]
    if switch.first_filed is not None:
        parts.append(f"[bold]first question filed {duration(switch.first_filed)}[/]")
    return ", ".join(parts)


def _customers(switch: SwitchMeasurements) -> str:
    blind = f"[red]{switch.blind}[/]" if switch.blind else "0"
    return (
        f"{switch.filed:,} questions filed, {switch.taken:,} accepted and filed later, {switch.unanswered} unanswered; "
        f"{switch.looks:,} requests for own issues, {blind} failed; longest wait {duration(switch.longest_wait)}"
    )


def failover_closing_note(run: TwoSites, *, keep: bool, folder: object) -> str:
    """Return the demo's last message: with ``keep`` the commands to use and stop it, otherwise what remains."""
    if not keep:
        return (
            f"Everything is stopped. The files remain in {run.home.folder}."
            if folder
            else "Everything is stopped and deleted."
        )
    crm, config = run.home.settings.crm, run.home.config
    pids = [child.pid for child in (*run.stack.children.values(), *run.more) if child.running]
    return "\n".join(
        [
            f"[bold]Everything keeps running[/] in {run.home.folder}:",
            f"  the CRM:                 {crm.public_url if crm else ''}",
            f"  a link to sign in:       threefold crm invite YOUR@ADDRESS --again --config {config}",
            f"  the status:              threefold status --config {config}",
            f"  switch again:            threefold failover --planned --config {config}",
            f"  stop everything:         kill {' '.join(map(str, pids))}",
        ]
    )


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
