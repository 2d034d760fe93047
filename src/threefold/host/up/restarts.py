"""Restarts a server of `threefold up` when it exits.

The other servers keep running, because the loss of one store is tolerated. The delay grows with each exit. Exits and
starts are reported until the delay reaches its maximum, which is reported once. Reports resume after the server has run
for STABLE_S.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from threefold.host.up.processes import Child
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import first_line
from threefold.kernel.process.restart_policy import MAX_DELAY_S, STABLE_S, restart_delay_s


@dataclass(frozen=True, slots=True)
class RestartCallbacks:
    """Where reports go: ``warn`` for the end of a server, ``note`` for its start."""

    warn: Callable[[str], None]
    note: Callable[[str], None]


def describe_exit(child: Child, code: int) -> str:
    """How a process ended, and the end of its log."""
    how = f"ended with exit code {code}"
    if code < 0:
        with suppress(ValueError):
            how = f"was killed by {signal.Signals(-code).name}"
    error, hint = child.last_error
    log = f"the end of its log: {error}" if child.last_line else "its log is empty"
    return f"{child.name} (process {child.pid}) {how}; {log}" + (f" (hint: {hint})" if hint else "")


async def keep_running(
    child: Child, start: Callable[[], Awaitable[Child]], reports: RestartCallbacks, clock: Clock
) -> None:
    """Call ``start`` each time the server has ended, until cancelled. ``start`` raises an error if it fails."""
    name = child.name
    attempt = 0
    while True:
        if await _runs_for(child, STABLE_S):
            if restart_delay_s(attempt) == MAX_DELAY_S:
                report(reports.note, f"{name} runs again, as process {child.pid}")
            attempt = 0
        problem, reported = describe_exit(child, await child.ended()), ""
        while True:
            attempt += 1
            if problem != reported or restart_delay_s(attempt) == MAX_DELAY_S:
                _report_exit(reports, name, problem, attempt)
                reported = problem
            await clock.sleep(restart_delay_s(attempt))
            try:
                child = await start()
                break
            except (ThreefoldError, OSError) as error:
                problem = f"{name} did not start: {with_hint(error)}"
        if restart_delay_s(attempt) < MAX_DELAY_S:
            report(reports.note, f"{name} runs again, as process {child.pid}")


def _report_exit(reports: RestartCallbacks, name: str, problem: str, attempt: int) -> None:
    pause = restart_delay_s(attempt)
    if pause < MAX_DELAY_S:
        report(reports.warn, f"{problem}. The other servers continue; the next start of {name} follows in {pause:g} s")
    elif restart_delay_s(attempt - 1) < MAX_DELAY_S:
        report(
            reports.warn,
            f"{problem}. {name} keeps ending: the next starts follow every {pause:g} s, and the next report "
            f"when it has run for {STABLE_S:g} s",
        )


async def _runs_for(child: Child, seconds: float) -> bool:
    """Whether the child runs for this long. Returns False as soon as it ends."""
    ended = asyncio.create_task(child.ended())
    try:
        done, _ = await asyncio.wait({ended}, timeout=seconds)
        return not done
    finally:
        ended.cancel()


def report(write: Callable[[str], None], text: str) -> None:
    with suppress(OSError, SystemExit):  # rich exits when the terminal or pipe is closed; the restarts continue
        write(text)


def with_hint(error: ThreefoldError | OSError) -> str:
    if isinstance(error, ThreefoldError):
        return error.message + (f" (hint: {error.hint})" if error.hint else "")
    return str(error)


def beside(work: Coroutine[Any, Any, None], name: str, reports: RestartCallbacks) -> asyncio.Task[None]:
    """Run ``work`` as a task whose failure is a warning, because commits may be waiting for the servers."""

    def warn_of_failure(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            report(reports.warn, f"an unexpected error has ended {name}: {first_line(error)}")

    task = asyncio.create_task(work)
    task.add_done_callback(warn_of_failure)
    return task
