"""The summary at the end of `threefold demo --failover`."""

from __future__ import annotations

from rich.console import Group, RenderableType
from rich.text import Text

from threefold.cli.shared import terminal_format
from threefold.kernel.output.words import duration
from threefold_crm.demo.two_sites import FailoverOutcome, SwitchMeasurements, TwoSites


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
