"""Runs work in child processes, because threads that handle small files mostly wait for the interpreter's lock.

A worker is ``python -m MODULE``, and that module calls `serve`. It answers one request at a time, as pickles on its
standard input and output. Its options arrive in the same way, so its arguments and its environment have no secrets. The
kernel kills it when the thread that has started it ends.
"""

from __future__ import annotations

import ctypes
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, Any, Final, cast

from threefold.kernel.crypto.hardening import keep_out_of_dumps
from threefold.kernel.machine.resources import compute_threads
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.version import RELEASE

_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_INHERITED_VARIABLES: Final = ("PYTHON", "HOME", "LANG", "LC_", "LD_", "OPENSSL_")


class WorkerEndedError(Exception):
    """The process has ended, or has not started. The outcome of its request is unknown."""


def worker_count() -> int:
    """Return how many workers are useful: one for each core, and none with a single core or outside Linux."""
    cores = compute_threads()
    return cores if cores > 1 and sys.platform == "linux" else 0


class Worker:
    """Starts one child process, which inherits ``descriptors``. Raises OSError. For one thread at a time."""

    def __init__(self, module: str, descriptors: Sequence[int] = ()) -> None:
        """Run the Python module ``module`` in a child process, with pipes for its requests and answers."""
        flags = ["-P", *["-E"] * sys.flags.ignore_environment, *["-s"] * sys.flags.no_user_site]  # the same modules
        self._process = start_child(
            python_command(module, str(os.getpid()), flags=flags),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if name.startswith(_INHERITED_VARIABLES)},
            pass_fds=descriptors,
            process_group=0,  # Ctrl-C reaches only the parent, which then ends its workers
        )
        self._requests, self._answers = cast("IO[bytes]", self._process.stdin), cast("IO[bytes]", self._process.stdout)

    def begin(self, options: object) -> None:
        """Wait until the process has started, and give it its options. Raises WorkerEndedError."""
        if self.receive() != RELEASE:  # the package was upgraded while the parent ran
            raise WorkerEndedError
        self.send(options)
        self.receive()

    def send(self, request: object) -> None:
        """Send a request, after the answer to the previous one was received. Raises WorkerEndedError."""
        try:
            _write(self._requests, request)
        except OSError:
            raise WorkerEndedError from None

    def receive(self) -> Any:
        """Wait for the answer. Raises WorkerEndedError."""
        try:
            return pickle.load(self._answers)  # noqa: S301 - from our own child
        except (EOFError, OSError, pickle.UnpicklingError):
            raise WorkerEndedError from None

    def close(self) -> None:
        """Kill the process, and wait for its end."""
        self._process.kill()
        self._process.wait()
        self._answers.close()
        with suppress(OSError):  # the rest of a request cannot be sent
            self._requests.close()


def serve(begin: Callable[[Any], Callable[[Any], object]]) -> None:
    """Answer the parent's requests. ``begin`` gets the options, and returns the function that answers a request."""
    keep_out_of_dumps()
    if ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) or os.getppid() != int(sys.argv[1]):
        return
    requests, answers = sys.stdin.buffer, sys.stdout.buffer
    with suppress(EOFError, BrokenPipeError):
        _write(answers, RELEASE)
        answer = begin(pickle.load(requests))  # noqa: S301 - from our own parent
        _write(answers, None)
        while True:
            _write(answers, answer(pickle.load(requests)))  # noqa: S301


def _write(pipe: IO[bytes], message: object) -> None:
    """Send one message to the other process, as a pickle, and flush the pipe."""
    pickle.dump(message, pipe, pickle.HIGHEST_PROTOCOL)
    pipe.flush()
