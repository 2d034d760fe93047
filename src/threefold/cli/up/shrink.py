"""Turns `threefold up` into the small program of resident_up.py, while its servers keep running.

Commits may be waiting for those servers. So a child tries the program first, and after any failure `up` stays as it is.
"""

from __future__ import annotations

import os
import pickle
import sys
from asyncio import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from threefold.cli.shared.output import Output
from threefold.cli.up.resident_up import RESIDENT, TRIAL, UpState
from threefold.host.up.flow import guard_duty
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import HeldLock
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.memory_file import memory_file
from threefold.kernel.process.child_process import python_command, start_child_async
from threefold.kernel.process.process_image import become, let_loop_act, stop_signals_held
from threefold.kernel.version import version
from threefold.settings.home_folder import HomeFolder

_POLL_S: Final = 2.0


class Shrinker:
    """Replaces the program of this process. ``dsn`` returns that of the protected primary."""

    def __init__(self, lock: HeldLock, output: Output, dsn: Callable[[], str]) -> None:
        self._lock = lock
        self._output = output
        self._dsn = dsn
        self._version = version()  # now: an upgrade may replace the files while `up` waits

    async def run(self, stack: Stack, schedule: Schedule) -> None:
        """Wait until the servers are steady, and become the resident program. Returns if that is impossible."""
        clock = SystemClock()
        with suppress(OSError):
            while True:
                while not stack.is_steady():
                    await clock.sleep(_POLL_S)
                if not await _passes_trial(self._state(stack, schedule)):
                    return
                with stop_signals_held():
                    await let_loop_act(clock.sleep)
                    if stack.is_steady():
                        _become_resident(self._state(stack, schedule))

    def _state(self, stack: Stack, schedule: Schedule) -> UpState:
        return UpState(
            version=self._version,
            home=HomeFolder(stack.home.folder),
            system=stack.home.settings.system.name,
            dsn=self._dsn(),
            output=self._output,
            on_line=stack.on_line,
            lock=self._lock,
            servers=stack.state(),
            guard=guard_duty(stack.home),
            logs=stack.log_places(),
            due=schedule.due,
        )


async def _passes_trial(state: UpState) -> bool:
    """Check that the installed resident program starts, is of this version, and can read the state."""
    command = python_command("threefold", flags=["-P"])
    with _in_memory(state) as file:
        child = await start_child_async(
            command,
            stdin=file,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=os.environ | {RESIDENT: TRIAL},
        )
    return await child.wait() == 0


def _become_resident(state: UpState) -> None:
    """Replace this program. The arguments stay, so that `ps` shows the same command."""
    command = python_command("threefold", *sys.argv[1:], flags=["-P"])
    with _in_memory(state) as file:
        become(command, {RESIDENT: str(file)}, [file, *state.descriptors])


@contextmanager
def _in_memory(state: UpState) -> Iterator[int]:
    """Yield the descriptor of a file with the state. It has secrets, which no argument, variable or disk may show."""
    with os.fdopen(memory_file("up"), "wb") as file:
        pickle.dump(state, file)
        file.flush()
        os.lseek(file.fileno(), 0, os.SEEK_SET)
        yield file.fileno()
