"""Removes lock files that would keep PostgreSQL from starting after a crash.

PostgreSQL refuses to start while the process id in a lock file belongs to any process of its user. After a reboot that
is likely, because Threefold's services run as the same user. A killed postmaster counts too, as a zombie, until its
parent collects its exit code. PostgreSQL also refuses a lock file that a power cut left empty.

Backends that survived their postmaster still prevent a start: PostgreSQL finds them by their shared memory.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

from threefold.postgres.server.pid_file import PID_FILE, parse_pid_file


def remove_if_stale(lock: Path) -> None:
    """Delete a lock file of PostgreSQL, postmaster.pid or that of a socket, if it is certainly stale.

    In case of doubt the file stays, and PostgreSQL decides.
    """
    with suppress(OSError, ValueError, psutil.Error):
        content = lock.read_bytes()
        if _is_stale(lock, content) and lock.read_bytes() == content:
            lock.unlink()


def _is_stale(lock: Path, content: bytes) -> bool:
    """Decide whether a lock file is stale: empty since before the last boot, or naming a dead or unrelated process.

    A process is unrelated unless it is a PostgreSQL that works in the lock's data folder. Raises OSError or
    psutil.Error if the process does not exist or cannot be inspected.
    """
    if not content.strip(b"\0"):  # a server that starts now has an empty file for a moment
        return bool(lock.stat().st_mtime < psutil.boot_time())
    found = parse_pid_file(content)
    process = Path("/proc", str(found.pid))
    if not (process / "comm").read_bytes().startswith((b"postgres", b"postmaster")):
        return True
    if psutil.Process(found.pid).status() == psutil.STATUS_ZOMBIE:
        return True
    return not (process / "cwd").samefile(lock.parent if lock.name == PID_FILE else found.data_dir)
