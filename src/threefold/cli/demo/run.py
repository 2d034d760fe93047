"""`threefold demo`: shows protection, a disaster and the recovery on this machine."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Final

import typer

from threefold.assembly.demo.failover_demo import play_failover
from threefold.assembly.demo.incident_demo import play_incident
from threefold.assembly.demo.run import play
from threefold.cli.demo.failover import failover_closing_note, failover_table
from threefold.cli.demo.incident import incident_closing_note, incident_tables
from threefold.cli.demo.stage import closing_note, make_narrator, outcome_table
from threefold.cli.shared.common import execute
from threefold.cli.shared.options import Json, Quiet
from threefold.cli.shared.output import Output
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Damaged

_REPORT_HINT: Final = "run the demo again with --keep, and report the problem"


def demo(
    folder: Annotated[
        Path | None,
        typer.Option("--dir", help="Run in this new or empty folder, and keep it afterwards.", metavar="DIR"),
    ] = None,
    keep: Annotated[bool, typer.Option("--keep", help="Leave everything running at the end.")] = False,
    failover: Annotated[
        bool,
        typer.Option("--failover", help="Show an automatic fail-over to a second site while customers use the CRM."),
    ] = False,
    incident: Annotated[
        bool,
        typer.Option("--incident", help="Show the whole day of a disaster: drill, plan, calls, e-mail and review."),
    ] = False,
    seed: Annotated[int, typer.Option(help="Random seed for the CRM's data and for the simulated users.")] = 1,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Protect a CRM's PostgreSQL, destroy it, recover it, and prove that nothing was lost.

    Runs real processes in one folder, in six acts and about two minutes. The exit code is 0 only if every confirmed
    change was recovered exactly.

    With --failover: the first site is destroyed while customers send requests. A warm standby at a second site takes
    over automatically; then the first site is rebuilt and becomes active again.

    With --incident: the site fails on a working day. The plan opens at the second site, calls move, customers are told
    in waves, and the review shows times and damage. Calls go through Kamailio if it is installed.

    [bold]Examples:[/]

    threefold demo --keep

    threefold demo --failover

    threefold demo --incident --dir day
    """
    if failover and incident:
        raise BadInput("--failover and --incident exclude each other", hint="--incident includes a fail-over")
    output = Output(as_json, quiet)
    if incident:
        execute(_incident(output, folder, keep=keep), output)
    elif failover:
        execute(_failover(output, folder, keep=keep), output)
    else:
        execute(_demo(output, folder, keep=keep, seed=seed), output)


@contextmanager
def _place(folder: Path | None, *, keep: bool) -> Iterator[Path]:
    """The given folder, or a temporary one."""
    place = folder or Path(tempfile.mkdtemp(prefix="threefold-demo-", dir="/tmp"))
    try:
        yield place
    finally:
        if folder is None and not keep:
            shutil.rmtree(place, ignore_errors=True)


async def _demo(output: Output, folder: Path | None, *, keep: bool, seed: int) -> None:
    with _place(folder, keep=keep) as place:
        async with make_narrator(output) as narrator:
            world, outcome = await play(place, narrator, SystemClock(), seed=seed, keep=keep)
    output.result(outcome.facts(), outcome_table(outcome), closing_note(world, keep=keep, folder=folder))
    if not outcome.exact:
        raise Damaged("the recovered database does not match the confirmed changes", hint=_REPORT_HINT)


async def _failover(output: Output, folder: Path | None, *, keep: bool) -> None:
    with _place(folder, keep=keep) as place:
        async with make_narrator(output) as narrator:
            run, outcome = await play_failover(place, narrator, SystemClock(), keep=keep)
    facts = {**asdict(outcome), "exact": outcome.exact}
    output.result(facts, failover_table(outcome), failover_closing_note(run, keep=keep, folder=folder))
    if not outcome.exact:
        raise Damaged("the CRM lost or did not answer some requests of customers", hint=_REPORT_HINT)


async def _incident(output: Output, folder: Path | None, *, keep: bool) -> None:
    with _place(folder, keep=keep) as place:
        async with make_narrator(output) as narrator:
            day = await play_incident(place, narrator, SystemClock(), keep=keep)
    faults = list(day.outcome.faults())
    facts = {**asdict(day.outcome), "exact": not faults}
    output.result(facts, incident_tables(day.outcome), incident_closing_note(day, keep=keep, folder=folder))
    if faults:
        raise Damaged("; ".join(faults), hint=_REPORT_HINT)
