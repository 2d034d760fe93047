"""Ensures that one guard runs for a folder and a system, and lets other processes start, find and stop it.

The running guard holds a lock file, which has its process id. The time of that file shows whether it is frozen.
"""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.disk.file_lock import is_locked_by, try_lock
from threefold.kernel.disk.spare_files import NO_ROOM, SpareFiles, overwrite
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.kernel.version import version
from threefold.protect.guard.folder import DETACHED, GuardFolder, hand_over

_POLL_S: Final = 0.05
_KILL_AFTER_S: Final = 3.0
_GIVE_UP_AFTER_S: Final = 10.0
_MAX_LOG_BYTES: Final = 2**20
_FROZEN_AFTER_S: Final = 15.0
# They belong to the caller's service, or are a person's secrets, which a process that stays for months must not keep.
_NOT_INHERITED: Final = frozenset(
    {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "JOURNAL_STREAM", "THREEFOLD_PASSPHRASE"}
)


async def take_lock(folder: GuardFolder, clock: Clock) -> int:
    """Become the only guard of this folder and system: stop a running guard, and take over its lock file.

    Returns the locked descriptor. Raises BadInput if the folder cannot be written, and Refused if the other guard does
    not end.
    """
    try:
        folder.create()
        lock = os.open(folder.lock, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise BadInput(
            f"cannot write to {folder.path}: {(error.strerror or 'unknown reason').lower()}",
            hint="the guard keeps its state there; name a folder that survives a restart in [system] guard_dir",
        ) from None
    hand_over(folder.lock)
    began = clock.monotonic()
    while not try_lock(lock):
        if clock.monotonic() - began > _GIVE_UP_AFTER_S:
            os.close(lock)
            raise Refused(
                f"another guard uses {folder.path}", hint="stop it; it may belong to another user or container"
            )
        _signal(folder, clock.monotonic() - began)
        await clock.sleep(_POLL_S)
    with suppress(OSError):  # a new file on a full disk
        overwrite(lock, f"{os.getpid()} {this_machine()}".encode())
        folder.keep_version(os.getpid(), version())
    SpareFiles(folder.path).refill()
    return lock


def is_running(folder: GuardFolder) -> bool:
    """Return whether a guard runs for this folder and system, which its lock shows."""
    try:
        lock = os.open(folder.lock, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        return not try_lock(lock, shared=True)
    finally:
        os.close(lock)


def running_pid(folder: GuardFolder) -> int | None:
    """Return the process id of the running guard, or None if none runs or it runs in another container."""
    with suppress(OSError, ValueError):
        pid, _, machine = folder.lock.read_text().partition(" ")
        # A guard on this machine may have seen another boot id or host name. The kernel still knows the lock's holder.
        is_here = machine == this_machine() or is_locked_by(folder.lock, int(pid))
        return int(pid) if is_here and is_running(folder) else None
    return None


def runs_this_version(folder: GuardFolder) -> bool:
    """Return whether a guard runs here, and is known to have the version of the calling process."""
    pid = running_pid(folder)
    return pid is not None and folder.has_version(pid, version())


async def stop_running(folder: GuardFolder, clock: Clock) -> bool:
    """Stop the running guard, also a frozen one, and wait for its end. Returns whether a guard has ended."""
    began, ran = clock.monotonic(), running_pid(folder) is not None
    while ran and is_running(folder):
        if clock.monotonic() - began > _GIVE_UP_AFTER_S:
            return False
        _signal(folder, clock.monotonic() - began)
        await clock.sleep(_POLL_S)
    return ran


def _signal(folder: GuardFolder, waited_s: float) -> None:
    """Send the running guard SIGTERM, or SIGKILL if ``waited_s`` is long, and SIGCONT in case it is stopped."""
    if (pid := running_pid(folder)) is not None:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL if waited_s > _KILL_AFTER_S else signal.SIGTERM)
            os.kill(pid, signal.SIGCONT)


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
        return silent_s > _FROZEN_AFTER_S and is_running(files)
    return False
