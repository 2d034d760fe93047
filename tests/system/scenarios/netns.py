"""Network namespaces for the hosts of the scenarios. They are also removed after a crash.

The name of a namespace contains the process id of the test run (``tf-{pid}-{host}``). Parallel runs are therefore
separate, and a later run can remove the namespaces of a killed one, whose process id is unused or belongs to another
program.

A process enters a namespace when it is created: from the thread that starts it (`inside`), or by itself (`join`).
It also gets a UTS namespace with the name of the host. With the same name, two hosts would be one machine for
``kernel/machine/machine_id.py``, and a waiting DRaaS server would search for the leader's process id among its own
processes.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.processes import has_ended

_NETNS_DIR = Path("/run/netns")
_CLONE_NEWNET = 0x40000000
_CLONE_NEWUTS = 0x04000000
_libc = ctypes.CDLL(None, use_errno=True)


def missing_requirement() -> str:
    """Returns why this machine cannot run namespaces and TUN devices, or "" if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not os.access("/dev/net/tun", os.W_OK):
        return "the links between the namespaces need /dev/net/tun"
    if subprocess.run(["ip", "-V"], capture_output=True, check=False).returncode:
        return "network namespaces need the `ip` command of iproute2"
    probe = f"tf-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", probe], capture_output=True, text=True, check=False)
    if made.returncode:
        return f"cannot create a network namespace: {made.stderr.strip()}"
    subprocess.run(["ip", "netns", "delete", probe], check=True)
    return ""


class Namespace:
    """The network of one host."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.name = f"tf-{os.getpid()}-{host}"
        ip("netns", "add", self.name)
        ip("-n", self.name, "link", "set", "lo", "up")

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Moves this thread, and the processes that it forks, to the host. The context must not contain an await."""
        with entered(self.name):
            before = os.open("/proc/thread-self/ns/uts", os.O_RDONLY)
            try:
                self._set_hostname()
                yield
            finally:
                _enter(before, _CLONE_NEWUTS)
                os.close(before)

    def join(self) -> None:
        """Moves this process to the host for the rest of its life. It must have only one thread."""
        with (_NETNS_DIR / self.name).open("rb") as namespace:
            _enter(namespace.fileno(), _CLONE_NEWNET)
        self._set_hostname()

    def _set_hostname(self) -> None:
        _check(_libc.unshare(_CLONE_NEWUTS))
        name = self.host.encode()
        _check(_libc.sethostname(name, len(name)))

    def processes(self) -> list[psutil.Process]:
        """Returns the processes of the host."""
        listed = subprocess.run(["ip", "netns", "pids", self.name], capture_output=True, text=True, check=False)
        found = []
        for pid in listed.stdout.split():
            with suppress(psutil.NoSuchProcess):
                found.append(psutil.Process(int(pid)))
        return found

    def kill(self) -> None:
        """Kills all processes of the host. They are stopped first, so that none can react to the end of another."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in self.processes():
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        # A process that was forked at this moment is found by the second search.
        left = self.processes()
        while left:
            for process in left:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(left, timeout=0.05)
            left = [each for each in self.processes() if not has_ended(each)]

    def close(self) -> None:
        self.kill()
        subprocess.run(["ip", "netns", "delete", self.name], capture_output=True, check=False)


@contextmanager
def entered(name: str) -> Iterator[None]:
    """Moves this thread, and what it opens and forks, to the network of a namespace."""
    there, before = os.open(_NETNS_DIR / name, os.O_RDONLY), os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        _enter(there, _CLONE_NEWNET)
        yield
    finally:
        _enter(before, _CLONE_NEWNET)
        os.close(there)
        os.close(before)


def remove_stale() -> None:
    """Removes the namespaces and processes of test runs that were killed."""
    for place in _NETNS_DIR.glob("tf-*-*"):
        pid = place.name.split("-")[1]
        if not pid.isdigit() or int(pid) == os.getpid() or _may_be_test_run(int(pid)):
            continue
        stale = Namespace.__new__(Namespace)
        stale.host, stale.name = place.name.split("-", 2)[2], place.name
        stale.close()


def _may_be_test_run(pid: int) -> bool:
    """Whether the process may be a test run. Start times are not compared, because the clock may have changed."""
    try:
        return any("python" in part for part in psutil.Process(pid).cmdline()[:2])
    except psutil.Error:
        return False


def ip(*arguments: str) -> None:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")


def _enter(file: int, kind: int) -> None:
    _check(_libc.setns(file, kind))


def _check(answer: int) -> None:
    if answer:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
