"""Removes lock files that would keep PostgreSQL from starting after a crash.

PostgreSQL refuses to start while the process id in a lock file belongs to any process of its user. After a reboot that
is likely, because Threefold's services run as the same user. A killed postmaster counts too, as a zombie, until its
parent collects its exit code. PostgreSQL also refuses a lock file that a power cut left empty.

Backends that survived their postmaster must prevent a start. PostgreSQL finds them by the shared memory that
postmaster.pid names, so the file stays while that memory is in use.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from threefold.postgres.server.pid_file import PID_FILE, parse_pid_file

_SEGMENTS: Final = Path("/proc/sysvipc/shm")


def remove_if_stale(lock: Path) -> None:
    """Delete a lock file of PostgreSQL, postmaster.pid or that of a socket, if it is certainly stale.

    In case of doubt the file stays, and PostgreSQL decides.
    """
    with suppress(OSError, ValueError, psutil.Error):
        content = lock.read_bytes()
        if _is_stale(lock, content) and lock.read_bytes() == content:
            lock.unlink()


def _is_stale(lock: Path, content: bytes) -> bool:
    """Decide whether a lock file is stale: it is empty since before the last boot, or its server has ended.

    The server has ended if nothing uses its shared memory, and its process is a zombie, or is not a PostgreSQL that
    works in the lock's data folder. Raises OSError or psutil.Error if the process is gone or cannot be inspected.
    """
    if not content.strip(b"\0"):  # a server that starts now has an empty file for a moment
        return bool(lock.stat().st_mtime < psutil.boot_time())
    found = parse_pid_file(content)
    if _is_in_use(found.shared_memory):
        return False
    process = Path("/proc", str(found.pid))
    if not (process / "comm").read_bytes().startswith((b"postgres", b"postmaster")):
        return True
    if psutil.Process(found.pid).status() == psutil.STATUS_ZOMBIE:
        return True
    return not (process / "cwd").samefile(lock.parent if lock.name == PID_FILE else found.data_dir)


def _is_in_use(shared_memory: str) -> bool:
    """Decide whether a process is attached to the System V segment that a line of postmaster.pid names.

    The key has to match as well as the id, because after a reboot the id can belong to another program. PostgreSQL
    prints the key of 32 bits without a sign, and Linux with one.
    """
    if not shared_memory.strip():
        return False
    key, segment = map(int, shared_memory.split())
    names, *rows = (line.split() for line in _SEGMENTS.read_text().splitlines())
    listed = (dict(zip(names, map(int, row), strict=True)) for row in rows)
    return any(each["shmid"] == segment and (each["key"] - key) % 2**32 == 0 and each["nattch"] for each in listed)
