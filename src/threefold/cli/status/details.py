"""The output of `threefold status --verbose`: the protection with its reasons, the leader, the stores and the files.

The default output (summary.py) uses some of these lines.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from shlex import quote
from typing import Final

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.output import Finished, remedy_for_user
from threefold.cli.shared.terminal_format import facts_table, table
from threefold.features.registered import FEATURES
from threefold.health.requirements.applications import NO_FILES, without_files
from threefold.health.rules.protection import Assessment, LeaderSeen, Protection, StoreSeen
from threefold.health.status import status_words
from threefold.health.status.recovery_outlook import LONG_LOG_HINT, basis, long_log
from threefold.health.status.status_lines import LineScope, StatusLine, StatusTable, Tone
from threefold.health.status.status_words import TONES, files_remarks, files_rpo_text, open_fork_text
from threefold.health.status.system_status import ProtectionStatus, SystemStatus
from threefold.kernel.output.finding import Severity, Trait
from threefold.kernel.output.remedy import steps_of
from threefold.kernel.output.words import duration, size
from threefold.postgres.host_choice import HostRole, HostState
from threefold.protect.applications.left_out import DATABASE
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.recover.estimate.current_estimate import RecoveryOutlook
from threefold.recover.estimate.estimate import about

COLOURS: Final = {
    Tone.BAD: "red",
    Tone.UNKNOWN: "yellow",
    Tone.WARNING: "yellow",
    Tone.GOOD: "green",
    Tone.NAME: "bold",
}


def protection_lines(status: ProtectionStatus, stopped_folder: Path | None) -> list[RenderableType]:
    """Render the part of `threefold status` that shows the protection, the leader and the stores.

    ``stopped_folder`` is the folder whose `threefold up` is stopped.
    """
    leader = status.leader
    seen = status.leader_seen
    lines: list[RenderableType] = [headline(status), *_reasons(status.assessment, status.at)]
    if status.standing.reasons:  # the leader and the files in the stores are those of another server
        return lines
    lines += [*acceptance_lines(status), *fork_lines(status)]
    if stopped_folder is not None:
        lines += [
            "  `threefold up` is not running. To start everything:",
            f"    threefold up {quote(str(stopped_folder))}",
        ]
    if leader is not None and seen is not None:
        lines.append(_leader_table(leader, seen, status_words.rpo_text(status)))
        lines.append(_stores_table(leader, status.stores, lives=seen.lives))
    if status.manager is not None:
        lines.append(f"The primary is a node of the {escape(str(status.manager))}.")
    return [*lines, *host_lines(status.hosts), *files_lines(status)]


def other_lines(whole: SystemStatus) -> list[RenderableType]:
    status = whole.protection
    if status.standing.reasons:
        return []
    snapshots = [status_words.snapshot_line(whole.points), *status_words.pin_lines(whole.points)]
    everything = LineScope()
    return [
        *markup(snapshots),
        *_outlook_lines(whole.outlook),
        *recovery_lines(whole, everything),
        *closing_lines(whole, everything),
    ]


def recovery_lines(whole: SystemStatus, scope: LineScope) -> list[str]:
    """Render what the optional features say after the snapshots."""
    return markup([line for each in FEATURES.each for line in each.recovery_lines(whole, scope)])


def closing_lines(whole: SystemStatus, scope: LineScope) -> list[RenderableType]:
    """Render what the optional features say at the end of the status."""
    lines: list[RenderableType] = []
    for piece in (piece for each in FEATURES.each for piece in each.closing_lines(whole, scope)):
        lines += [_table(piece)] if isinstance(piece, StatusTable) else markup([piece])
    return lines


def _table(piece: StatusTable) -> Table:
    rows = table(*piece.columns)
    for row in piece.rows:
        rows.add_row(*(escape(cell) if isinstance(cell, str) else markup([cell])[0] for cell in row))
    return rows


def _outlook_lines(outlook: RecoveryOutlook | None) -> list[str]:
    if outlook is None:
        return []
    lines = [f"A recovery from the stores would take {about(outlook.seconds.total)} until people work:"]
    lines += [f"  {escape(each)}" for each in basis(outlook)]
    if outlook.log_too_long:
        lines += markup([StatusLine(Tone.WARNING, lead=long_log(outlook), hint=LONG_LOG_HINT)])
    return lines


def markup(lines: list[StatusLine]) -> list[str]:
    result = []
    for line in lines:
        lead = f"[{COLOURS[line.tone]}]{escape(line.lead)}[/]" if line.lead else ""
        result.append(f"{lead} {escape(line.text)}".strip())
        result += [f"  {escape(each)}" for each in line.details]
        result += [f"  [bold]hint:[/] {indented(line.hint)}"] if line.hint else []
    return result


def fork_lines(status: ProtectionStatus) -> list[str]:
    """Warn if a copy of the database may be the original."""
    fork = status.standing.open_fork
    return markup([StatusLine(Tone.WARNING, lead=open_fork_text(fork), hint=status.standing.fork_hint)]) if fork else []


def title(status: ProtectionStatus) -> str:
    """Name the system and its site."""
    site = status_words.site_name(status)
    return f"[bold]{status.system}[/]" + (f" at {escape(site)}" if site else "")


def headline(status: ProtectionStatus) -> str:
    first = status_words.headline(status)
    since = f" since {first.since}" if first.since else ""
    alarm = f"[bold red]{first.alarm}.[/] " if first.alarm else ""
    return Finished(f"{alarm}{title(status)}: [{COLOURS[first.tone]}]{first.state}[/]{since}: {escape(first.text)}")


def _reasons(assessment: Assessment, now: datetime) -> list[str]:
    """The other reasons, and the hints for all of them."""
    lines: list[str] = []
    for index, reason in enumerate(assessment.reasons):
        if index:  # the headline has the first
            lines.append(Finished(f"  {escape(status_words.with_start(reason, now))}"))
        lines += hint_lines(reason.remedy)
    lines += map(way_out_line, steps_of(assessment.way_out))
    return list(dict.fromkeys(lines))


def way_out_line(step: str) -> str:
    return Finished(f"  [bold]way out:[/] {escape(remedy_for_user(step))}")


def acceptance_lines(status: ProtectionStatus) -> list[str]:
    """Name the ids of the warnings that can be accepted, unless their hints say how."""
    warnings = [each for each in status.acceptable if each.severity is Severity.WARNING]
    ids = ", ".join(each.id for each in warnings if Trait.NAMES_ACCEPT not in each.traits)
    return [Finished(escape(f"To accept a warning, add its id to `accept` in [system]: {ids}"))] if ids else []


def host_lines(hosts: Sequence[HostState]) -> list[str]:
    roles = {
        HostRole.WRITABLE: "accepts writes",
        HostRole.REPLICA: "is a replica",
        HostRole.UNKNOWN: "[yellow]cannot be queried[/]",
    }
    return [f"{escape(each.host.name)} {roles[each.role]}." for each in hosts]


def _leader_table(leader: LeaderStatus, seen: LeaderSeen, rpo: str) -> Table:
    rows = facts_table()
    report_age = "at an unknown time" if seen.age_s is None else f"{duration(seen.age_s)} ago"
    rows.add_row("leader", f"epoch {leader.epoch} on {leader.host}, process {leader.pid}, last report {report_age}")
    rows.add_row("durability", leader.durability)
    rows.add_row("on two stores", f"{leader.settled} on timeline {leader.timeline}")
    behind = leader.received - leader.settled
    rows.add_row("received", f"{leader.received}" + (f" ({size(behind)} under way)" if behind else ""))
    rows.add_row("RPO now", rpo)
    return rows


def _stores_table(leader: LeaderStatus, stores: tuple[StoreSeen, ...], *, lives: bool) -> Table:
    observed = {each.name: each for each in stores}
    rows = table("store", "state", "wrote", "put p50", "p99", "waiting", "to fill", "puts", spare=("p99", "puts"))
    for line in leader.stores:
        store = observed.get(line.name)
        state = status_words.store_state(line, store, leader, lives=lives)
        wrote = "" if store is None or store.wrote_s is None else f"{duration(store.wrote_s)} ago"
        rows.add_row(
            line.name,
            f"[{COLOURS[state.tone]}]{state}[/]",
            wrote,
            f"{line.p50_ms:.1f} ms" if line.p50_ms else "-",  # no create in the last minute
            f"{line.p99_ms:.1f} ms" if line.p99_ms else "-",
            size(line.waiting_bytes),
            str(line.missing),
            str(leader.puts_per_store.get(line.name, 0)),
        )
    return rows


def hint_lines(remedy: str) -> list[str]:
    """Show the remedy of a finding below it, if it has one."""
    return [Finished(f"  [bold]hint:[/] {indented(remedy_for_user(remedy))}")] if remedy else []


def indented(hint: str) -> str:
    """A hint as markup, with its further lines below the first."""
    return escape(hint).replace("\n", "\n" + " " * len("  hint: "))


def gap_lines(status: ProtectionStatus) -> list[str]:
    """Name what is not protected although it changes no state, and the notes with their remedies."""
    in_state = {each.subject for each in status.left_out if each.kind == DATABASE}
    lines: list[str] = []
    for gap in (without_files(each) for each in status.applications if each.database not in in_state):
        lines += [Finished(f"[yellow]{escape(gap.text)}[/]"), *hint_lines(gap.remedy)]
    if not lines and not status.files:
        lines.append(NO_FILES)

    lines += map(escape, files_remarks(replace(status, accepted=(), notes=())))
    lines += [Finished(escape(f"{each.id}, accepted: {each.text}")) for each in status.accepted]
    for note in status.notes:
        lines += [Finished(escape(f"Note: {note.text}")), *hint_lines(note.remedy)]
    return lines


def files_lines(status: ProtectionStatus) -> list[RenderableType]:
    if not status.files:
        return [*gap_lines(status)]
    rows = table("files", "state", "RPO now", "saves wait", "number", "size", spare=("number", "size"))
    for each in status.files:
        known = each.status
        rows.add_row(
            each.wanted.name,
            coloured(each.protection),
            files_rpo_text(each),
            "" if known is None else "yes" if each.synchronous else "no",
            f"{known.files:,}" if known else "",
            size(known.bytes) if known else "",
        )
    return [rows, *gap_lines(status)]


def coloured(state: Protection) -> str:
    return f"[{COLOURS[TONES[state]]}]{state}[/]"
