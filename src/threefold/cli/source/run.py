"""`threefold source`: keeps a copy of a managed PostgreSQL on the protected server."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Any, Final, TypeVar

import psycopg
import typer
from rich.markup import escape

from threefold.assembly import telemetry
from threefold.assembly.bootstrap.source import pg_dump_finder, source_config
from threefold.cli.shared.common import execute, settings
from threefold.cli.shared.metrics_option import MetricsListen
from threefold.cli.shared.options import CONFIG, Config, DryRun, Json, Quiet
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import count
from threefold.cli.source import view as source_view
from threefold.engine.source import operations, preflight, promotion, rehearsal
from threefold.engine.source.assessment import assess_copy
from threefold.engine.source.follower import CopyPromoted, Follower
from threefold.engine.source.observation import observe
from threefold.engine.source.session import message_of
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.progress import NoProgress
from threefold.operations.monitoring.endpoint import serve_metrics
from threefold.postgres.conninfo import checked_conninfo

_STATUS_TIMEOUT_S: Final = 5.0

T = TypeVar("T")

app = typer.Typer(no_args_is_help=True)


@app.command()
def check(config: Config = CONFIG, as_json: Json = False, quiet: Quiet = False) -> None:
    """Check both servers, and name what a copy would lack.

    Changes nothing. The exit code is 3 if a problem prevents a complete copy.

    [bold]Example:[/] threefold source check
    """
    output = Output(as_json, quiet)
    found = settings(config, output)
    source, finder, clock = source_config(found), pg_dump_finder(found), SystemClock()
    findings = _execute(preflight.check(source, finder, clock), output)
    findings += _execute(rehearsal.rehearse(source, finder, clock), output)
    findings.sort(key=lambda each: not each.blocks)
    problems = sum(each.blocks for each in findings)
    output.result(
        {"ready": not problems, "findings": [asdict(each) for each in findings]},
        *source_view.finding_lines(findings),
        f"[red]Not ready:[/] {count(problems, 'problem')}." if problems else "[green]Ready[/] for a complete copy.",
    )
    raise typer.Exit(Refused.exit_code if problems else 0)


@app.command()
def init(
    again: Annotated[
        bool, typer.Option("--again", help="Make a new copy. The present one is replaced when the new one is complete.")
    ] = False,
    config: Config = CONFIG,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Copy the roles, the schema and the rows while the application works.

    On the source it creates a publication and a replication slot, and sets REPLICA IDENTITY FULL for tables without a
    key. After an interruption it continues with the remaining tables.

    [bold]Example:[/] threefold source init
    """
    output = Output(as_json, quiet)
    found = settings(config, output)
    source, finder, clock = source_config(found), pg_dump_finder(found), SystemClock()
    for finding in _execute(preflight.check(source, finder, clock), output):
        if finding.blocks:
            raise Refused(finding.text, hint=f"{finding.hint}; `threefold source check` lists all problems")
        output.warn(finding.text)
    progress = output.progress()
    try:
        _execute(Follower(source, finder, clock, telemetry.report, progress).initialise(again=again), output)
    finally:
        output.finish(progress)
    output.result(
        {"database": source.database, "publication": source.publication},
        f"Database {escape(source.database)} is a copy of the source. Keep it current: threefold source run",
    )


@app.command()
def run(
    metrics_listen: MetricsListen = None, config: Config = CONFIG, as_json: Json = False, quiet: Quiet = False
) -> None:
    """Keep the copy current: rows, schema changes, sequences and roles.

    Runs until it receives SIGTERM or Ctrl-C. It compares the rows regularly, and makes a new copy if the source loses
    the slot. It ends with exit code 4 when the copy was promoted or recovered.

    [bold]Example:[/] threefold source run
    """
    output = Output(as_json, quiet)
    found = settings(config, output)
    follower = Follower(source_config(found), pg_dump_finder(found), SystemClock(), telemetry.report, NoProgress())
    execute(_run(follower, found.system.name, metrics_listen), output, logs=True)
    output.result({"stopped": True}, "stopped; the copy receives rows until a migration or a lost connection")


