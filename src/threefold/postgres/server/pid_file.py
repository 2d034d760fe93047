"""Reads postmaster.pid, in which a running PostgreSQL describes itself (src/include/utils/pidfile.h).

The server writes the lines one after another while it starts, and the file can outlive it.  The lock file of a Unix
socket has the same first lines.

`postmaster_of` also checks that the process exists. It finds the server that runs on a data folder, also where its
process belongs to another user.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

PID_FILE: Final = "postmaster.pid"
_LINES: Final = 8


@dataclass(frozen=True, slots=True)
class PidFile:
    """The lines of postmaster.pid. A line that the server has not written yet is empty."""

    pid: int
    data_dir: str
    started: str  # in seconds since 1970
    port: str
    socket_folder: str  # the server's first socket folder; also empty if it has no Unix socket
    listen_address: str  # the server's first address; also empty if it has no TCP port
    shared_memory: str  # the key and the id of its System V segment; a socket's lock file has none
    status: str  # starting, ready, standby or stopping


def read_pid_file(data_dir: Path) -> PidFile:
    """Read postmaster.pid in a data folder. Raises OSError, and ValueError if it has no process id yet."""
    return parse_pid_file((data_dir / PID_FILE).read_bytes())


def parse_pid_file(content: bytes) -> PidFile:
    """Split the content of postmaster.pid into its values. Raises ValueError unless it begins with a process id."""
    lines = [*content.decode(errors="surrogateescape").split("\n"), *[""] * _LINES]
    pid, data_dir, started, port, socket_folder, listen_address, shared_memory, status = lines[:_LINES]
    number = abs(int(pid))  # a server in single-user mode writes it with a minus sign
    return PidFile(
        number, data_dir, started.strip(), port.strip(), socket_folder, listen_address, shared_memory, status.strip()
    )


@dataclass(frozen=True, slots=True)
class Postmaster:
    """The main process of a running PostgreSQL server.

    ``status`` is starting, ready, standby or stopping. ``port`` is empty at the very beginning of a start.
    """

    pid: int
    port: str
    status: str


def postmaster_of(data_dir: Path) -> Postmaster | None:
    """Return the server that runs on a data folder, from postmaster.pid, or None if none runs.

    The file can outlive its server, so the process that it names is checked too.
    """
    with suppress(OSError, ValueError, psutil.Error):
        found = read_pid_file(data_dir)
        if _serves(psutil.Process(found.pid), data_dir):
            return Postmaster(found.pid, found.port, found.status or "starting")
    return None


def _serves(process: psutil.Process, data_dir: Path) -> bool:
    """Return whether ``process`` is the postmaster of ``data_dir``, and not another process with a reused id.

    A postmaster's working directory is its data folder. Where that is hidden, the process's age, name and user are
    compared with postmaster.pid instead. It can be hidden even from root, which lacks CAP_SYS_PTRACE in a container.
    """
    if process.status() == psutil.STATUS_ZOMBIE:
        return False
    try:
        return Path(process.cwd()) == data_dir.resolve()
    except psutil.AccessDenied:
        recorded = (data_dir / "postmaster.pid").stat()
        is_older = process.create_time() <= recorded.st_mtime + 2  # the process id was not given out again
        return is_older and process.name() in {"postgres", "postmaster"} and process.uids().real == recorded.st_uid
