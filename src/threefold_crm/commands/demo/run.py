"""`threefold demo`: shows protection, a disaster and the recovery on this machine.

With ``--keep-running`` it then runs the recovered system as `threefold up` does, until Ctrl-C.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final

import psycopg

from threefold.cli.shared.output import Output
from threefold.cli.up import foreground
from threefold.host.up.flow import UpRequest, bring_up
from threefold.host.up.own_steps import OwnPrimarySteps
from threefold.host.up.shutdown import kill_databases
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import hold_up_lock
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Damaged
from threefold.settings.home import Home
from threefold_crm.commands.demo.narrators import (
    closing_note,
    failover_closing_note,
    failover_table,
    incident_closing_note,
    incident_tables,
    make_narrator,
    outcome_table,
)
from threefold_crm.commands.demo.options import DemoOptions
from threefold_crm.demo.acts import RECOVERED, play
from threefold_crm.demo.failover_demo import play_failover
from threefold_crm.demo.incident_day import play_incident
from threefold_crm.demo.narrator import Narrator

_REPORT_HINT: Final = "run the demo again with --keep, and report the problem"

_MISTAKE: Final = "UPDATE crm.accounts SET city = 'Springfield', version = version + 1"


async def demo(given: DemoOptions) -> None:
    if given.failover and given.incident:
        raise BadInput("--failover and --incident exclude each other", hint="--incident includes a fail-over")
    if given.keep_running and (given.keep or given.failover or given.incident):
        raise BadInput("--keep-running excludes --keep, --failover and --incident", hint="omit one of them")
    await (_incident if given.incident else _failover if given.failover else _demo)(given)


@contextmanager
def _place(given: DemoOptions) -> Iterator[Path]:
    """The given folder or a temporary one."""
    place = given.folder or Path(tempfile.mkdtemp(prefix="threefold-demo-", dir="/tmp"))
    try:
        yield place
    finally:
        if given.folder is None and not given.keep:
            shutil.rmtree(place, ignore_errors=True)


@asynccontextmanager
async def _stage(given: DemoOptions) -> AsyncIterator[tuple[Path, Narrator]]:
    with _place(given) as place:
        async with make_narrator(given.output) as narrator:
            yield place, narrator


async def _demo(given: DemoOptions) -> None:
    with _place(given) as place:
        async with make_narrator(given.output) as narrator:
            world, outcome = await play(place, narrator, SystemClock(), seed=given.seed, keep=given.keep)
        if stays := given.keep_running and outcome.exact:
            given.output.result(outcome.facts(), outcome_table(outcome))
            await keep_running(world.home, given.output)
    closing = closing_note(world, keep=given.keep, folder=given.folder)
    if stays:
        given.output.result({"stopped": True}, closing)
    else:
        given.output.result(outcome.facts(), outcome_table(outcome), closing)
    if not outcome.exact:
        raise Damaged("the recovered database does not match what was saved", hint=_REPORT_HINT)


async def _failover(given: DemoOptions) -> None:
    async with _stage(given) as (place, narrator):
        run, outcome = await play_failover(place, narrator, SystemClock(), keep=given.keep)
    facts = {**asdict(outcome), "exact": outcome.exact}
    given.output.result(
        facts, failover_table(outcome), failover_closing_note(run, keep=given.keep, folder=given.folder)
    )
    if not outcome.exact:
        raise Damaged("the CRM lost or did not answer some requests of customers", hint=_REPORT_HINT)


async def _incident(given: DemoOptions) -> None:
    async with _stage(given) as (place, narrator):
        day = await play_incident(place, narrator, SystemClock(), keep=given.keep)
    faults = list(day.outcome.faults())
    facts = {**asdict(day.outcome), "exact": not faults}
    given.output.result(
        facts, incident_tables(day.outcome), incident_closing_note(day, keep=given.keep, folder=given.folder)
    )
    if faults:
        raise Damaged("; ".join(faults), hint=_REPORT_HINT)


async def keep_running(home: Home, output: Output) -> None:
    """The demo's servers must have stopped. Its first recovery becomes the primary, and S2 gets a new disk."""
    latest, earlier = (home.folder / name for name in RECOVERED)
    latest.rename(home.primary)
    await asyncio.to_thread(shutil.rmtree, earlier)
    terminal = foreground.UpTerminal(output)
    primary = OwnPrimarySteps(UpRequest(), terminal, prepare_demo=partial(_make_history, output))
    work = partial(bring_up, primary=primary, reports=terminal.reports, new_store="S2")
    with hold_up_lock(home.folder, None):
        try:
            await foreground.run(home, output, work, logs_to_files=True)
        finally:
            kill_databases(home.folder)  # the copies that were recovered in the console


async def _make_history(output: Output, stack: Stack) -> None:
    output.note("taking a snapshot")
    await stack.run("snapshot")
    async with await psycopg.AsyncConnection.connect(stack.home.crm_conninfo()) as connection:
        rows = (await connection.execute(_MISTAKE)).rowcount
    output.note(f"a user moves all {rows:,} accounts to one city by mistake: take that back in the console")
