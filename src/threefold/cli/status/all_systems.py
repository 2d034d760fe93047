"""`threefold status --all`: the protection of every system of this host, in one table."""

from __future__ import annotations

from shlex import quote

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.output import Finished, remedy_for_user
from threefold.cli.shared.terminal_format import table
from threefold.cli.status.details import coloured, indented
from threefold.cli.status.summary import plain_way_out
from threefold.health.rules.protection import GRAVEST
from threefold.health.status.status_words import systems_summary
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.words import plural


def systems_lines(rows: list[ProtectionStatus], *, verbose: bool = False) -> list[RenderableType]:
    summary = systems_summary(row.assessment.protection for row in rows)
    has_files = any(row.files for row in rows)
    columns = ["system", "protection", "stores up", "active site"]
    if has_files:
        columns.append("files")
    shown = table(*columns, spare=("active site",))
    for row in rows:
        shown.add_row(*_cells(row)[: len(columns)])

    without = sum(bool(row.stores) and not row.files for row in rows)
    note = [f"Files outside the database are not protected in {plural(without, 'system')}."] if without else []
    return [shown, *_reasons(rows, verbose=verbose), *note, summary]


def _cells(row: ProtectionStatus) -> list[str]:
    """Return a system's cells, for all columns."""
    protection = coloured(row.assessment.protection)
    if row.assessment.nobody_can_save:
        protection = "[bold red]nobody can save[/]"

    stores = files = "unknown"
    if row.stores:  # otherwise nothing was measured
        stores = f"{sum(each.answers for each in row.stores)} of {len(row.stores)}"
        files = "not set"
    if row.files:
        files = coloured(min((each.protection for each in row.files), key=GRAVEST.index))

    site = row.sites.active.site if row.sites.active else "unknown"
    return [escape(row.system), protection, stores, escape(site), files]


def _reasons(rows: list[ProtectionStatus], *, verbose: bool) -> list[str]:
    """The worst reason of each system and all its serious ones, once for all systems that have it."""
    systems: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        reasons = row.assessment.reasons
        serious = [each for each in reasons if each.severity is not Severity.WARNING] or reasons[:1]
        shown = [*serious, *(each for each in reasons if each in row.acceptable and each not in serious)]
        if row.assessment.way_out:
            way_out = row.assessment.way_out if verbose else plain_way_out(row.assessment)
            shown.append(Finding("commit-wait", Severity.CRITICAL, "saves wait for Threefold", way_out))
        for reason in shown:
            text = reason.text if verbose else reason.plain.text
            systems.setdefault((text, reason.remedy), []).append(row.system)
    lines: list[str] = []
    for (text, hint), names in systems.items():
        who = ", ".join(names) if len(names) <= 3 else f"{names[0]} and {len(names) - 1} more"
        lines.append(Finished(f"[bold]{escape(who)}[/]: {escape(text)}"))
        lines += [Finished(f"  hint: {indented(remedy_for_user(hint))}")] if hint else []
    return [*lines, f"For details: threefold status --system {escape(quote(rows[0].system))}", ""] if lines else []
