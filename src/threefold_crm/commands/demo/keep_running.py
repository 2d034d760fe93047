"""`threefold demo --keep-running`: runs the recovered system as `threefold up` does, until Ctrl-C."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from typing import Final

import psycopg

from threefold.cli.shared.output import Output
from threefold.cli.up import foreground
from threefold.host.up.flow import UpRequest, bring_up
from threefold.host.up.own_steps import OwnPrimarySteps
from threefold.host.up.shutdown import kill_databases
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import hold_up_lock
from threefold.settings.home import Home
from threefold_crm.demo.disaster import RECOVERED

_MISTAKE: Final = "UPDATE crm.accounts SET city = 'Springfield', version = version + 1"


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
