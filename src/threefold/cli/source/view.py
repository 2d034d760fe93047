"""The text of `threefold source`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.words import facts_table, moment, table
from threefold.health.rules.protection import Protection
from threefold.health.status.copy_form import copy_state, time_of
from threefold.kernel.output.words import duration, plural, size

if TYPE_CHECKING:  # `threefold status` loads these only with [source]
    from threefold.features.managed_database.assessment import CopyCondition
    from threefold.features.managed_database.config import SourceConfig
    from threefold.features.managed_database.promotion import Promotion
    from threefold.features.managed_database.rows.compare import TableComparison
    from threefold.kernel.output.finding import Finding


def finding_lines(findings: list[Finding]) -> list[str]:
    lines = []
    for each in findings:
        lines.append(f"{'[red]problem:[/]' if each.is_fault else '[yellow]note:[/]'} {escape(each.text)}")
        lines += [f"  [bold]hint:[/] {escape(each.remedy)}"] if each.remedy else []
    return lines


def status_lines(config: SourceConfig, condition: CopyCondition) -> list[RenderableType]:
    facts, state = condition.facts, copy_state(condition)
    colour = "red" if state == Protection.UNPROTECTED else "yellow" if condition.faults else "green"
    lines: list[RenderableType] = [f"[bold]{config.system}[/]: [{colour}]{state}[/]"]
    for hint in dict.fromkeys(each.remedy for each in condition.faults):
        lines += [f"  {escape(each.text)}" for each in condition.faults if each.remedy == hint]
        lines += [f"  [bold]hint:[/] {escape(hint)}"] if hint else []
    if condition.promoted:
        return [*lines, "  the copy accepts writes, and no longer follows the source"]
    if facts.state is None or facts.state.recovered:
        return lines
    rows = facts_table()
    rows.add_row("RPO now", _rpo(condition))
    if facts.lag_s is not None:
        rows.add_row("lag", f"{duration(facts.lag_s)}, {size(facts.lag_bytes or 0)}")
    if complete_at := time_of(facts.complete_at):
        rows.add_row("confirmed up to", moment(complete_at))
    if facts.retained_bytes is not None:
        rows.add_row("slot", f"{facts.state.slot}, keeps {size(facts.retained_bytes)} on the source")
    rows.add_row("standby name", config.standby_name)
    compared = (
        "" if facts.compared_s is None or facts.pending else f", all compared within {duration(facts.compared_s)}"
    )
    rows.add_row("tables", f"{len(facts.tables)}{compared}")
    return [*lines, rows]


def _rpo(condition: CopyCondition) -> str:
    if condition.rpo_s is None:
        return "unknown: see above"
    if condition.facts.synchronous:
        return "0: the source's commits wait for the copy"
    return f"{duration(condition.rpo_s)}: the copy's lag behind the source"


def comparison_lines(results: list[TableComparison], skipped: list[str]) -> list[RenderableType]:
    if not results and not skipped:
        return ["The source has no tables to compare."]
    rows = table("table", "source rows", "copy rows", "result")
    for each in results:
        result = "[green]equal[/]" if each.equal else "[red]differs[/]"
        rows.add_row(escape(each.table), f"{each.source_rows:,}", f"{each.copy_rows:,}", result)
    for name in skipped:
        rows.add_row(escape(name), "", "", "[yellow]not compared[/]")
    if not all(each.equal for each in results):
        return [rows, "`threefold source run` loads the tables that differ again."]
    return [rows, "Some tables are changing or not copied: threefold source status" if skipped else "All are equal."]


def promotion_lines(done: Promotion) -> list[str]:
    if done.already:
        return [f"Database {escape(done.database)} is already promoted."]
    at = time_of(done.complete_at)
    return [
        *(f"[yellow]warning:[/] {escape(each)}" for each in done.warnings),
        f"Database {escape(done.database)} accepts writes; {plural(done.sequences, 'sequence')} moved ahead.",
        *([f"It has the source's commits at least up to {moment(at)}."] if at else []),
        f"Roles with a password from the settings: {escape(', '.join(done.roles)) or 'none'}.",
    ]
