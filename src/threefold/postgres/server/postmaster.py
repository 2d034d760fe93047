"""Finds the server that runs on a data folder, also where its process belongs to another user."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from threefold.postgres.server.pid_file import read_pid_file


@dataclass(frozen=True, slots=True)
class Postmaster:
    """``status``: starting, ready, standby or stopping. ``port``: empty at the very beginning."""

    pid: int
    port: str
    status: str


def postmaster_of(data_dir: Path) -> Postmaster | None:
    """Read postmaster.pid. None: no server runs, although the file may have outlived one."""
    with suppress(OSError, ValueError, psutil.Error):
        found = read_pid_file(data_dir)
        if _serves(psutil.Process(found.pid), data_dir):
            return Postmaster(found.pid, found.port, found.status or "starting")
    return None


def _serves(process: psutil.Process, data_dir: Path) -> bool:
    """A postmaster works in its data folder. Root in a container may not see that: it lacks CAP_SYS_PTRACE."""
    if process.status() == psutil.STATUS_ZOMBIE:
        return False
    try:
        return Path(process.cwd()) == data_dir.resolve()
    except psutil.AccessDenied:
        recorded = (data_dir / "postmaster.pid").stat()
        is_older = process.create_time() <= recorded.st_mtime + 2  # the process id was not given out again
        return is_older and process.name() in {"postgres", "postmaster"} and process.uids().real == recorded.st_uid
