"""Identifies the machine, so that a process id can be compared between processes."""

from __future__ import annotations

import socket
from pathlib import Path

_BOOT = Path("/proc/sys/kernel/random/boot_id")
_TIMES = Path("/proc/self/ns/time")
_PIDS = Path("/proc/self/ns/pid")


def this_machine() -> str:
    """Return a text that is equal for two processes if their process ids can be compared.

    It has the host name, the boot id and the PID namespace, which differs between containers. On systems other than
    Linux, it is the host name only.
    """
    try:
        return f"{socket.gethostname()} {_BOOT.read_text().strip()} {_PIDS.stat().st_ino}"
    except OSError:
        return socket.gethostname()


def this_boot() -> str:
    """Return a text that is equal for two processes if their monotonic clocks can be compared, or "" if unknown."""
    try:
        namespace = _TIMES.stat().st_ino if _TIMES.exists() else 0
        return f"{_BOOT.read_text().strip()} {namespace}"
    except OSError:
        return ""


def pid_namespace() -> int:
    """Return the number of this process's PID namespace, or 0 if it is unknown.

    It differs between containers, also if they have one host name, and stays the same after a host's reboot.
    """
    try:
        return _PIDS.stat().st_ino
    except OSError:
        return 0
