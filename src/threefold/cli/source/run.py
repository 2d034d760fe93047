"""`threefold source`: keeps a copy of a managed PostgreSQL on the protected server."""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, TypeVar

import psycopg
import typer
from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.common import execute, until_signal
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import facts_table, moment, table
from threefold.cli.source.options import (
    CompareOptions,
    PromoteOptions,
    RemoveOptions,
    SourceCheckOptions,
    SourceInitOptions,
    SourceRunOptions,
    SourceStatusOptions,
)
from threefold.features.managed_database import copy_promotion, operations, source_preflight
from threefold.features.managed_database.assessment import assess_copy
from threefold.features.managed_database.copy_facts import observe
from threefold.features.managed_database.source_follower import CopyPromoted, Follower
from threefold.features.managed_database.source_health import copy_json, copy_state, time_of
from threefold.features.managed_database.source_session import message_of
from threefold.features.managed_database.source_wiring import pg_dump_finder, source_config
from threefold.health.monitor.endpoint import serve_metrics
from threefold.health.rules.protection import Protection
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.output.finding import json_fields
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.output.words import duration, plural, size
from threefold.kernel.report import log_event
from threefold.postgres.conninfo import checked_conninfo
from threefold.storage.stores.connecting.connection_policy import CallerRole

if TYPE_CHECKING:
    from threefold.features.managed_database.assessment import CopyCondition
    from threefold.features.managed_database.config import SourceConfig
    from threefold.features.managed_database.copy_promotion import PromotionResult
    from threefold.features.managed_database.rows.compare import TableComparison
    from threefold.kernel.output.finding import Finding


_STATUS_TIMEOUT_S: Final = 5.0

T = TypeVar("T")


def _finding_lines(findings: list[Finding]) -> list[str]:
    lines = []
    for each in findings:
        lines.append(f"{'[red]problem:[/]' if each.is_fault else '[yellow]note:[/]'} {escape(each.text)}")
        lines += [f"  [bold]hint:[/] {escape(each.remedy)}"] if each.remedy else []
    return lines


def _status_lines(config: SourceConfig, condition: CopyCondition) -> list[RenderableType]:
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
        return "0: the source's saves wait for the copy"
    return f"{duration(condition.rpo_s)}: the copy's lag behind the source"


def _comparison_lines(results: list[TableComparison], skipped: list[str]) -> list[RenderableType]:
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


def _promotion_lines(done: PromotionResult) -> list[str]:
    if done.already:
        return [f"Database {escape(done.database)} is already promoted."]
    at = time_of(done.complete_at)
    return [
        *(f"[yellow]warning:[/] {escape(each)}" for each in done.warnings),
        f"Database {escape(done.database)} accepts writes; {plural(done.sequences, 'sequence')} moved ahead.",
        *([f"It has the source's saves at least up to {moment(at)}."] if at else []),
        f"Roles with a password from the settings: {escape(', '.join(done.roles)) or 'none'}.",
    ]


def check(given: SourceCheckOptions) -> None:
    output, found = given.output, given.settings
    source, finder, clock = source_config(found), pg_dump_finder(found), SystemClock()
    findings = _execute(source_preflight.check(source, finder, clock), output)
    findings += _execute(source_preflight.rehearse(source, finder, clock), output)
    findings.sort(key=lambda each: not each.is_fault)
    problems = sum(each.is_fault for each in findings)
    records = [
        {"text": each.text, "hint": each.remedy, "blocks": each.is_fault, **json_fields(each)} for each in findings
    ]
    output.result(
        {"ready": not problems, "findings": records},
        *_finding_lines(findings),
        f"[red]Not ready:[/] {plural(problems, 'problem')}." if problems else "[green]Ready[/] for a complete copy.",
    )
    raise typer.Exit(Refused.exit_code if problems else 0)


def init(given: SourceInitOptions) -> None:
    output, found = given.output, given.settings
    source, finder, clock = source_config(found), pg_dump_finder(found), SystemClock()
    for finding in _execute(source_preflight.check(source, finder, clock), output):
        if finding.is_fault:
            raise Refused(finding.text, hint=f"{finding.remedy}; `threefold source check` lists all problems")
        output.warn(finding.text)
    with output.progress() as progress:
        _execute(Follower(source, finder, clock, log_event, progress).initialise(again=given.again), output)
    output.result(
        {"database": source.database, "publication": source.publication},
        f"Database {escape(source.database)} is a copy of the source. Keep it current: threefold source run",
    )


def run(given: SourceRunOptions) -> None:
    output, found = given.output, given.settings
    follower = Follower(source_config(found), pg_dump_finder(found), SystemClock(), log_event, NoProgress())
    execute(_run(follower, found.system.name, given.metrics_listen), output, logs=True, role=CallerRole.URGENT)
    output.result({"stopped": True}, "stopped; the copy receives rows until a migration or a lost connection")


async def _run(follower: Follower, system: str, listen: str | None) -> None:
    async with serve_metrics("source", system, listen, log_event) as endpoint:
        with endpoint.publishing(follower.measurement.samples, follower.measurement.not_ready, system=system):
            try:
                await until_signal(follower.run())
            except CopyPromoted:
                endpoint.retired = True
                raise


def status(given: SourceStatusOptions) -> None:
    output, source = given.output, source_config(given.settings, purpose="observe")
    condition = assess_copy(execute(observe(source, SystemClock(), _STATUS_TIMEOUT_S), output), source)
    facts = {**copy_json(condition), "standby_name": source.standby_name}
    output.result(facts, *_status_lines(source, condition))
    raise typer.Exit(1 if condition.faults else 0)


def compare(given: CompareOptions) -> None:
    output, source = given.output, source_config(given.settings, purpose="observe")
    with output.progress() as progress:
        results, skipped = _execute(operations.compare_all(source, SystemClock(), progress), output)
    equal = not skipped and all(each.equal for each in results)
    facts = {"equal": equal, "tables": [asdict(each) for each in results], "not_compared": skipped}
    output.result(facts, *_comparison_lines(results, skipped))
    raise typer.Exit(0 if equal else 1)


def promote(given: PromoteOptions) -> None:
    if given.planned and given.force:
        raise BadInput("both --planned and --force were given", hint="give only one of the two")
    output, found = given.output, given.settings
    address = {"host": given.host or "127.0.0.1", "hostaddr": ""} if given.host or given.port else {}
    dsn = checked_conninfo(found.system.dsn, **address, **({"port": str(given.port)} if given.port else {}))
    source = source_config(found, dsn=dsn, purpose="follow" if given.planned else "promote")
    done = _execute(copy_promotion.promote(source, SystemClock(), planned=given.planned, force=given.force), output)
    facts = {**asdict(done), "complete_at": time_of(done.complete_at)}
    output.result(facts, *_promotion_lines(done))


def remove(given: RemoveOptions) -> None:
    output, source = given.output, source_config(given.settings, purpose="observe")
    removed = _execute(operations.remove(source, SystemClock(), dry_run=given.dry_run), output)
    text = f"{'Would remove' if given.dry_run else 'Removed'} from the source: {', '.join(removed) or 'nothing'}."
    output.result({"removed": removed, "dry_run": given.dry_run}, text)


def _execute(work: Coroutine[Any, Any, T], output: Output) -> T:
    try:
        return execute(work, output)
    except psycopg.Error as error:
        raise Unavailable(f"a query failed: {message_of(error)}", hint="see `threefold source check`") from None
