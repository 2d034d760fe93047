"""Starts a guard in the background, and finds out whether it is frozen."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.spare_files import NO_ROOM
from threefold.kernel.errors import BadInput
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.protect.guard import process_lock
from threefold.protect.guard.folder import DETACHED, GuardFolder, hand_over

_MAX_LOG_BYTES: Final = 2**20
_FROZEN_AFTER_S: Final = 15.0
# They belong to the caller's service, or are a person's secrets, which a process that stays for months must not keep.
_NOT_INHERITED: Final = frozenset(
    {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "JOURNAL_STREAM", "THREEFOLD_PASSPHRASE"}
)


def start_guard(files: GuardFolder, config: Path) -> int:
    """Start a guard that survives this process and its terminal, and return its process id. Raises BadInput.

    It replaces a running one. Without a limit in the settings, it ends when the protection is back.
    """
    environment = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED} | {DETACHED: "1"}
    try:
        files.create()
        with _open_log(files.log) as log:
            command = python_command("threefold", "guard", "--config", str(config.absolute()))
            child = start_child(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
                cwd="/",
            )
    except OSError as error:
        raise BadInput(
            f"cannot start the guard in {files.path}: {(error.strerror or 'unknown reason').lower()}",
            hint="run this as the user of Threefold's processes, or name another folder in [system] guard_dir",
        ) from None
    in_own_thread(child.wait)  # a caller that stays must not keep a zombie
    return child.pid


def _open_log(log: Path) -> BinaryIO:
    """Open the guard's log, and begin a new one if it is large. Without room for one, the output is discarded."""
    try:
        with suppress(FileNotFoundError):
            if log.stat().st_size > _MAX_LOG_BYTES:
                log.replace(log.with_name(f"{log.name}.1"))
        file = log.open("ab")
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        return Path(os.devnull).open("ab")
    hand_over(log)
    return file


def guard_is_frozen(files: GuardFolder) -> bool:
    """Whether a guard runs, but has not looked at the primary for a while."""
    with suppress(OSError):
        silent_s = SystemClock().now().timestamp() - files.lock.stat().st_mtime
        return silent_s > _FROZEN_AFTER_S and process_lock.is_running(files)
    return False
