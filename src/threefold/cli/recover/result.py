"""Formats the result of a recovery: the JSON fields, the table of phases, and the summary."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from threefold.cli.shared import words
from threefold.kernel.output.words import duration, size
from threefold.postgres.server.postmaster import postmaster_of
from threefold.recover.folder.marker import Marker
from threefold.recover.point.verdict import Verdict
from threefold.recover.request import RecoveryResult
from threefold.recover.server_settings.connections import Connections

_NO_VERDICT = Verdict(loss="`threefold list` shows whether the stores can lack the last commits.")
_PHASES = {
    "plan": "find the recovery point",
    "compare": "compare the old files",
    "restore": "fetch the snapshot",
    "wal": "fetch the log",
    "replay": "replay, start, promote",
    "files": "fetch the files",
}


def facts(done: RecoveryResult) -> dict[str, Any]:
    """Return the JSON fields that describe the recovered database."""
    running = postmaster_of(done.into) if done.server else None
    return {
        "into": done.into,
        "target": done.target,
        "history": done.plan.history.number if done.plan and done.plan.history else None,
        "snapshot": done.snapshot,
        "postgresql": done.major,
        "wal": {"start": done.wal_start, "end": done.wal_end},
        "timeline": done.promoted.timeline if done.promoted else done.timeline,
        "recovered_to": done.promoted.at if done.promoted else None,
        "last_commit": done.last_commit if done.promoted or done.last_commit else None,
        "bytes_fetched": done.bytes_fetched,
        "bytes_from": dict(done.bytes_from),
        "seconds": dict(done.seconds),
        "pid": running.pid if running else None,
        "port": done.server.port if done.server else None,
        "slots": [{**asdict(slot), "statement": slot.statement()} for slot in done.slots],
        "damaged_pages": list(map(asdict, done.plan.snapshot.damaged_pages)) if done.plan else [],
        "databases_left_out": list(done.databases_left_out),
        "owner": done.owner,
        "tablespaces": {str(oid): folder for oid, folder in done.tablespaces.items()},
        "indexes_rebuilt": done.indexes.rebuilt if done.indexes else {},
        "index_faults": [asdict(each) for each in done.indexes.faults] if done.indexes else [],
        "notes": list(done.notes),
        "manager": {"tool": done.manager.lower()} if done.manager else None,
        **isolation(done.connections),
    }


def isolation(connections: Connections) -> dict[str, Any]:
    """Whether the result is an isolated copy, why, and which connections to other servers are disabled."""
    decision = connections.decision
    return {
        "isolated": decision.isolated if decision else False,
        "because": decision.reason if decision else None,
        "disabled": [asdict(each) for each in connections.disabled],
        "can_connect": [asdict(each) for each in connections.named],
    }


def _table(done: RecoveryResult) -> Table:
    """Return the table of the phases and their durations."""
    rows = words.table("phase", "took", title="Recovery")
    rows.columns[1].justify = "right"
    for phase, seconds in done.seconds.items():
        rows.add_row(_PHASES.get(phase, phase), duration(seconds))
    rows.add_section()
    rows.add_row("total", duration(sum(done.seconds.values())))
    return rows


def details(done: RecoveryResult) -> list[RenderableType]:
    """Return what --verbose adds: the phases, the sources, and the exact end of the replay."""
    sources = ", ".join(f"{size(count)} from {name}" for name, count in done.bytes_from.items() if count)
    lines = [f"Fetched: {sources or 'nothing'}."]
    if done.promoted:
        lines.append(f"The server is on timeline {done.promoted.timeline}.")
    if done.last_commit:
        lines.append(f"Its last commit was at {done.last_commit}.")
    return [_table(done), *lines]


def database_lines(done: RecoveryResult, port: int | None, *, closed: str) -> list[str]:
    """Say what is recovered, and how it runs. ``closed``: why it admits no client."""
    lines = [f"[bold]{escape(str(done.into))}[/] contains the database as of {done.verdict.as_of}."]
    if not done.promoted:
        lines.append(f"Its files belong to {done.owner}. PostgreSQL was not started: at its start, it replays the log.")
    elif closed:
        lines += [f"It runs on port {port}.", f"[red]It admits no client:[/] {escape(closed)}."]
    elif done.server:
        lines.append(f"It accepts writes on port {port}.")
    else:
        lines.append("It is promoted and stopped, ready for Patroni.")
    return [*lines, *_copy_lines(done)]


def _copy_lines(done: RecoveryResult) -> list[str]:
    """Say that the result is an isolated copy, and why, unless an option has asked for that."""
    decision = done.connections.decision
    if decision is None or not decision.isolated:
        return []
    see_above = ", as listed above" if done.connections.disabled else ""
    lines = [f"It is an isolated copy: its subscriptions, jobs and archiving are disabled{see_above}."]
    if not decision.reason.startswith("--"):
        reason = escape(decision.reason.replace("its leader", "the old site"))
        lines.append(f"That is because {reason}. With --production, a recovery takes the old server's place.")
    if done.server:
        lines.append(f"To stop it:  kill -INT $(head -1 {shlex.quote(str(done.into / 'postmaster.pid'))})")
    return lines


def loss_lines(verdict: Verdict) -> list[str]:
    """Return the paragraph that says whether commits are lost."""
    label = "[yellow]Warning:[/] " if verdict.is_warning else ""
    return ["", label + escape(verdict.loss)] if verdict.loss else []


def earlier_run_lines(marker: Marker) -> list[str]:
    """Return the faulty indexes and the loss that an interrupted run has recorded, and may not have printed."""
    warnings = [f"[yellow]Warning:[/] {escape(each)}" for each in marker.index_warnings]
    verdict = _NO_VERDICT if marker.verdict is None else Verdict(**marker.verdict)
    return [*warnings, *loss_lines(verdict)]


def successor_line(done: RecoveryResult, *, is_named: bool) -> str:
    """Introduce the next steps of a successor. ``is_named``: [system] dsn already names it."""
    needs_dsn = done.promoted and not (done.manager or is_named)
    how = ": point \\[system] dsn at it" if needs_dsn else ""
    return f"Keep the old server off. The new one is not protected yet{how}."
