"""`threefold guard`: reads the settings, and then replaces this process by a small one (resident.py)."""

from __future__ import annotations

import os
import sys

from threefold.cli.guard.options import GuardOptions
from threefold.cli.shared.common import execute
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.memory_file import memory_file
from threefold.kernel.process.child_process import python_command
from threefold.protect.guard.guard_wiring import guard_files, plan_of, start_marks
from threefold.protect.guard.process_lock import take_lock
from threefold.protect.reports.start_failure import GUARD
from threefold.storage.stores.connecting.connection_policy import CallerRole


def guard(given: GuardOptions) -> None:
    if given.now:
        from threefold.cli.guard.now import go_on_now  # noqa: PLC0415 - a slow import

        execute(go_on_now(given), given.output, role=CallerRole.URGENT)
        return
    with start_marks(given.settings).keeping_failure(GUARD):
        plan = plan_of(given.settings, given.config)
        lock = execute(take_lock(guard_files(given.settings), SystemClock()), given.output)
    handed = memory_file("plan", inheritable=True)  # it has the role's password, which no argument or variable may show
    os.write(handed, plan.encode())
    os.lseek(handed, 0, os.SEEK_SET)
    os.set_inheritable(lock, True)
    sys.stdout.flush()
    os.dup2(sys.stderr.fileno(), 2)  # in log mode, descriptor 2 is a pipe to a thread of this process
    arguments = python_command("threefold", "guard", "--config", plan.config)
    flags = f"{handed} {lock} {int(given.quiet)} {int(given.as_json)}"
    os.execve(arguments[0], arguments, os.environ | {"THREEFOLD_GUARD_RESIDENT": flags})  # noqa: S606
