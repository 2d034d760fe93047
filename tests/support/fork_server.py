"""Runs the fork server: an idle child of a process, which has done the imports and forks further children for it.

The first server is a new interpreter. Each process that it forks copies itself before its program begins, and that
copy is its own server. So a child has its real parent, and that parent's user and namespaces:

    pytest ─┬─ fork server
            └─ up ─┬─ fork server
                   └─ protect ─── fork server

A server ends with its parent.
"""

from __future__ import annotations

import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

from tests.support import ROOT
from tests.support.fork_linux import fork_sibling, is_supported, show_in_proc
from tests.support.forked_program import Program

TITLE = ["fork-server"]
_MAX_REQUEST_BYTES = 2**18
_MAX_DESCRIPTORS = 253  # SCM_MAX_FD
_READ_AT_START = ("PYTHONPATH", "PYTHONHOME", "PYTHONHASHSEED", "PYTHONIOENCODING", "PYTHONUTF8", "LD_PRELOAD")


def _fixed_attributes(environment: Mapping[str, str]) -> list[object]:
    """Return what a child of this thread should have, and what a fork can only inherit from its server."""
    if not is_supported():
        return []
    namespaces = [Path("/proc/thread-self/ns", kind).readlink() for kind in ("net", "mnt", "uts", "pid_for_children")]
    user = (os.getresuid(), os.getresgid())
    return [*namespaces, user, os.sched_getaffinity(0), *map(environment.get, _READ_AT_START)]


class ForkServer:
    """Connects a process to its fork server."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._environment = dict(os.environ)
        self._attributes = _fixed_attributes(os.environ)
        self._socket: socket.socket | None = None
        self._pid = 0

    def fork(self, program: Program, descriptors: Sequence[int]) -> int | None:
        """Start the program and return its process id. Return None if only a new interpreter can run it."""
        if _fixed_attributes(program.environment) != self._attributes:
            return None
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb") as answers:
            try:
                socket.send_fds(self._connection(), [pickle.dumps(program)], [writing, *descriptors])
            except ConnectionError:  # a test has killed the server
                return None
            finally:
                os.close(writing)
            if not (answer := answers.read()):
                return None
        pid, error = pickle.loads(answer)
        if error:
            os.waitpid(pid, 0)
            raise error
        return int(pid)

    def _connection(self) -> socket.socket:
        with self._lock:
            if self._socket is None:
                self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
                command = [sys.executable, "-c", f"from {__name__} import main; main()"]
                with theirs:
                    self._first = subprocess.Popen(command, stdin=theirs, cwd=ROOT, env=self._environment)
            return self._socket

    def use_present_environment(self) -> None:
        """Let the first server start with the variables of this moment, and not with those of some later test."""
        self._environment = dict(os.environ)

    def split_off(self) -> bool:
        """Copy this process as its server. Return True in the copy, whose standard input then has the requests."""
        self._attributes = _fixed_attributes(os.environ)
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._pid = os.fork()
            if not self._pid:
                self._socket.close()
                os.dup2(theirs.fileno(), 0)
        return not self._pid

    def end(self) -> None:
        """End the copy that `split_off` has made, so that no zombie remains."""
        with suppress(ChildProcessError):
            if self._pid and os.waitpid(self._pid, os.WNOHANG) == (0, 0):
                os.kill(self._pid, signal.SIGKILL)
                os.waitpid(self._pid, 0)


server = ForkServer()
_execve = os.execve


def _execve_without_server(*arguments: Any) -> NoReturn:
    server.end()
    _execve(*arguments)


def main() -> NoReturn:
    """Run the first server. All forked processes and their servers continue in this function."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a server is in its parent's process group
    sys.path[0] = str(ROOT)
    import_module("tests.support.forked_imports")
    os.execve = _execve_without_server
    while True:
        program, (answers, *received) = _serve()
        answers = program.move_aside(answers)
        error = _enter(program, received)
        if error or not server.split_off():
            break
    code = 1
    try:
        os.write(answers, pickle.dumps((os.getpid(), error)))
        os.close(answers)
        if not error:
            code = program.run()
            server.end()
    finally:
        os._exit(code)  # the interpreter's own end would copy and free the memory of all modules


def _serve() -> tuple[Program, list[int]]:
    """Fork a process for each request on the standard input. Only these processes return, each with its request."""
    _release_parents_resources()
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, *_ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
            if not request:
                os._exit(0)
            if not fork_sibling():
                return pickle.loads(request), descriptors
            for each in descriptors:
                os.close(each)


def _release_parents_resources() -> None:
    """Give up the name, the folder, the pipes and the locks that belong to the parent."""
    show_in_proc(TITLE, {})
    os.chdir("/")
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.dup2(null, 2)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


def _enter(program: Program, received: Sequence[int]) -> Exception | None:
    try:
        program.enter(received)
        if prepare := pickle.loads(program.prepare):
            prepare()
    except Exception as error:  # noqa: BLE001 - the requester raises it
        return error
    return None
