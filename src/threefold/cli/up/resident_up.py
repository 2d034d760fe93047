"""The small program that `threefold up` becomes when an existing database is protected (shrink.py).

It restarts servers, runs the regular jobs and stops everything, with the same code as before. It must not import the
settings, the stores or PostgreSQL's driver.
"""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Final

import psutil
from rich.markup import escape

from threefold.cli.shared.invocation import invocation, use_settings
from threefold.cli.shared.output import Output
from threefold.cli.up.lossy_output import drop_output_without_room
from threefold.host.up import hand_over
from threefold.host.up.guard import GuardDuty, GuardKeeper
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.lifetime import run_until_stopped
from threefold.host.up.log_files import LogPlaces
from threefold.host.up.restarts import RestartCallbacks, beside
from threefold.host.up.servers import Servers, ServersState
from threefold.host.up.supervised_child import InheritedProcess, OnLine
from threefold.host.up.up_lock import HeldLock
from threefold.kernel.clock import SystemClock
from threefold.kernel.process import log_format
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.version import version
from threefold.settings.home_folder import HomeFolder

RESIDENT: Final = "THREEFOLD_UP_RESIDENT"  # the descriptor of the pickled `UpState`, or `TRIAL`
TRIAL: Final = "trial"


@dataclass(frozen=True, slots=True)
class UpState:
    """Everything that `up` still needs after its report. ``dsn`` is that of the primary, with the role's password."""

    version: str
    home: HomeFolder
    system: str
    dsn: str = field(repr=False)
    output: Output
    on_line: OnLine
    lock: HeldLock
    servers: ServersState
    guard: GuardDuty | None
    logs: LogPlaces
    due: dict[str, datetime]

    @property
    def descriptors(self) -> list[int]:
        return [self.lock.lock, self.lock.watcher_input, *self.servers.descriptors]


def main(source: str) -> None:
    """Supervise until a signal arrives. A `TRIAL` only says by its exit code whether the state on stdin is usable."""
    with sys.stdin.buffer if source == TRIAL else os.fdopen(int(source), "rb") as file:
        state: UpState = pickle.load(file)  # noqa: S301 - written by `up` itself, and never on a disk
    if source == TRIAL:
        sys.exit(0 if state.version == version() else 1)
    for descriptor in state.descriptors:
        os.set_inheritable(descriptor, False)
    drop_output_without_room()
    log_format.configure(quiet=True, lazy=True)
    try:
        with invocation(for_person=not state.output.as_json):
            use_settings(state.home.config)
            asyncio.run(_supervise(state))
            state.lock.dismiss_watcher()
            state.lock.note_clean_end()
            _report_end(state)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except BrokenPipeError:
        os._exit(1)  # a normal exit would try to write the output again


async def _supervise(state: UpState) -> None:
    clock = SystemClock()
    reports = RestartCallbacks(state.output.warn, state.output.note)
    _collect_other_children(state)
    servers = Servers(state.home, clock, state.on_line, pretty_logs=not state.output.as_json)
    await servers.inherit(state.servers, reports)
    servers.supervise(reports, state.logs.files)
    guard = GuardKeeper(state.guard, reports, clock) if state.guard else None
    await run_until_stopped(state.home, servers, partial(_run_jobs, state, servers, reports), reports, guard)


def _collect_other_children(state: UpState) -> None:
    """Keep a child that is no server, such as the guard, from becoming a zombie."""
    known = {state.lock.watcher, *(child.pid for child in state.servers.children)}
    for child in psutil.Process().children():
        if child.pid not in known:
            InheritedProcess(child.pid)


async def _run_jobs(state: UpState, servers: Servers, reports: RestartCallbacks) -> None:
    """Run the regular jobs until cancelled. No error of theirs stops the servers."""
    schedule = Schedule(state.home.schedule_file, state.system, SystemClock(), reports, state.due)
    jobs = beside(schedule.run(servers.run_job), "the regular jobs", reports)
    try:
        await asyncio.Event().wait()
    finally:
        await cancel_and_wait(jobs)


def report_hand_over(output: Output) -> None:
    output.result({"stopped": True, "handed_over": True}, "The services take over, so `threefold up` ends.")


def _report_end(state: UpState) -> None:
    """Say what the stop means for the commits. A child measures that: an upgrade may have replaced the modules."""
    if hand_over.is_complete(state.home.folder):
        report_hand_over(state.output)
        return
    facts = {"stopped": True, "commits_wait": None}
    folder = escape(shlex.quote(str(state.home.folder)))
    lines = [  # for settings that cannot be read, with which `status` would not help either
        "Threefold is stopped. Whether saves wait now is unknown. Only if this machine is still production:",
        f"  to protect again:       threefold up {folder}",
        f"  to take the wait back:  threefold down {folder} --release",
    ]
    command = python_command("threefold.cli.up.stopped", str(state.home.folder), flags=["-P"])
    with suppress(OSError, ValueError), start_child(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        facts, lines = json.loads(child.communicate(state.dsn.encode())[0])
    state.output.report(facts, *lines)
