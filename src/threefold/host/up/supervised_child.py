"""Starts, watches and stops the child processes of `threefold up`.

Each child has its own session, so that Ctrl-C in the terminal reaches only this process, which then stops the children
in order. Their output is passed on line by line, or is written to a file if they may outlive this process. This module
restarts nothing: restarts.py does, and also finds the children that are frozen.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psutil

from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.process import log_format
from threefold.kernel.process.child_process import python_command, start_child_async
from threefold.kernel.process.daemon_thread import in_own_thread

OnLine = Callable[[str, str], None]  # (name of the process, line of its output)
_BUFFER_BYTES = 1 << 20
_PIPE_BYTES = 1 << 16
_LAST_OUTPUT_S = 2.0
_UNKNOWN_EXIT_CODE = 255


@dataclass(frozen=True, slots=True)
class ChildState:
    """A running child, with the descriptors of its output."""

    name: str
    pid: int
    pipes: list[int]
    last_lines: list[str]


class InheritedProcess:
    """Collects the exit code of a child that asyncio has not started, and offers it as asyncio does."""

    stdout = stderr = None

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._exit = asyncio.wrap_future(in_own_thread(self._collect))

    @property
    def returncode(self) -> int | None:
        return self._exit.result() if self._exit.done() else None

    async def wait(self) -> int:
        return await asyncio.shield(self._exit)

    def _collect(self) -> int:
        try:
            return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:  # the previous program has collected it in its last moment
            return _UNKNOWN_EXIT_CODE


class Child:
    """A child process."""

    def __init__(
        self,
        name: str,
        process: asyncio.subprocess.Process | InheritedProcess,
        on_line: OnLine,
        log_file: Path | None = None,
        pipes: Sequence[int] = (),
    ) -> None:
        """Begin to read the output: from the process's own streams, and from the descriptors ``pipes``."""
        self.name = name
        self._last_lines: deque[str] = deque(maxlen=2)
        self._process = process
        self._on_line = on_line
        self._log_file = log_file
        self._pipes = [os.fdopen(each, "rb", buffering=0) for each in pipes]
        streams = [stream for stream in (process.stdout, process.stderr) if stream]
        readers = [*map(self._listen, streams), *map(self._listen_to_pipe, self._pipes)]
        self._listening = [asyncio.create_task(each) for each in readers]

    @classmethod
    def inherited(cls, state: ChildState, on_line: OnLine) -> Child:
        """Continue to watch a child that the previous program of this process has started."""
        child = cls(state.name, InheritedProcess(state.pid), on_line, pipes=state.pipes)
        child._last_lines.extend(state.last_lines)
        return child

    def state(self) -> ChildState:
        """Describe the child for `inherited`."""
        pipes = [each.fileno() for each in self._pipes if not each.closed]
        return ChildState(self.name, self.pid, pipes, list(self._last_lines))

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def last_line(self) -> str:
        """The last line of its output."""
        return self._last_two()[-1]

    @property
    def last_error(self) -> tuple[str, str]:
        """Its last output as an error and a hint; the hint may be empty."""
        before, last = self._last_two()
        if logged := log_format.read_error(last):
            return logged
        if last.startswith("hint: "):
            return before.removeprefix("error: "), last.removeprefix("hint: ")
        return last.removeprefix("error: ") or "it had no output", ""

    def _last_two(self) -> tuple[str, str]:
        lines = self._log_file.read_text(errors="replace").splitlines() if self._log_file else list(self._last_lines)
        before, last = ["", "", *lines][-2:]
        return before, last

    @property
    def running(self) -> bool:
        return self._process.returncode is None

    def has_exited(self) -> bool:
        """Whether it has exited. This asks the system, because the event loop learns it later."""
        with contextlib.suppress(psutil.NoSuchProcess):
            return not self.running or psutil.Process(self.pid).status() == psutil.STATUS_ZOMBIE
        return True

    async def ended(self) -> int:
        """Wait until it has ended and all its output was read. Returns the exit code."""
        code = await self._process.wait()
        await asyncio.gather(*self._listening, return_exceptions=True)
        return code

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process and to all processes that it started."""
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    def kill(self) -> None:
        """Kill the process and the processes that it started, unless these have a session of their own."""
        self.send(signal.SIGKILL)

    async def stop(self, within: float = 15, number: signal.Signals = signal.SIGTERM) -> None:
        """Send a signal, and kill the process if it has not ended in time."""
        self.send(signal.SIGCONT)
        self.send(number)
        try:
            async with asyncio.timeout(within):
                await self.ended()
        except TimeoutError:
            await self._kill()

    async def _kill(self) -> None:
        """Kill the child's process group, including workers that have outlived it, and wait for its end.

        A worker in another session may keep the child's output open.
        """
        if self.running or not psutil.pid_exists(self.pid):  # otherwise the id belongs to a new process
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LAST_OUTPUT_S):
                    await self.ended()
            if not self.running:
                return

    async def _listen_to_pipe(self, pipe: IO[bytes]) -> None:
        """Pass on the lines from a pipe, and close it at its end."""
        stream = asyncio.StreamReader(_BUFFER_BYTES)
        loop = asyncio.get_running_loop()

        def read() -> None:
            if data := pipe.read(_PIPE_BYTES):
                stream.feed_data(data)
            elif data is not None:
                stream.feed_eof()

        with pipe:
            os.set_blocking(pipe.fileno(), False)
            loop.add_reader(pipe.fileno(), read)
            try:
                await self._listen(stream)
            finally:
                loop.remove_reader(pipe.fileno())

    async def _listen(self, stream: asyncio.StreamReader) -> None:
        while line := await _read_line(stream):
            self._last_lines.append(line.decode(errors="replace").rstrip())
            with contextlib.suppress(OSError):  # closed terminal or pipe: read on, or the child would block
                self._on_line(self.name, self._last_lines[-1])


async def _read_line(stream: asyncio.StreamReader) -> bytes:
    """A line of any length; empty at the end. The result of `prune` is one line that names every marked object."""
    parts: list[bytes] = []
    while True:
        try:
            return b"".join([*parts, await stream.readuntil()])
        except asyncio.LimitOverrunError as overrun:
            parts.append(await stream.readexactly(overrun.consumed))
        except asyncio.IncompleteReadError as end:
            return b"".join([*parts, end.partial])


async def start(
    name: str,
    arguments: Sequence[str],
    on_line: OnLine,
    *,
    environment: Mapping[str, str] | None = None,
    log_file: Path | None = None,
) -> Child:
    """Start ``python -m`` with ``arguments``, using the same Python as this process."""
    if log_file:
        with log_file.open("ab") as log:
            process = await _start(arguments, environment or {}, log.fileno(), log.fileno())
        return Child(name, process, on_line, log_file)
    # The pipes are not those of the event loop, which does not name their descriptors for `Child.state`.
    with contextlib.ExitStack() as always, contextlib.ExitStack() as after_failure:
        pipes: dict[int, int] = {}
        for _ in ("stdout", "stderr"):
            reading, writing = os.pipe()
            after_failure.callback(os.close, reading)
            always.callback(os.close, writing)
            pipes[reading] = writing
        process = await _start(arguments, environment or {}, *pipes.values())
        after_failure.pop_all()
    return Child(name, process, on_line, pipes=list(pipes))


async def _start(
    arguments: Sequence[str], environment: Mapping[str, str], stdout: int, stderr: int
) -> asyncio.subprocess.Process:
    return await start_child_async(
        python_command(*arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        env={**os.environ, **environment},
        start_new_session=True,
    )


async def wait_until_ready(ready: Callable[[], bool], child: Child, what: str, within: float = 30) -> None:
    """Wait for ``ready``. Raises Unavailable with the last output if the child ends first.

    The child is checked before and after ``ready``: if it has ended, another program may be answering in its place.
    """
    ended = asyncio.create_task(child.ended())
    try:
        async with asyncio.timeout(within):
            while not ended.done() and not ready():
                await asyncio.wait({ended}, timeout=0.05)
            await asyncio.wait({ended}, timeout=0.05)  # the child may have ended while `ready` was called
            if child.has_exited():
                await asyncio.wait({ended}, timeout=_LAST_OUTPUT_S)
                error, hint = child.last_error
                raise Unavailable(f"{child.name} ended before {what}: {error}", hint=hint)
    except TimeoutError:
        output = f"; its last output: {child.last_line}" if child.last_line else ""
        raise Unavailable(
            f"{child.name} did not start within {within:g} s{output}",
            hint="the machine may be busy, or the process suspended; try again",
        ) from None
    finally:
        ended.cancel()


def accepts_connections(address: str) -> Callable[[], bool]:
    """A function that checks whether a server accepts connections at the address."""
    host, _, port = address.rpartition(":")

    def ask() -> bool:
        with contextlib.suppress(OSError), socket.create_connection((host, int(port)), timeout=0.5):
            return True
        return False

    return ask


def refuse_if_in_use(address: str, name: str) -> None:
    """Check that the address is free. Raises Refused if a program listens there: it would pass for ``name``."""
    if accepts_connections(address)():
        raise Refused(
            f"another program listens at {address}, where {name} has to listen",
            hint="stop it, or choose another address in threefold.toml",
        )


def running_pid(pid_file: Path) -> int | None:
    """The process id in the file, if that process still runs."""
    try:
        pid = int(pid_file.read_text())
        os.kill(pid, 0)
    except (OSError, ValueError):
        return None
    return pid
