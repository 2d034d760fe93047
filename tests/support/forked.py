"""Starts Python processes quickly: they are forked from a server that has already imported the modules.

The imports of the command line take more than a second of processor time, and the tests start thousands of processes.
`Forked` takes the arguments of Python (``-c CODE``, ``-m MODULE`` or a file, then those of the program) and starts a
real process, which can be killed, stopped and waited for. The tests in tests/system/acceptance start the real command.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import chdir, suppress
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from pathlib import Path

from tests.support import ROOT
from tests.support.waiting import delay_thread

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.support.forked_imports"])


class Forked:
    """The part of `subprocess.Popen` that the tests use."""

    def __init__(
        self,
        arguments: Sequence[str | Path],
        *,
        stdout: Path | None = None,
        stderr: Path | None = None,
        environment: Mapping[str, str] | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        """Output goes to files, or is discarded. ``environment``: in addition to that of the tests.

        ``prepare`` has run in the new process when this returns, like ``preexec_fn``.
        """
        with chdir(ROOT):  # the server finds `tests` in its working directory
            forkserver.ensure_running()
        files = [str(path or os.devnull) for path in (stdout, stderr)]
        facts = (list(map(str, arguments)), files, {**os.environ, **(environment or {})}, str(Path.cwd()))
        reading, writing = _context.Pipe(duplex=False)
        with reading:
            with writing:
                self._process = _context.Process(target=_run, args=(*facts, prepare, writing), daemon=True)
                self._process.start()
            reading.recv()
        assert self._process.pid is not None
        self.pid: int = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has ended, and its exit code is on the way
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _save_coverage() -> None:
    """`make coverage`: most processes are killed, so they save their measurements while they run."""
    while measuring := sys.modules["coverage"].Coverage.current():
        delay_thread(1)
        measuring.get_data()


def _run(
    arguments: list[str],
    files: list[str],
    environment: dict[str, str],
    cwd: str,
    prepare: Callable[[], None] | None,
    prepared: Connection,
) -> None:
    """Runs in the new process and does what ``python ARGUMENTS`` would do."""
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits SIG_IGN
    for descriptor, path in enumerate(files, start=1):
        file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        os.dup2(file, descriptor)
        os.close(file)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    if "COVERAGE_PROCESS_CONFIG" in os.environ:
        threading.Thread(target=_save_coverage, daemon=True).start()
    if prepare is not None:
        prepare()
    with prepared:
        prepared.send(None)
    first, *rest = arguments
    try:
        if first == "-m":
            sys.argv = rest
            runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
        elif first == "-c":
            sys.argv = ["-c", *rest[1:]]
            exec(compile(rest[0], "<string>", "exec"), {"__name__": "__main__"})
        else:
            sys.argv = arguments
            runpy.run_path(first, run_name="__main__")
    finally:
        atexit._run_exitfuncs()
