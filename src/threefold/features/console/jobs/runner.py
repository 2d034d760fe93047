"""Runs the command of one job, and cleans up after it. Runs as ``python -m MODULE FOLDER``.

Its standard input comes from the console, and the system closes it when the console ends, also by SIGKILL. The
command then gets Ctrl-C. With `SETTLE`, for a job whose first runner was killed, this only stops the command and
cleans up.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from threefold.features.console.jobs.job_record import (
    LOG,
    ONLY_CONFIG,
    OUTPUT,
    SETTLE,
    ConsoleJob,
    End,
    State,
    command_line,
    load_job,
)
from threefold.kernel.clock import SystemClock
from threefold.kernel.output.words import first_line
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.process.process_image import unblock_stop_signals

_POLL_S: Final = 0.2
_STOP_TIMEOUT_S: Final = 60.0
_PID: Final = "pid"


def main() -> None:
    unblock_stop_signals()  # the console blocks them when it is about to sleep
    job = load_job(Path(sys.argv[1]))
    if job is None:
        return
    if (config := os.environ.pop(ONLY_CONFIG, None)) and not job.is_allowed_to_root(config):
        job.save_end(End("failed", SystemClock().now().isoformat()))
        sys.exit("the console may not run this command as root")
    state, code = _settle(job) if sys.argv[2:] == [SETTLE] else _run(job)
    left = "" if state == "done" else _clean_up(job)
    job.save_end(End(state, SystemClock().now().isoformat(), code, left))


def _run(job: ConsoleJob) -> tuple[State, int | None]:
    signalled: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signalled.append(number))
    signal.signal(signal.SIGINT, lambda number, _: signalled.append(number))  # a handler is not inherited; SIG_IGN is
    # Python can lose a Ctrl-C during an import. The command inherits this mask, and lifts it after its first imports.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    with (job.folder / OUTPUT).open("wb") as output, (job.folder / LOG).open("ab") as log:
        command = start_child(_argv(job), stdin=subprocess.DEVNULL, stdout=output, stderr=log, start_new_session=True)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    (job.folder / _PID).write_text(str(command.pid))
    stopped: State | None = None
    while command.poll() is None:
        console_ended = bool(select.select([] if job.runs_to_end else [sys.stdin], [], [], _POLL_S)[0])
        if not job.runs_to_end and (console_ended or signalled or job.is_cancelled):
            stopped = "cancelled" if job.is_cancelled else "interrupted"
            _stop(command.pid)
    code = command.returncode
    if code == 0:
        return "done", code
    return stopped or ("interrupted" if signalled or code < 0 else "failed"), code


def _settle(job: ConsoleJob) -> tuple[State, int | None]:
    """The exit code is lost, so the command's last line decides."""
    with suppress(OSError, ValueError, psutil.Error):
        command = psutil.Process(int((job.folder / _PID).read_text()))
        if tuple(command.cmdline()[1:]) == _argv(job)[1:]:
            if not job.runs_to_end:
                _stop(command.pid)
            _wait_for_end(command, None)
    output = job.output()
    return "failed" if output.error else "done" if output.result else "interrupted", None


def _argv(job: ConsoleJob) -> tuple[str, ...]:
    return python_command("threefold", *command_line(job.arguments, "--json", "--config", job.config))


def _stop(pid: int) -> None:
    """Ctrl-C lets the command clean up."""
    with suppress(ProcessLookupError, psutil.NoSuchProcess):
        os.kill(pid, signal.SIGCONT)
        os.kill(pid, signal.SIGINT)
        if not _wait_for_end(psutil.Process(pid), _STOP_TIMEOUT_S):
            os.killpg(pid, signal.SIGKILL)


def _wait_for_end(process: psutil.Process, timeout_s: float | None) -> bool:
    """Leaves the exit code to the parent."""
    clock = SystemClock()
    began = clock.monotonic()
    with suppress(psutil.NoSuchProcess):
        while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
            if timeout_s is not None and clock.monotonic() - began > timeout_s:
                return False
            select.select([], [], [], _POLL_S)
    return True


def _clean_up(job: ConsoleJob) -> str:
    """Returns the reason if it fails."""
    from threefold.features.console.actions.all_actions import ACTIONS  # noqa: PLC0415 - a slow import, which success does not need

    action = ACTIONS.get(job.action)
    try:
        if action and action.clean_up:
            action.clean_up(job)
    except Exception as error:  # noqa: BLE001 - the job's page shows it
        return first_line(error)
    return ""


if __name__ == "__main__":
    main()
