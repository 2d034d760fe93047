"""The text output of `threefold status`: the protection with its reasons, the leader and the stores. Pure."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.words import facts_table, table
from threefold.engine.health.beacon import LeaderStatus
from threefold.engine.health.protection import Assessment, LeaderSeen, Protection, Reason, StoreSeen
from threefold.kernel.words import duration, size

_COLOURS: Final = {"voting": "green", "behind": "yellow", "filling": "yellow", "silent": "red", "lost": "red"}
_PROTECTED_TEXT: Final = "each confirmed change is on two of three stores"


def headline(name: str, assessment: Assessment, now: datetime) -> str:
    """The state of the protection and its most severe reason, in one line."""
    if not assessment.reasons:
        return f"{name}: [green]protected[/]: {_PROTECTED_TEXT}"
    first = assessment.reasons[0]
    text, since = escape(first.text), format_since(first, now)
    since = f" since {since}" if since else ""
    match assessment.protection:
        case Protection.UNPROTECTED:
            return f"{name}: [red]unprotected[/]{since}: {text}"
        case Protection.UNKNOWN:
            return f"{name}: [yellow]unknown[/]{since}: {text}"
        case _ if assessment.protected:
            return f"{name}: [yellow]degraded[/]{since}: {_PROTECTED_TEXT}, but {text}"
        case _:
            return f"{name}: [yellow]degraded[/]{since}: {text}"


def reasons(assessment: Assessment, now: datetime) -> list[str]:
    """The other reasons, and the hints for all of them."""
    lines = []
    for index, reason in enumerate(assessment.reasons):
        if index:
            since = format_since(reason, now)
            lines.append(f"  {escape(reason.text)}" + (f" (since {since})" if since else ""))
        if reason.hint:
            lines.append(f"  [bold]hint:[/] {escape(reason.hint)}")
    return list(dict.fromkeys(lines))


def format_since(reason: Reason, now: datetime) -> str:
    if reason.since_s is None:
        return ""
    at = now - timedelta(seconds=reason.since_s)
    return f"{at:%Y-%m-%d %H:%M:%S} UTC ({duration(reason.since_s)})"


def leader_table(leader: LeaderStatus, seen: LeaderSeen, assessment: Assessment, rpo: str = "") -> Table:
    rows = facts_table()
    report_age = "at an unknown time" if seen.age_s is None else f"{duration(seen.age_s)} ago"
    rows.add_row("leader", f"epoch {leader.epoch} on {leader.host}, process {leader.pid}, last report {report_age}")
    rows.add_row("durability", leader.durability)
    rows.add_row("on two stores", f"{leader.settled} on timeline {leader.timeline}")
    behind = leader.received - leader.settled
    rows.add_row("received", f"{leader.received}" + (f" ({size(behind)} under way)" if behind else ""))
    rows.add_row("RPO now", rpo or _rpo(leader, assessment))
    return rows


def _rpo(leader: LeaderStatus, assessment: Assessment) -> str:
    if assessment.protected:
        return "0: no confirmed change would be lost"
    if assessment.protection is Protection.DEGRADED and leader.durability == "async":
        return f"{duration(leader.rpo_seconds)}; max_lag at most"
    return "unknown: see above"


def stores_table(leader: LeaderStatus, stores: tuple[StoreSeen, ...], *, lives: bool) -> Table:
    """``lives``: whether the leader runs. If not, no store is written to, and the reported states are outdated."""
    observed = {each.name: each for each in stores}
    rows = table("store", "state", "wrote", "put p50", "p99", "waiting", "to fill", "puts")
    for line in leader.stores:
        store = observed.get(line.name)
        state, colour = line.state, _COLOURS.get(line.state, "yellow")
        if store is not None and not store.answers:
            state, colour = "no answer", "red"
        elif store is not None and not lives:
            state, colour = "answers", "yellow"
        elif store is not None and not store.takes_writes:
            state, colour = "no writes", "red"
        wrote = "" if store is None or store.wrote_s is None else f"{duration(store.wrote_s)} ago"
        rows.add_row(
            line.name,
            f"[{colour}]{state}[/]",
            wrote,
            f"{line.p50_ms:.1f} ms" if line.p50_ms else "-",  # no create in the last minute
            f"{line.p99_ms:.1f} ms" if line.p99_ms else "-",
            size(line.waiting_bytes),
            str(line.missing),
            str(leader.puts_per_store.get(line.name, 0)),
        )
    return rows
