"""Connects the supervisor to the terminal, for both kinds of primary of `threefold up`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.cli.shared.output import Output, Terminal
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.service.folder_services import has_guard_service
from threefold.setup.home import Home
from threefold.supervisor.guard import GuardKeeper
from threefold.supervisor.lifetime import run_until_stopped
from threefold.supervisor.restarts import RestartCallbacks
from threefold.supervisor.stack import Stack
from threefold.workflows.disaster.recovery_sheet import facts_of_primary, write_sheet

_COLOURS: Final = {"S1": "cyan", "S2": "magenta", "S3": "yellow", "protect": "green", "crm": "blue"}


async def run(
    home: Home,
    output: Output,
    work: Callable[[Stack], Coroutine[Any, Any, None]],
    *,
    logs_to_files: bool = False,
    with_guard: bool = True,
) -> None:
    """Run ``work``, which starts the servers, and print their logs until a signal or a failure stops them."""
    console = Terminal(stderr=True)

    def print_log_line(process: str, line: str) -> None:
        if output.as_json:
            output.line("log", {"process": process, "line": line})
        elif not output.quiet:
            console.print(f"[{_COLOURS.get(process, 'bold')}]{process:>8}[/] {escape(line)}", soft_wrap=True)

    clock, reports = SystemClock(), RestartCallbacks(output.warn, output.note)
    stack = Stack(home, clock, print_log_line, pretty_logs=not output.as_json, logs_to_files=logs_to_files)
    guard = GuardKeeper(home, reports, clock, partial(has_guard_service, home.folder)) if with_guard else None
    await run_until_stopped(home, stack, work, reports, guard)


async def renew_sheet(home: Home, dsn: str, output: Output) -> Path | None:
    """Write the recovery sheet again, with what the server needs today. A failure is a warning."""
    try:
        facts = await facts_of_primary(dsn)
        return write_sheet(home.settings, facts, SystemClock().now()) if facts else None
    except ThreefoldError as error:
        output.warn(escape(error.message))
        return None
