"""Imports a build of Threefold once, and forks a process for each call of launcher.py, on the caller's machine.

The launcher is the build's ``sys.executable``. So the children of a command are forked too, also in a released build.
The server ends when its standard input is closed.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import threading
import time
import traceback
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from typing import Any, NoReturn

CLOCK_AHEAD = Path("/run/clock-ahead")  # seconds; each machine has its own /run
_FIRST_SPARE_FILE = 512
_PYTHON = sys.executable
_ROOT = Path(__file__).parents[3]
_RESUME = f"import sys; sys.path.append({str(_ROOT)!r}); from tests.system.life.fork_server import resume; resume()"
_KEEP_THEIR_PROCESS = {"THREEFOLD_UP_RESIDENT", "THREEFOLD_CONSOLE_ASLEEP"}  # the variables that start those programs
_execve = os.execve
_utime = os.utime
_libc = ctypes.CDLL(None, use_errno=True)


def serve(launcher: str) -> None:
    sys.executable = launcher
    _import_build()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(f"{launcher}.socket")
    listener.listen()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    while select.select([listener, sys.stdin], [], [])[0] == [listener]:
        with listener.accept()[0] as caller:
            if not os.fork():
                listener.close()
                try:
                    _answer(caller)
                finally:
                    os._exit(0)


def _import_build() -> None:
    gc.disable()
    for module in walk_packages(import_module("threefold").__path__, "threefold."):
        if not module.name.endswith("__main__"):
            import_module(module.name)
    for name in (
        "uvicorn",
        "uvloop",
        "httpx",
        "httpcore",
        "anyio._backends._asyncio",
        "threefold_crm.plugin",
        "_strptime",
    ):
        import_module(name)
    import_module("threefold.kernel.version").version()  # asks git once
    import_module("tests.support.key_derivation").install()
    _use_machine_time()
    os.execve = _execve_in_place
    gc.freeze()  # otherwise the first full collection in each process copies all memory pages
    gc.enable()


def _execve_in_place(path: str, arguments: list[str], environment: dict[str, str]) -> NoReturn:
    """Lets a server that becomes a smaller program keep its children and its signals.

    The launcher would run that program in another process, so a real interpreter takes its place.
    """
    if path == sys.executable and not _KEEP_THEIR_PROCESS.isdisjoint(environment):
        _execve(_PYTHON, [_PYTHON, "-P", "-c", _RESUME, *arguments], environment)
    _execve(path, arguments, environment)


def resume() -> None:
    """Runs the command line that `_execve_in_place` has passed on. Its children are forked again."""
    _, sys.executable, *arguments = sys.argv
    _use_machine_time()
    sys.argv = arguments[arguments.index("-m") + 1 :]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _use_machine_time() -> None:
    import_module("threefold.kernel.clock").SystemClock.now = staticmethod(_machine_time)
    os.utime = _utime_on_machine
    os.supports_follow_symlinks.add(os.utime)  # shutil asks


def _machine_time() -> datetime:
    """Returns the time on this process's machine. No namespace has a wall clock of its own."""
    ahead_s = float(CLOCK_AHEAD.read_text()) if CLOCK_AHEAD.exists() else 0
    return datetime.now(UTC) + timedelta(seconds=ahead_s)


def _utime_on_machine(path: Any, times: tuple[float, float] | None = None, **options: Any) -> None:
    """Touches a file with the machine's time, because the guard shows in that way that it is alive."""
    if times is None and "ns" not in options and CLOCK_AHEAD.exists():
        times = (_machine_time().timestamp(),) * 2
    _utime(path, times, **options)


def _answer(caller: socket.socket) -> None:
    """Runs the caller's command in a child, because only a child can enter a namespace of process ids."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request, passed, _, _ = socket.recv_fds(caller, 2**17, 64)
    arguments, environment, numbers = marshal.loads(request)
    *namespaces, folder = passed[len(numbers) :]
    for namespace in namespaces:
        if _libc.setns(namespace, 0):
            raise OSError(ctypes.get_errno(), "cannot enter the machine")
    os.fchdir(folder)
    child = os.fork()
    if not child:
        caller.close()
        _keep_files(dict(zip(numbers, passed, strict=False)))
        _run(arguments, environment)
    for each in passed:
        os.close(each)
    caller.send(b"%d" % _exit_code(child, caller))


def _exit_code(child: int, caller: socket.socket) -> int:
    """Passes signals on until the child ends, and kills it if the caller was killed."""
    ended = os.pidfd_open(child)
    while ended not in select.select([ended, caller], [], [])[0]:
        received = caller.recv(1)
        os.kill(child, received[0] if received else signal.SIGKILL)
        if not received:
            break
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if code >= 0 else 128 - code


def _keep_files(files: dict[int, int]) -> None:
    """Gives each received file the number that it had in the caller, and closes all others."""
    spare = {number: fcntl.fcntl(file, fcntl.F_DUPFD, _FIRST_SPARE_FILE) for number, file in files.items()}
    os.closerange(0, _FIRST_SPARE_FILE)
    for number, file in spare.items():
        os.dup2(file, number)
        os.close(file)


def _run(arguments: list[str], environment: dict[str, str]) -> NoReturn:
    """Does what ``python -m MODULE ...`` would do."""
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    sys.argv = arguments[arguments.index("-m") + 1 :]
    if sys.argv[0] != "threefold":
        sys.modules.pop(sys.argv[0], None)
    code = 0
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        code = end.code or 0
    except BaseException:  # noqa: BLE001 - as the interpreter does
        traceback.print_exc()
        code = 1
    try:
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code if isinstance(code, int) else 1)


if __name__ == "__main__":
    serve(sys.argv[1])
