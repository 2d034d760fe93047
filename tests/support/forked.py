"""Starts Python processes quickly: they are forked from a server that has done the imports (fork_server.py).

The imports of a command take about a second of processor time, and the tests start thousands of processes. A fork is a
real child of its caller, with its own command line, environment and open files. The children that it starts through
kernel/process/child_process.py are forks too.

A fork differs from a new interpreter: it has all modules, quick hashes (key_derivation.py), default signal handlers,
and its fork server as a further child. So tests of imports and of memory use `subprocess`, as do the tests of the
manual and of the services. TF_FORK=0 starts new interpreters everywhere.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
import pickle
import subprocess
import sys
import threading
from asyncio.base_subprocess import BaseSubprocessTransport
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil

from tests.support.fork_linux import is_supported
from tests.support.fork_server import TITLE, server
from tests.support.forked_program import Program, without_flags
from threefold.kernel.process import child_process

IS_ENABLED = is_supported() and os.environ.get("TF_FORK") != "0"
_PYTHON = sys.executable
_EXECUTE_CHILD = inspect.signature(subprocess.Popen._execute_child)


class Popen(subprocess.Popen):
    """A `subprocess.Popen` that forks a Python command, and starts any other command as usual.

    A command with ``preexec_fn``, or with another user, namespace, PYTHONPATH or LD_PRELOAD gets a new interpreter.
    ``prepare`` is a ``preexec_fn`` that can be pickled, and so allows a fork.
    """

    def __init__(
        self, command: Sequence[str | Path], *, prepare: Callable[[], None] | None = None, **options: Any
    ) -> None:
        self._prepare = prepare
        super().__init__(command, **{"preexec_fn": prepare, **options})

    def _execute_child(self, *arguments: Any) -> None:
        given = SimpleNamespace(**_EXECUTE_CHILD.bind(self, *arguments).arguments)
        if self._can_fork(given) and (pid := self._fork(given)):
            self.pid, self._child_created = pid, True
            self._close_pipe_fds(
                given.p2cread, given.p2cwrite, given.c2pread, given.c2pwrite, given.errread, given.errwrite
            )
        else:
            super()._execute_child(*arguments)

    def _can_fork(self, given: SimpleNamespace) -> bool:
        special = (given.executable, given.uid, given.gid, given.gids)
        is_plain = all(each is None for each in special) and given.umask < 0 and given.preexec_fn is self._prepare
        return is_plain and _is_forkable(given.args)

    def _fork(self, given: SimpleNamespace) -> int | None:
        streams = enumerate((given.p2cread, given.c2pwrite, given.errwrite))
        files = {number: number if file < 0 else file for number, file in streams}
        files |= {each: each for each in given.pass_fds}
        group = os.getpgrp() if given.process_group < 0 else given.process_group
        environment = os.environ if given.env is None else given.env
        program = Program(
            command=list(map(os.fsdecode, given.args)),
            environment={name: os.fsdecode(value) for name, value in environment.items()},
            cwd=Path(given.cwd or "").absolute(),
            descriptors=list(files),
            group=None if given.start_new_session else group,
            prepare=pickle.dumps(self._prepare),
        )
        return server.fork(program, list(files.values()))


def _is_forkable(command: Sequence[str | Path]) -> bool:
    if not IS_ENABLED or str(command[0]) != _PYTHON:
        return False
    first = without_flags(list(map(str, command)))[0]
    return first in {"-m", "-c"} or not first.startswith("-")


class Forked(Popen):
    """Runs ``python ARGUMENTS`` in a session of its own. It leaves no zombie, and is terminated when the tests end."""

    def __init__(
        self,
        arguments: Sequence[str | Path],
        *,
        stdout: Path | None = None,
        stderr: Path | None = None,
        environment: Mapping[str, str] | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        """Output goes to files, or is discarded. ``environment`` is added to that of the tests."""
        with Path(stdout or os.devnull).open("ab") as output, Path(stderr or os.devnull).open("ab") as errors:
            super().__init__(
                [_PYTHON, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env={**os.environ, **(environment or {})},
                start_new_session=True,
                prepare=prepare,
            )
        atexit.register(self.terminate)
        threading.Thread(target=self._reap, daemon=True).start()

    def _reap(self) -> None:
        if hasattr(os, "waitid"):  # `wait` holds a lock, during which `poll` cannot see the end
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        self.wait()


def run(
    command: Sequence[str | Path], *, typed: str = "", timeout: float | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end with ``typed`` as its input, and capture its output as text."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with Popen(command, text=True, **(pipes | options)) as process:
        try:
            output, errors = process.communicate(typed, timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


def children_of(pid: int, *, recursive: bool = False) -> list[psutil.Process]:
    """Return the children of a process without the fork servers."""
    found = []
    for child in psutil.Process(pid).children(recursive):
        with suppress(psutil.NoSuchProcess):
            if child.cmdline() != TITLE:
                found.append(child)
    return found


class _Transport(BaseSubprocessTransport):
    """Connects a fork to an event loop. As with uvloop, a wait for its end does not wait for its pipes."""

    def _start(self, args: Sequence[str], **options: Any) -> None:
        self._proc = Popen(args, **options)
        self._ended = asyncio.Event()
        threading.Thread(target=self._watch, args=(self._proc, self._loop), daemon=True).start()

    def _watch(self, process: Popen, loop: asyncio.AbstractEventLoop) -> None:
        code = process.wait()
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(self._process_exited, code)
            loop.call_soon_threadsafe(self._ended.set)

    async def _wait(self) -> int | None:
        await self._ended.wait()
        return self.get_returncode()

    def __del__(self) -> None:
        """Leave the process running, as uvloop does. The base class would kill it."""


async def _create_subprocess_exec(*command: str, limit: int = 2**16, **options: Any) -> asyncio.subprocess.Process:
    if not _is_forkable(command):
        return await asyncio.create_subprocess_exec(*command, limit=limit, **options)
    loop = asyncio.get_running_loop()
    protocol, connected = asyncio.subprocess.SubprocessStreamProtocol(limit, loop), loop.create_future()
    options = dict.fromkeys(("stdin", "stdout", "stderr")) | options
    transport = _Transport(loop, protocol, command, shell=False, bufsize=0, waiter=connected, **options)
    try:
        await connected
    except BaseException:
        transport.close()
        raise
    return asyncio.subprocess.Process(transport, protocol, loop)


def install() -> None:
    """Let Threefold's code in this process fork its children."""
    server.use_present_environment()
    child_process.Popen = Popen
    child_process.create_subprocess_exec = _create_subprocess_exec
