"""The part of `threefold status` about the files outside the database."""

from __future__ import annotations

from typing import Final

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.words import table
from threefold.engine.check.applications import NO_FILES, without_files
from threefold.engine.health.left_out import DATABASE
from threefold.engine.health.protection import Protection
from threefold.kernel.words import size
from threefold.operations.status.system_status import ProtectionStatus
from threefold.operations.status.wording import TONES, Tone, files_remarks, files_rpo_text

COLOURS: Final = {Tone.BAD: "red", Tone.UNKNOWN: "yellow", Tone.WARNING: "yellow", Tone.GOOD: "green"}


def files_lines(status: ProtectionStatus) -> list[RenderableType]:
    in_state = {each.subject for each in status.left_out if each.kind == DATABASE}
    others = [each for each in status.applications if each.database not in in_state]
    warnings: list[RenderableType] = [
        line
        for each in map(without_files, others)
        for line in (f"[yellow]{escape(each.text)}[/]", f"  [bold]hint:[/] {escape(each.remedy)}")
    ]
    remarks = [escape(each) for each in files_remarks(status)]
    if not status.files:
        return [*(warnings or [NO_FILES]), *remarks]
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
    return [rows, *remarks, *warnings]


def coloured(state: Protection) -> str:
    return f"[{COLOURS[TONES[state]]}]{state}[/]"
