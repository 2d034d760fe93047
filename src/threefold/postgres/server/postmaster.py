"""Finds the server that runs on a data folder, also where its process belongs to another user."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from threefold.postgres.server.pid_file import read_pid_file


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
