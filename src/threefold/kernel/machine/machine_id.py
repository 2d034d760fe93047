"""Identifies the machine, so that a process id can be compared between processes."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Literal

_BOOT = Path("/proc/sys/kernel/random/boot_id")
_CONTAINER = Path("/run/systemd/container")  # systemd writes it when it boots in a container
_TIMES = Path("/proc/self/ns/time")
_PIDS = Path("/proc/self/ns/pid")


def this_machine() -> str:
    """Return a text that is equal for two processes if their process ids can be compared.

    It has the host name, the boot id and the PID namespace, which differs between containers. On systems other than
    Linux, it is the host name only.
    """
    try:
        return f"{socket.gethostname()} {_boot_id()} {_PIDS.stat().st_ino}"
    except OSError:
        return socket.gethostname()


def this_boot() -> str:
    """Return a text that is equal for two processes if their monotonic clocks can be compared, or "" if unknown."""
    try:
        namespace = _TIMES.stat().st_ino if _TIMES.exists() else 0
        return f"{_boot_id()} {namespace}"
    except OSError:
        return ""


def _boot_id() -> str:
    """Return a text that identifies this boot for all processes of the machine. Raises OSError.

    systemd-nspawn mounts a boot id of its own over the kernel's. A hardened unit mounts /proc again, and so sees
    another id than a shell. The moment of the container's boot is the same for both.
    """
    with suppress(OSError):
        if _CONTAINER.read_bytes().strip() == b"systemd-nspawn":
            return f"nspawn-{_CONTAINER.stat().st_mtime_ns}"
    return _BOOT.read_text().strip()


def pid_namespace() -> int:
    """Return the number of this process's PID namespace, or 0 if it is unknown.

    It differs between containers, also if they have one host name, and stays the same after a host's reboot.
    """
    try:
        return _PIDS.stat().st_ino
    except OSError:
        return 0


def process_state(machine: str, pid: int) -> Literal["ended", "suspended", ""]:
    """Tell whether a process has ended or is suspended. Returns "" if it runs, or if its state is unknown."""
    if machine != this_machine():
        return ""
    try:
        os.kill(pid, 0)
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except ProcessLookupError:
        return "ended"
    except OSError:  # another user's process, or no /proc: only the beacon's age counts
        return ""
    return "suspended" if state in {"T", "t"} else "ended" if state in {"Z", "X"} else ""
