"""`threefold source`: keeps a copy of a managed PostgreSQL on the protected server."""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import asdict
from typing import Any, Final, TypeVar

import psycopg
import typer
from rich.markup import escape

from threefold.cli.shared.common import execute, until_signal
from threefold.cli.shared.output import Output
from threefold.cli.source import view as source_view
from threefold.cli.source.options import (
    CheckOptions,
    CompareOptions,
    InitOptions,
    PromoteOptions,
    RemoveOptions,
    RunOptions,
    StatusOptions,
)
from threefold.features.managed_database import operations, preflight, promotion
from threefold.features.managed_database.assessment import assess_copy
from threefold.features.managed_database.follower import CopyPromoted, Follower
from threefold.features.managed_database.observation import observe
from threefold.features.managed_database.session import message_of
from threefold.features.managed_database.source_wiring import pg_dump_finder, source_config
from threefold.health.monitor.endpoint import serve_metrics
from threefold.health.status.copy_form import copy_json, time_of
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.output.finding_format import json_fields
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.output.words import plural
from threefold.kernel.report import log_event
from threefold.postgres.conninfo import checked_conninfo
from threefold.storage.stores.connecting.policy import Role

_STATUS_TIMEOUT_S: Final = 5.0

T = TypeVar("T")


def check(given: CheckOptions) -> None:
    output, found = given.output, given.settings
    source, finder, clock = source_config(found), pg_dump_finder(found), SystemClock()
    findings = _execute(preflight.check(source, finder, clock), output)
    findings += _execute(preflight.rehearse(source, finder, clock), output)
    findings.sort(key=lambda each: not each.is_fault)
    problems = sum(each.is_fault for each in findings)
    records = [
        {"text": each.text, "hint": each.remedy, "blocks": each.is_fault, **json_fields(each)} for each in findings
    ]
    output.result(
        {"ready": not problems, "findings": records},
        *source_view.finding_lines(findings),
        f"[red]Not ready:[/] {plural(problems, 'problem')}." if problems else "[green]Ready[/] for a complete copy.",
    )
    raise typer.Exit(Refused.exit_code if problems else 0)


def init(given: InitOptions) -> None:
    output, found = given.output, given.settings
    source, finder, clock = source_config(found), pg_dump_finder(found), SystemClock()
    for finding in _execute(preflight.check(source, finder, clock), output):
        if finding.is_fault:
            raise Refused(finding.text, hint=f"{finding.remedy}; `threefold source check` lists all problems")
        output.warn(finding.text)
    with output.progress() as progress:
        _execute(Follower(source, finder, clock, log_event, progress).initialise(again=given.again), output)
    output.result(
        {"database": source.database, "publication": source.publication},
        f"Database {escape(source.database)} is a copy of the source. Keep it current: threefold source run",
    )


def run(given: RunOptions) -> None:
    output, found = given.output, given.settings
    follower = Follower(source_config(found), pg_dump_finder(found), SystemClock(), log_event, NoProgress())
    execute(_run(follower, found.system.name, given.metrics_listen), output, logs=True, role=Role.URGENT)
    output.result({"stopped": True}, "stopped; the copy receives rows until a migration or a lost connection")


async def _run(follower: Follower, system: str, listen: str | None) -> None:
    async with serve_metrics("source", system, listen, log_event) as endpoint:
        with endpoint.publishing(follower.measurement.samples, follower.measurement.not_ready, system=system):
            try:
                await until_signal(follower.run())
            except CopyPromoted:
                endpoint.retired = True
                raise


def status(given: StatusOptions) -> None:
    output, source = given.output, source_config(given.settings, purpose="observe")
    condition = assess_copy(execute(observe(source, SystemClock(), _STATUS_TIMEOUT_S), output), source)
    facts = {**copy_json(condition), "standby_name": source.standby_name}
    output.result(facts, *source_view.status_lines(source, condition))
    raise typer.Exit(1 if condition.faults else 0)


def compare(given: CompareOptions) -> None:
    output, source = given.output, source_config(given.settings, purpose="observe")
    with output.progress() as progress:
        results, skipped = _execute(operations.compare_all(source, SystemClock(), progress), output)
    equal = not skipped and all(each.equal for each in results)
    facts = {"equal": equal, "tables": [asdict(each) for each in results], "not_compared": skipped}
    output.result(facts, *source_view.comparison_lines(results, skipped))
    raise typer.Exit(0 if equal else 1)


def promote(given: PromoteOptions) -> None:
    if given.planned and given.force:
        raise BadInput("both --planned and --force were given", hint="give only one of the two")
    output, found = given.output, given.settings
    address = {"host": given.host or "127.0.0.1", "hostaddr": ""} if given.host or given.port else {}
    dsn = checked_conninfo(found.system.dsn, **address, **({"port": str(given.port)} if given.port else {}))
    source = source_config(found, dsn=dsn, purpose="follow" if given.planned else "promote")
    done = _execute(promotion.promote(source, SystemClock(), planned=given.planned, force=given.force), output)
    facts = {**asdict(done), "complete_at": time_of(done.complete_at)}
    output.result(facts, *source_view.promotion_lines(done))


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
