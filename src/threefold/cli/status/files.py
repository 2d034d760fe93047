"""The part of `threefold status` about the files outside the database."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from rich.console import RenderableType
from rich.markup import escape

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


def gap_lines(status: ProtectionStatus, reword: Callable[[str], str] = str) -> list[str]:
    """Name what is not protected although it changes no state, and the notes with their remedies."""
    in_state = {each.subject for each in status.left_out if each.kind == DATABASE}
    others = [each for each in status.applications if each.database not in in_state]
    warnings = [
        line
        for each in map(without_files, others)
        for line in (f"[yellow]{escape(each.text)}[/]", f"  [bold]hint:[/] {escape(each.remedy)}")
    ]
    remedies = {each.text: each.remedy for each in status.notes}
    lines = warnings if warnings or status.files else [NO_FILES]
    for remark in files_remarks(status):
        lines.append(escape(reword(remark)))
        if remedy := remedies.get(remark):
            lines.append(f"  [bold]hint:[/] {escape(reword(remedy))}")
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
