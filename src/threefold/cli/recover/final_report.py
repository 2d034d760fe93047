"""Assembles what `threefold recover` prints at its end: the result as text and JSON, and the user's next steps."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from threefold.cli.recover.protection_steps import managed_steps, protection_steps
from threefold.cli.recover.recovered_files import files_facts, files_lines, files_steps, needs_new_keys, placing_steps
from threefold.cli.shared import terminal_format
from threefold.cli.shared.terminal import Terminal
from threefold.host.init.from_stores.successor import has_source, is_recovered
from threefold.host.recovering.files_step import FilesOutcome
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.host.recovering.recovery_steps import RecoveryOutcome
from threefold.host.recovering.start_at_boot import Boot, start_of_copy
from threefold.kernel.output.words import duration, size
from threefold.postgres.server.pid_file import postmaster_of
from threefold.protect.files.restoring.hold import on_lines
from threefold.recover.folder.marker import Marker
from threefold.recover.machine.clusters import debian_clusters
from threefold.recover.point.verdict import Verdict
from threefold.recover.request import RecoveryResult
from threefold.recover.server_settings.client_access import why_closed
from threefold.recover.server_settings.outbound_connections import OutboundConnections

Report = tuple[Mapping[str, Any], Sequence[RenderableType]]  # the result as JSON fields, and for people
_PHASES = {
    "plan": "find the recovery point",
    "compare": "compare the old files",
    "restore": "fetch the snapshot",
    "wal": "fetch the log",
    "replay": "replay, start, promote",
    "files": "fetch the files",
}

UNCONFIRMED_UPLOADS: Final = (
    "an upload whose save was still waiting at the end of the log can have a row without its file, or with an "
    "incomplete one; that save was never confirmed by the stores"
)
_NO_FILES: Final = "Files outside the database, such as attachments and keys, are not recovered."


def result_facts(done: RecoveryResult) -> dict[str, Any]:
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
        "loss": _loss_facts(done.verdict),
        "manager": {"tool": done.manager.lower()} if done.manager else None,
        **isolation_facts(done.connections),
    }


def isolation_facts(connections: OutboundConnections) -> dict[str, Any]:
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
    rows = terminal_format.table("phase", "took", title="Recovery")
    rows.columns[1].justify = "right"
    for phase, seconds in done.seconds.items():
        rows.add_row(_PHASES.get(phase, phase), duration(seconds))
    rows.add_section()
    rows.add_row("total", duration(sum(done.seconds.values())))
    return rows


def result_details(done: RecoveryResult) -> list[RenderableType]:
    """Return what --verbose adds: the phases, the sources, and the exact end of the replay."""
    sources = ", ".join(f"{size(count)} from {name}" for name, count in done.bytes_from.items() if count)
    lines = [f"Fetched: {sources or 'nothing'}."]
    if done.promoted:
        lines.append(f"The server is on timeline {done.promoted.timeline}.")
    if done.last_commit:
        lines.append(f"Its last save was at {done.last_commit}.")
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
    if not decision.by_option:
        reason = escape(decision.reason)
        lines.append(f"That is because {reason}. With --production, a recovery takes the old server's place.")
    if done.server:
        lines.append(f"To stop it:  kill -INT $(head -1 {shlex.quote(str(done.into / 'postmaster.pid'))})")
    return lines


def loss_lines(verdict: Verdict) -> list[str]:
    """Return the paragraph that says whether commits are lost."""
    label = "[yellow]Warning:[/] " if verdict.is_warning else ""
    return ["", label + escape(verdict.loss)] if verdict.loss else []


def _loss_facts(verdict: Verdict) -> dict[str, Any]:
    """Return the JSON form of the verdict."""
    return {"kind": verdict.kind.value, "as_of": verdict.as_of or None, "text": verdict.loss or None}


def successor_line(done: RecoveryResult, *, is_named: bool) -> str:
    """Introduce the next steps of a successor. ``is_named``: [system] dsn already names it."""
    needs_dsn = done.promoted and not (done.manager or is_named)
    how = ": point \\[system] dsn at it" if needs_dsn else ""
    return f"Keep the old server off. The new one is not protected yet{how}."


def recovery_report(
    order: RecoveryOrder, outcome: RecoveryOutcome, *, with_details: bool, is_protected: bool = False
) -> Report:
    """Return the result of a run, as JSON fields and as text. ``is_protected``: the command protects the database."""
    if isinstance(outcome.database, Marker):
        return _files_report(order, outcome, outcome.database, is_protected=is_protected)
    recovery = replace(outcome.database, verdict=outcome.verdict)
    files = outcome.files
    boot = outcome.boot
    if files.sets:
        recovery = replace(recovery, seconds={**recovery.seconds, "files": files.seconds})
        if order.is_latest:
            recovery = replace(recovery, notes=(*recovery.notes, UNCONFIRMED_UPLOADS))
    closed = _why_no_client(recovery, boot, reused=outcome.reused)
    steps = _server_steps(recovery, boot, is_closed=bool(closed))
    if is_protected:
        steps += placing_steps(files, order.settings)
    else:
        steps += _protecting_steps(order, recovery, files, boot, outcome.superuser)
    fields = {
        **result_facts(recovery),
        "admits_no_client": closed or None,
        "files": files_facts(files),
        "boot": boot.facts() if boot else None,
        "next_steps": without_markup(steps),
    }
    lines = result_details(recovery) if with_details else []
    lines += _result_lines(order, recovery, files, boot, closed)
    if not (recovery.connections.isolated or is_protected):
        lines += ["", successor_line(recovery, is_named=is_recovered(order.settings))]
    lines += map(on_lines, steps)
    return fields, lines


def _why_no_client(recovery: RecoveryResult, boot: Boot | None, *, reused: bool) -> str:
    """Say why the recovered server admits no client; return "" if it may admit one, or if that is unknown."""
    if not recovery.server:
        return ""
    keeps_its_unit = reused and boot is not None and boot.unit
    if keeps_its_unit and _has_rules_in_etc(recovery.into):
        return ""  # the rules in the data folder are not in force
    return why_closed(recovery.into)


def _has_rules_in_etc(folder: Path) -> bool:
    """Decide whether a cluster of Debian runs this folder with the pg_hba.conf in /etc/postgresql."""
    return any(each.has_folder(folder) and not each.reads_data_folder for each in debian_clusters())


def _result_lines(
    order: RecoveryOrder, recovery: RecoveryResult, files: FilesOutcome, boot: Boot | None, closed: str
) -> list[RenderableType]:
    """Return the text that precedes the next steps. ``closed`` says why the server admits no client."""
    lines: list[RenderableType] = [""]
    lines += database_lines(recovery, order.port if order.start else None, closed=closed)
    lines += _boot_lines(boot) if boot else map(escape, start_of_copy(order, recovery))
    lines += _index_lines(recovery)
    lines += files_lines(files) or [_NO_FILES]
    lines += loss_lines(recovery.verdict)
    return lines


def _boot_lines(boot: Boot) -> list[str]:
    """Return the sentence on the start at boot, unless it is a step for the user."""
    return [] if boot.command else [escape(boot.text)]


def _index_lines(recovery: RecoveryResult) -> list[str]:
    """List the rebuilt indexes and their faults."""
    if recovery.indexes is None:
        return []
    outcome = [escape(each) for each in recovery.indexes.outcome()]
    databases = len(recovery.indexes.rebuilt)  # the outcome begins with one sentence for each
    rebuilt = [f"{each}." for each in outcome[:databases]]
    faults = [f"[yellow]Warning:[/] {each}" for each in outcome[databases:]]
    return rebuilt + faults


def _server_steps(recovery: RecoveryResult, boot: Boot | None, *, is_closed: bool) -> list[str]:
    """List what the user has to do so that the server admits clients, and starts at boot."""
    steps = []
    if is_closed:
        reload = f"kill -HUP $(head -1 {shlex.quote(str(recovery.into / 'postmaster.pid'))})"
        steps.append(f"To admit clients, add a rule for them to pg_hba.conf, and reload:  {escape(reload)}")
    if boot:
        steps += map(escape, boot.steps())
    return steps


def _protecting_steps(
    order: RecoveryOrder, recovery: RecoveryResult, files: FilesOutcome, boot: Boot | None, superuser: str
) -> list[str]:
    """List what the user has to do to protect the recovered database, in order."""
    steps = []
    if not recovery.connections.isolated:
        steps += _successor_steps(order, recovery, files, superuser)
    steps += managed_steps(recovery, order.settings, as_method=order.for_patroni)
    if has_source(order.settings, order.config):
        port = order.port if order.start else None
        steps.append(
            f"The managed database's copy is read-only until: threefold source promote --port {port or 'PORT'}"
        )
    if boot and boot.by == "systemd":  # the protection has to start at boot, too
        steps = [_with_service(each) for each in steps]
    return steps


def _with_service(step: str) -> str:
    """Add --service to a step that ends with the command `threefold up ... --admin ROLE`."""
    return f"{step} --service" if re.search(r"--admin \S+$", step) else step


def _successor_steps(order: RecoveryOrder, recovery: RecoveryResult, files: FilesOutcome, superuser: str) -> list[str]:
    """List the steps that protect a successor. For the database of a cluster manager, `managed_steps` has them."""
    if (recovery.manager or not recovery.server) and not needs_new_keys(order.settings, files):
        return files_steps(files, order.settings, superuser, managed=bool(recovery.manager))
    return protection_steps(order.settings, order.config, files, superuser)


def _files_report(order: RecoveryOrder, outcome: RecoveryOutcome, marker: Marker, *, is_protected: bool) -> Report:
    """Return the result of a run that has restored at most the files. ``marker`` is that of the earlier run."""
    earlier = [f"[yellow]Warning:[/] {escape(warning)}" for warning in marker.index_warnings]
    earlier += loss_lines(outcome.verdict)
    folder = order.folder.absolute()
    files = outcome.files
    boot = outcome.boot
    steps: list[str] = []
    lines = [f"[bold]{folder}[/] contains the database of the earlier run. It was neither changed nor started."]
    if order.resumes_server:
        as_of = outcome.verdict.as_of
        lines = [f"[bold]{folder}[/] contains the database of the earlier run{f', as of {as_of}' if as_of else ''}."]
    if boot:
        steps += map(escape, boot.steps())
        if is_protected:
            steps += placing_steps(files, order.settings)
        else:
            steps += protection_steps(order.settings, order.config, files, outcome.superuser)
        lines += _boot_lines(boot)
    lines += files_lines(files)
    lines += earlier
    if steps:
        lines.append("Skip what you have done since the earlier run; `threefold status` shows the protection.")
        lines += map(on_lines, steps)
    fields = {
        "into": folder,
        "files_only": True,
        "loss": _loss_facts(outcome.verdict),
        "notes": without_markup([line for line in earlier if line]),
        "files": files_facts(files),
        "boot": boot.facts() if boot else None,
        "next_steps": without_markup(steps),
    }
    return fields, lines


def without_markup(lines: list[str]) -> list[str]:
    """Return the lines as plain text."""
    return [Terminal().render_str(line).plain for line in lines]
