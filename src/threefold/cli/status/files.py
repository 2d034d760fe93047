"""The part of `threefold status` about the files outside the database."""

from __future__ import annotations

from typing import Final

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.words import table
from threefold.engine.check.applications import NO_FILES, without_files
from threefold.engine.health.files_condition import Cause, SetCondition
from threefold.engine.health.protection import Protection
from threefold.kernel.words import duration, size
from threefold.operations.status.system_status import ProtectionStatus

_COLOURS: Final = {"unprotected": "red", "unknown": "yellow", "degraded": "yellow", "protected": "green"}


def files_lines(status: ProtectionStatus) -> list[RenderableType]:
    warnings: list[RenderableType] = [
        line
        for each in map(without_files, status.applications)
        for line in (f"[yellow]{escape(each.detail)}[/]", f"  [bold]hint:[/] {escape(each.remedy)}")
    ]
    if not status.files:
        return warnings or [NO_FILES]
    rows = table("files", "state", "RPO now", "commits wait", "number", "size", spare=("number", "size"))
    for each in status.files:
        known = each.status
        rows.add_row(
            each.wanted.name,
            coloured(each.protection),
            _rpo(each),
            "" if known is None else "yes" if each.synchronous else "no",
            f"{known.files:,}" if known else "",
            size(known.bytes) if known else "",
        )
    return [rows, *warnings]


def coloured(state: Protection) -> str:
    return f"[{_COLOURS[state]}]{state}[/]"


def _rpo(condition: SetCondition) -> str:
    if condition.rpo_s is None:
        return "no change measured" if condition.faults.keys() <= {Cause.NOT_AWAITED, Cause.FOLLOWS} else "unknown"
    return "0" if condition.lossless else duration(condition.rpo_s)
