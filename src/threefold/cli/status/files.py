"""The part of `threefold status` about the files outside the database."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.output import Finished, remedy_for_user
from threefold.cli.shared.terminal_format import table
from threefold.health.requirements.applications import NO_FILES, without_files
from threefold.health.rules.protection import Protection
from threefold.health.status.status_lines import Tone
from threefold.health.status.status_words import TONES, files_remarks, files_rpo_text
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.words import size
from threefold.protect.applications.left_out import DATABASE

COLOURS: Final = {
    Tone.BAD: "red",
    Tone.UNKNOWN: "yellow",
    Tone.WARNING: "yellow",
    Tone.GOOD: "green",
    Tone.NAME: "bold",
}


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
        lines += [Finished(escape(note.text)), *hint_lines(note.remedy)]
    return lines


def files_lines(status: ProtectionStatus) -> list[RenderableType]:
    if not status.files:
        return [*gap_lines(status)]
    rows = table("files", "state", "RPO now", "commits wait", "number", "size", spare=("number", "size"))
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
