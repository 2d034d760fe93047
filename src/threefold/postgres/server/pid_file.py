"""Reads postmaster.pid, in which a running PostgreSQL describes itself (src/include/utils/pidfile.h).

The server writes the lines one after another while it starts, and the file can outlive it. postmaster.py also checks
that the process exists. The lock file of a Unix socket has the same first lines.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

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
