"""Removes the System V segments that killed PostgreSQL servers leave behind.

Only a restart on the same data folder removes one, and the tests delete their folders. A whole run leaves some hundred,
and at the kernel's limit (`kernel.shmmni`, usually 4,096) no server on the machine starts.
"""

from __future__ import annotations

import subprocess
from contextlib import suppress
from pathlib import Path

import psutil

_SEGMENTS = Path("/proc/sysvipc/shm")
_POSTGRESQL_BYTES = 56  # the segment has only a header; the buffers are mapped


def left_segments(since: float) -> list[str]:
    """The ids of PostgreSQL's unused segments that ended processes have created from ``since`` on."""
    heading, *rows = (line.split() for line in _SEGMENTS.read_text().splitlines())
    segments = [dict(zip(heading, map(int, row), strict=True)) for row in rows]
    return [
        str(each["shmid"])
        for each in segments
        if (each["size"], each["nattch"]) == (_POSTGRESQL_BYTES, 0)
        and each["ctime"] >= int(since)
        and not psutil.pid_exists(each["cpid"])
    ]


def remove_left_segments(since: float) -> None:
    with suppress(FileNotFoundError):  # not Linux, or without ipcrm
        if ids := left_segments(since):
            subprocess.run(["ipcrm", *(f"--shmem-id={each}" for each in ids)], capture_output=True, check=False)
