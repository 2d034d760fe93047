"""`threefold check`: runs all checks now, and prints each finding with its remedy."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from rich.markup import escape
from rich.table import Table

from threefold.assembly.bootstrap.components import open_parts
from threefold.cli.check.options import CheckOptions
from threefold.engine.check.applications import NO_FILES
from threefold.engine.health.acceptance import quoted
from threefold.engine.health.manager_advice import is_verbatim
from threefold.kernel.errors import Refused
from threefold.kernel.finding import Finding, Severity
from threefold.kernel.finding_format import json_fields
from threefold.workflows.checks.on_request import Checked, run_all

_WITH_FILES: Final = "Outside the database, only the paths in [[files]] are protected."
_NAME_WIDTH: Final = 26
_LEVELS: Final = {Severity.OK: "fine", Severity.NOTE: "fine", Severity.CRITICAL: "failed"}  # any other: "warning"
_MARKS: Final = {
    Severity.OK: "[green]✓[/]",
    Severity.NOTE: "·",
    Severity.WARNING: "[yellow]![/]",
    Severity.UNKNOWN: "[yellow]?[/]",
    Severity.CRITICAL: "[bold red]✗[/]",
}
_TO_ACCEPT: Final = "To accept a warning, add its id to `accept` in [system]:"


async def check(given: CheckOptions) -> None:
    output = given.output
    async with open_parts(given.settings, verb="check") as parts:
        with output.progress() as progress:
            progress.step("check", "checking the primary and the three stores", unit="objects")
            checked = await run_all(parts)
    findings = [_as_shown(each) for each in checked]
    failed = [finding for finding in findings if finding.severity is Severity.CRITICAL]
    scope = _WITH_FILES if given.settings.files else NO_FILES
    facts = {"findings": [_as_json(each) for each in checked], "ready": not failed, "note": scope}
    notes = [*_acceptance_lines(findings), scope]
    output.result(facts, *_tables(findings), *map(escape, notes), "" if failed else "[green]Ready.[/]")
    if failed:
        names = ", ".join(finding.subject for finding in failed)
        concerns_setup = any(each.required and each.finding.severity is Severity.CRITICAL for each in checked)
        state = "not ready to protect" if concerns_setup else "not protected"
        raise Refused(
            f"{state}; failed checks: {names}",
            hint="follow the instruction below each ✗, then run `threefold check` again",
        )


def _acceptance_lines(findings: list[Finding]) -> list[str]:
    """List the ids of the warnings outside the table, whose cells would break a long one."""
    ids = dict.fromkeys(each.id for each in findings if each.severity is Severity.WARNING and each.kind != "accept")
    return [_TO_ACCEPT, *(f"  {quoted(each)}" for each in ids)] if ids else []


def _as_shown(checked: Checked) -> Finding:
    """Give a finding its label, and turn an accepted one into a note."""
    finding = replace(checked.finding, subject=checked.finding.subject or checked.finding.kind)
    if checked.accepted:
        return replace(finding, severity=Severity.NOTE, cause=f"accepted: {finding.cause}", remedy="")
    return finding


def _as_json(checked: Checked) -> dict[str, object]:
    shown = _as_shown(checked)
    return {
        "name": shown.subject,
        "level": _LEVELS.get(shown.severity, "warning"),
        "detail": shown.text,
        **json_fields(checked.finding),
        "required": checked.required,
        "accepted": checked.accepted,
    }


def _tables(findings: list[Finding]) -> Iterator[Table | str]:
    """A command or YAML stands between two tables, because a cell would wrap it."""
    is_split = any(is_verbatim(each.remedy) for each in findings)
    width = min(max(len(each.subject) for each in findings), _NAME_WIDTH) if is_split else None
    rows = _table(width)
    shown: set[str] = set()
    for finding in findings:
        rows.add_row(_MARKS[finding.severity], escape(finding.subject), escape(finding.text))
        if "\n" in finding.remedy and finding.remedy in shown:  # a failed login fails several checks
            rows.add_row("", "", "[bold]→[/] as above")
        elif is_verbatim(finding.remedy):
            yield from (rows, f"   [bold]→[/] {escape(textwrap.indent(finding.remedy, ' ' * 5).lstrip())}")
            rows = _table(width)
        elif finding.remedy:
            rows.add_row("", "", f"[bold]→[/] {escape(finding.remedy)}")
        shown.add(finding.remedy)
    if rows.row_count:
        yield rows


def _table(name_width: int | None) -> Table:
    rows = Table(show_header=False, box=None, pad_edge=False)
    rows.add_column()
    rows.add_column(overflow="fold", width=name_width)
    rows.add_column(overflow="fold")  # a long path continues on the next line
    return rows
