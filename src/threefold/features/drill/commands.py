"""Runs a command of a drill so that nothing of it outlives the drill, even after `kill -9`.

The command runs in the process group of a watchdog, which waits for the end of a pipe from this process and then kills
the group.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from threefold.features.drill.workspace import MARK, Workspace
from threefold.kernel.clock import Clock
from threefold.kernel.process.child_process import start_child

_WATCHDOG: Final = "trap '' HUP INT TERM TTIN TTOU; read _; kill -9 0"
_INHERITED: Final = ("PATH", "LANG", "LC_ALL", "TZ", "LD_LIBRARY_PATH", "PYTHONPATH")
_KEPT_BYTES: Final = 8192
_READ_BYTES: Final = 1024 * 1024
_POLL_S: Final = 0.02


class RunningCommand:
    """A running command, and the end of its output."""

    def __init__(self, process: subprocess.Popen[bytes], pipe: int) -> None:
        self.process = process
        self._pipe = pipe
        self._output = b""

    @property
    def output(self) -> str:
        self.read()
        return self._output.decode(errors="replace").replace("\0", "")

    def read(self) -> None:
        with suppress(BlockingIOError):
            if data := os.read(self._pipe, _READ_BYTES):
                self._output = (self._output + data)[-_KEPT_BYTES:]
            else:
                asyncio.get_running_loop().remove_reader(self._pipe)

    async def wait(self, clock: Clock, timeout_s: float) -> int | None:
        """The exit code; None if it still runs after ``timeout_s``."""
        until = clock.monotonic() + timeout_s
        while self.process.poll() is None and clock.monotonic() < until:
            await clock.sleep(_POLL_S)
        return self.process.poll()


def private_home(workspace: Workspace) -> Path:
    """The home and temporary folder of the commands. It has no ~/.pgpass and no keys of a cloud."""
    home = workspace.path / "home"
    home.mkdir(mode=0o700, exist_ok=True)
    return home


@contextmanager
def running(
    arguments: Sequence[str],
    workspace: Workspace,
    variables: Mapping[str, str],
    *,
    cwd: Path,
    before_exec: Callable[[], None] | None = None,
) -> Iterator[RunningCommand]:
    """Start a command, and kill its group at the end of the block. Its environment has no secret of this process."""
    home = str(private_home(workspace))
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    environment |= {"HOME": home, "TMPDIR": home, MARK: str(workspace.path), **variables}
    loop, process = asyncio.get_running_loop(), None
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    with subprocess.Popen(["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE, env={}, process_group=0) as watchdog:
        try:
            with os.fdopen(writing, "wb") as output:
                process = start_child(
                    arguments,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=cwd,
                    env=environment,
                    process_group=watchdog.pid,
                    preexec_fn=before_exec,  # it makes only system calls
                )
            command = RunningCommand(process, reading)
            loop.add_reader(reading, command.read)
            yield command
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(watchdog.pid, signal.SIGKILL)
            if process is not None:
                process.kill()
                process.wait()
            loop.remove_reader(reading)
            os.close(reading)
