"""Inspects this machine for the recovered server, with the permissions of the user that PostgreSQL runs as."""

from __future__ import annotations

import grp
import os
import subprocess
from pathlib import Path
from typing import Final

import psutil

from threefold.postgres.binaries import Account, Binaries
from threefold.recover.machine.offer import library_test
from threefold.recover.server_settings.local_settings import MachineChecks

_HUGE_PAGES: Final = Path("/sys/kernel/mm/hugepages")
_MEMINFO: Final = Path("/proc/meminfo")


def inspect_machine(binaries: Binaries, account: Account, data_dir: Path) -> MachineChecks:
    """Return the tests for whether PostgreSQL's user finds a file, folder, library or group on this machine."""
    return MachineChecks(
        # The data folder may not belong to PostgreSQL's user yet.
        readable=lambda path: (
            _has_permission(account, "-r", path) if path.startswith("/") else (data_dir / path).exists()
        ),
        writable=lambda path: Path(path).is_dir() and _has_permission(account, "-w", path),
        has_library=library_test(binaries),
        has_group=_has_group,
    )


def _has_group(name: str) -> bool:
    """Decide whether this machine has a group of this name; a number always counts as one."""
    try:
        return name.isdecimal() or bool(grp.getgrnam(name))
    except KeyError:
        return False


def existing_files(data_dir: Path) -> MachineChecks:
    """Return the tests of this machine that are possible without knowing PostgreSQL's programs and user.

    They only check that a path exists, and accept every library.
    """

    def exists(path: str) -> bool:
        """Decide whether a path exists; one that this process may not see counts as existing."""
        try:
            return (data_dir / path).exists()
        except PermissionError:  # PostgreSQL's user may have the permission
            return True

    return MachineChecks(readable=exists, writable=exists, has_library=lambda _: True)


def usable_for_sockets(folder: str, port: int, account: Account) -> bool:
    """Decide whether a server can create its socket for ``port`` in the folder.

    The folder must be writable for ``account``, and no running process may have the socket's lock file.
    """
    if folder.startswith("@"):  # Linux's abstract sockets need no folder
        return True
    lock = Path(folder, f".s.PGSQL.{port}.lock")
    try:
        if psutil.pid_exists(int(lock.read_text().split("\n", 1)[0])):
            return False
    except (OSError, ValueError):
        pass
    return Path(folder).is_dir() and _has_permission(account, "-w", folder)


def free_huge_bytes(page_size: str = "0") -> int:
    """Return how many bytes this machine has in free, unreserved huge pages of one size.

    ``page_size`` is in kB, like huge_page_size; "0" means the system's default.
    """
    size = page_size if page_size.isdigit() and page_size != "0" else _default_huge_kb()
    folder = _HUGE_PAGES / f"hugepages-{size}kB"
    try:
        free, reserved = (int((folder / f"{name}_hugepages").read_text()) for name in ("free", "resv"))
    except (OSError, ValueError):
        return 0
    return max(free - reserved, 0) * int(size) * 1024


def _default_huge_kb() -> str:
    """Return the system's default size of a huge page, in kB, or 2048 if it is unknown."""
    try:
        lines = _MEMINFO.read_text().splitlines()
    except OSError:
        return "2048"
    return next((line.split()[1] for line in lines if line.startswith("Hugepagesize:")), "2048")


def _has_permission(account: Account, right: str, path: str) -> bool:
    """Decide whether PostgreSQL's user may read (``-r``) or write (``-w``) a path.

    Root runs the test as ``account``. Any other user tests its own permissions.
    """
    if os.geteuid() != 0:
        return os.access(path, os.R_OK if right == "-r" else os.W_OK | os.X_OK)
    return subprocess.run(["/usr/bin/test", right, path], check=False, cwd="/", **account.popen()).returncode == 0