async def _run(follower: Follower, system: str, listen: str | None) -> None:
    async with serve_metrics("source", system, listen, telemetry.report) as endpoint:
        with endpoint.publishing(follower.measurement.samples, follower.measurement.not_ready, system=system):
            work = asyncio.create_task(follower.run())
            for number in (signal.SIGTERM, signal.SIGINT):
                asyncio.get_running_loop().add_signal_handler(number, work.cancel)
            try:
                with suppress(asyncio.CancelledError):
                    await work
            except CopyPromoted:
                endpoint.retired = True
                raise


@app.command()
def status(config: Config = CONFIG, as_json: Json = False, quiet: Quiet = False) -> None:
    """Measure whether the copy follows the source, and its lag.

    The exit code is 1 if the copy is incomplete, stopped, further behind than max_lag, or unknown. `threefold status`
    also covers the step from the copy to the stores.

    [bold]Example:[/] threefold source status
    """
    output = Output(as_json, quiet)
    source = source_config(settings(config, output), purpose="observe")
    condition = assess_copy(execute(observe(source, SystemClock(), _STATUS_TIMEOUT_S), output), source)
    facts = {**source_view.status_facts(condition), "standby_name": source.standby_name}
    output.result(facts, *source_view.status_lines(source, condition))
    raise typer.Exit(1 if condition.faults else 0)


@app.command()
def compare(config: Config = CONFIG, as_json: Json = False, quiet: Quiet = False) -> None:
    """Compare the row count and the checksum of each table now.

    The application may keep writing. The exit code is 1 unless all tables are equal.

    [bold]Example:[/] threefold source compare
    """
    output = Output(as_json, quiet)
    source, progress = source_config(settings(config, output), purpose="observe"), output.progress()
    try:
        results, skipped = _execute(operations.compare_all(source, SystemClock(), progress), output)
    finally:
        output.finish(progress)
    equal = not skipped and all(each.equal for each in results)
    facts = {"equal": equal, "tables": [asdict(each) for each in results], "not_compared": skipped}
    output.result(facts, *source_view.comparison_lines(results, skipped))
    raise typer.Exit(0 if equal else 1)


@app.command()
def promote(
    host: Annotated[str | None, typer.Option(help="A recovered server's host. Default: that of [system].")] = None,
    port: Annotated[
        int | None,
        typer.Option(help="A recovered server's port. The host is then 127.0.0.1 by default.", min=1, max=65535),
    ] = None,
    planned: Annotated[
        bool, typer.Option("--planned", help="First take the source's last changes. Stop the application before.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Promote at once, although the source answers.")] = False,
    config: Config = CONFIG,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Make a copy the application's database. It stops following the source.

    Moves the sequences past all values in use, fills the materialized views, sets the passwords and allows writes. It
    works without the source, and leaves the source's slot.

    [bold]Example:[/] threefold source promote --port 5433
    """
    if planned and force:
        raise BadInput("both --planned and --force were given", hint="give only one of the two")
    output = Output(as_json, quiet)
    found = settings(config, output)
    address = {"host": host or "127.0.0.1", "hostaddr": ""} if host or port else {}
    dsn = checked_conninfo(found.system.dsn, **address, **({"port": str(port)} if port else {}))
    source = source_config(found, dsn=dsn, purpose="follow" if planned else "promote")
    done = _execute(promotion.promote(source, SystemClock(), planned=planned, force=force), output)
    facts = {**asdict(done), "complete_at": source_view.time_of(done.complete_at)}
    output.result(facts, *source_view.promotion_lines(done))


@app.command()
def remove(dry_run: DryRun = False, config: Config = CONFIG, as_json: Json = False, quiet: Quiet = False) -> None:
    """Remove the slot and the publication from the source. The copy's data stays.

    [bold]Example:[/] threefold source remove
    """
    output = Output(as_json, quiet)
    source = source_config(settings(config, output), purpose="observe")
    removed = _execute(operations.remove(source, SystemClock(), dry_run=dry_run), output)
    text = f"{'Would remove' if dry_run else 'Removed'} from the source: {', '.join(removed) or 'nothing'}."
    output.result({"removed": removed, "dry_run": dry_run}, text)


def _execute(work: Coroutine[Any, Any, T], output: Output) -> T:
    try:
        return execute(work, output)
    except psycopg.Error as error:
        raise Unavailable(f"a query failed: {message_of(error)}", hint="see `threefold source check`") from None
