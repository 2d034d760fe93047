"""Connects the supervisor to the terminal, for both kinds of primary of `threefold up`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.cli.up.log_printer import LogPrinter
from threefold.cli.up.news import News
from threefold.host.systemd.unit_folder import has_guard_service
from threefold.host.up.guard import GuardDuty, GuardKeeper
from threefold.host.up.lifetime import run_until_stopped
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.stack import Stack
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.protect.guard.guard_wiring import guard_files
from threefold.recover.sheet.recovery_sheet import facts_of_primary, refresh_sheet
from threefold.settings.home import Home
from threefold.settings.home_folder import HomeFolder
from threefold.settings.no_credentials import credential_warnings


async def run(
    home: Home,
    output: Output,
    work: Callable[[Stack], Coroutine[Any, Any, None]],
    *,
    logs_to_files: bool = False,
    with_guard: bool = True,
) -> None:
    """Run ``work``, which starts the servers, and keep their logs until a signal or a failure stops them."""
    clock, reports = SystemClock(), RestartCallbacks(output.warn, output.note)
    known = frozenset([*home.settings.warnings(), *credential_warnings(home.settings)])  # each server repeats them
    printer = LogPrinter(output, HomeFolder(home.folder), News(known))
    stack = Stack(home, clock, printer, pretty_logs=not output.as_json, logs_to_files=logs_to_files)
    duty = guard_duty(home) if with_guard else None
    guard = GuardKeeper(duty, reports, clock) if duty else None
    if guard:
        guard.start()  # first: commits may be waiting already, and the stores may be away
    try:
        await run_until_stopped(home, stack, partial(work, stack), reports, guard)
    finally:
        if guard and home.owns_primary:  # its PostgreSQL has stopped too
            await guard.stop()


def guard_duty(home: Home) -> GuardDuty | None:
    """Describe the folder's guard, or return None if its commits may wait without a limit."""
    settings = home.settings
    if settings.system.max_wait is None:
        return None
    return GuardDuty(
        guard_files(settings),
        home.config,
        settings.folder / local_files.FROM_STORES,
        partial(has_guard_service, home.folder),
    )


async def renew_sheet(home: Home, dsn: str, output: Output) -> Path | None:
    """Write the recovery sheet again, with what the server needs today. A failure is a warning."""
    try:
        facts = await facts_of_primary(dsn)
        return refresh_sheet(home.settings, facts, SystemClock().now()) if facts else None
    except ThreefoldError as error:
        output.warn(escape(error.message))
        return None
