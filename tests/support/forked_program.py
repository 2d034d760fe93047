"""Does in a forked process what exec and the start and end of a new interpreter would do."""

from __future__ import annotations

import atexit
import fcntl
import io
import os
import resource
import runpy
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType

from tests.support.fork_linux import show_in_proc
from tests.support.waiting import delay_thread

_LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS)
_SIGNALS = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
_PYTHONS_HANDLERS = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGPIPE: signal.SIG_IGN,
    signal.SIGXFSZ: signal.SIG_IGN,
}


def _umask() -> int:
    """Read the umask without changing it, which would affect other threads."""
    return int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)


@dataclass(frozen=True)
class Program:
    """Describes a process to start. The defaults are what it inherits from the thread that creates this object."""

    command: list[str]
    environment: dict[str, str]
    cwd: Path
    descriptors: list[int]  # their numbers in the new process
    group: int | None  # as for setpgid(2); None starts a new session
    prepare: bytes  # a pickled function or None, so that only the new process imports its module
    umask: int = field(default_factory=_umask)
    blocked: set[int] = field(default_factory=lambda: set(signal.pthread_sigmask(signal.SIG_BLOCK, ())))
    limits: dict[int, tuple[int, int]] = field(
        default_factory=lambda: {kind: resource.getrlimit(kind) for kind in _LIMITS}
    )

    def enter(self, received: Sequence[int]) -> None:
        """Give this process the program's attributes. ``received`` has the files for ``descriptors``, in that order."""
        if self.group is None:
            os.setsid()
        else:
            os.setpgid(0, self.group)
        for kind, limit in self.limits.items():
            resource.setrlimit(kind, limit)
        moved = [self.move_aside(each) for each in received]
        for source, number in zip(moved, self.descriptors, strict=True):
            os.dup2(source, number)
            os.close(source)
        os.umask(self.umask)
        os.chdir(self.cwd)
        os.environ.clear()
        os.environ.update(self.environment)
        time.tzset()
        tempfile.tempdir = None
        show_in_proc(self.command, self.environment)

    def move_aside(self, descriptor: int) -> int:
        """Give an open file a number that the program does not expect for another one, and return that."""
        moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(self.descriptors) + 1)
        os.close(descriptor)
        return moved

    def run(self) -> int:
        """Run the program, wait for its threads, call its exit handlers, and return its exit code."""
        _open_streams()
        for number in _SIGNALS:
            signal.signal(number, _PYTHONS_HANDLERS.get(number, signal.SIG_DFL))
        if "COVERAGE_PROCESS_CONFIG" in os.environ:
            threading.Thread(target=_save_coverage, daemon=True).start()
        code = self._exit_code()
        threading._shutdown()
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        return code

    def _exit_code(self) -> int:
        try:
            signal.pthread_sigmask(signal.SIG_SETMASK, self.blocked)
            _interpret(*without_flags(self.command))
        except SystemExit as end:
            if isinstance(end.code, int | None):
                return end.code or 0
            sys.stderr.write(f"{end.code}\n")
            return 1
        except BaseException:  # noqa: BLE001 - printed
            sys.excepthook(*sys.exc_info())
            return 1
        return 0


def without_flags(command: Sequence[str]) -> Sequence[str]:
    """Return the interpreter's arguments without -P: a fork never imports from its working directory."""
    return command[2:] if command[1] == "-P" else command[1:]


def _interpret(first: str, *rest: str) -> None:
    main = sys.modules["__main__"] = ModuleType("__main__")
    if first == "-m":
        sys.argv = list(rest)
        if not hasattr(sys.modules.get(rest[0]), "__path__"):
            sys.modules.pop(rest[0], None)  # runpy warns about a module that is imported already
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    elif first == "-c":
        sys.argv = ["-c", *rest[1:]]
        exec(compile(rest[0], "<string>", "exec"), vars(main))
    else:
        sys.argv = [first, *rest]
        runpy.run_path(first, run_name="__main__")


def _open_streams() -> None:
    """Replace the standard streams, which remember properties of the fork server's files."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        unbuffered = bool(number and os.environ.get("PYTHONUNBUFFERED"))
        file = os.fdopen(number, "wb" if number else "rb", 0 if unbuffered else -1, closefd=False)
        by_line = name == "stderr" or file.isatty()
        stream = io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _save_coverage() -> None:
    """Save the measurements of `make coverage` every second, because most processes are killed."""
    while measuring := sys.modules["coverage"].Coverage.current():
        delay_thread(1)
        measuring.get_data()
