"""Restarts a server of `threefold up` when it exits or is frozen, as systemd does for a service.

The other servers keep running, because the loss of one store is tolerated. The delay grows with each exit. Exits and
starts are reported until the delay reaches its maximum, which is reported once. Reports resume after the server has run
for STABLE_S.

The `Watchdog` kills a frozen child. A server sends a message from its event loop three times in each timeout
(host/systemd/notify.py). It is frozen when the messages stop. A job sends none, and a server none until it is ready:
these are frozen while a signal suspends them.

Silence is counted in checks of this process, and not by a clock. So the time does not count in which the machine or
`up` itself is suspended, or in which `up` cannot write to its terminal, and the children cannot write their output.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import struct
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import psutil

from threefold.host.process_table import WATCHDOG_S, process_of_child
from threefold.host.up.supervised_child import Child
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import first_line
from threefold.kernel.process.restart_policy import MAX_DELAY_S, STABLE_S, restart_delay_s

TIMEOUT_S: Final = WATCHDOG_S
_CHECKS_PER_TIMEOUT: Final = 20
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred: pid, uid, gid
_MESSAGE_BYTES: Final = 256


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
    if code == -signal.SIGKILL:  # the cause is outside the process, so its log does not have it
        return f"{child.name} (process {child.pid}) {how}"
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


def timeout_of(name: str) -> float:
    """Return the seconds after which the child with this name counts as frozen."""
    process = process_of_child(name)
    return process.watchdog_s if process else TIMEOUT_S


@dataclass(slots=True)
class _Watched:
    child: Child
    timeout_s: float
    has_reported: bool = False
    silent_s: float = 0.0


@dataclass(frozen=True, slots=True)
class WatchdogState:
    """The descriptor of a watchdog's socket, and the ids of the processes that have sent a message to it."""

    receiver: int
    reporting: list[int]


class Watchdog:
    """Receives the messages of all children on one socket. It kills them only while `run` runs."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._socket: socket.socket | None = None
        self._watched: dict[int, _Watched] = {}  # by process id

    def environment(self, timeout_s: float) -> dict[str, str]:
        """The variables with which a server sends its messages here, as in sd_notify(3)."""
        address = f"@{self._receiver().getsockname()[1:].decode()}"
        return {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": str(round(timeout_s * 1e6)), "WATCHDOG_PID": ""}

    def watch(self, child: Child, timeout_s: float) -> None:
        self._watched = {pid: each for pid, each in self._watched.items() if each.child.running}
        self._watched[child.pid] = _Watched(child, timeout_s)

    def state(self) -> WatchdogState:
        """Describe the watchdog for `inherit`."""
        reporting = [pid for pid, each in self._watched.items() if each.has_reported]
        return WatchdogState(self._receiver().fileno(), reporting)

    def inherit(self, state: WatchdogState) -> None:
        """Continue with the socket of this process's previous program. Call `watch` for its children first."""
        self._socket = socket.socket(fileno=state.receiver)
        asyncio.get_running_loop().add_reader(self._socket, self._receive, self._socket)
        for pid, each in self._watched.items():
            each.has_reported = pid in state.reporting

    async def run(self, warn: Callable[[str], None]) -> None:
        """Kill each frozen child, until cancelled."""
        interval_s = TIMEOUT_S / _CHECKS_PER_TIMEOUT
        while True:
            await self._clock.sleep(interval_s)
            for each in [each for each in self._watched.values() if each.child.running]:
                is_silent = each.has_reported or _is_suspended(each.child.pid)
                each.silent_s = each.silent_s + interval_s if is_silent else 0.0
                if each.silent_s > each.timeout_s:
                    child = self._watched.pop(each.child.pid).child
                    child.kill()
                    warn(f"{child.name} (process {child.pid}) has not responded for {each.timeout_s:g} s: killing it")

    def close(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def _receiver(self) -> socket.socket:
        """Return the socket, which is opened at its first use."""
        if self._socket is None:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            self._socket.bind("")  # Linux chooses an abstract address, so no file has to be removed
            asyncio.get_running_loop().add_reader(self._socket, self._receive, self._socket)
        return self._socket

    def _receive(self, receiver: socket.socket) -> None:
        """Take one message. The kernel names its sender, so a process that a child has started cannot answer for it."""
        with suppress(BlockingIOError):
            _, ancillary, _, _ = receiver.recvmsg(_MESSAGE_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
            for _, kind, data in ancillary:
                if kind == socket.SCM_CREDENTIALS and (sender := self._watched.get(_CREDENTIALS.unpack(data)[0])):
                    sender.has_reported, sender.silent_s = True, 0.0


def _is_suspended(pid: int) -> bool:
    with suppress(psutil.Error):
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    return False
