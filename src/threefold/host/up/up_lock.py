"""Ensures that only one `threefold up` runs for a folder, and that its servers end with it.

``up.lock`` is locked while `up` runs, and contains its process id. A watcher, which is a small separate process, holds
the same lock. When `up` is killed, the watcher stops the servers, and only then releases the lock.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, cast

from threefold.kernel import local_files
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.disk.spare_files import overwrite
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.process.child_process import python_command, start_child

AS_SERVICE: Final = "THREEFOLD_UP_IS_SERVICE"  # set in the unit that runs `up`
OWN_GUARD: Final = "THREEFOLD_UP_GUARD"  # "0": a service or a container runs the guard, so `up` starts none
# A shell waits for the end of its input with a fraction of Python's memory.
_AFTER_END_OF_INPUT: Final = ("/bin/sh", "-c", 'read -r line; exec "$@"', "sh")


def up_is_service() -> bool:
    """Decide whether this process is the `up` of a systemd unit, for a folder with its own primary."""
    return AS_SERVICE in os.environ


@dataclass(frozen=True, slots=True)
class LockHolder:
    """The contents of the lock file."""

    pid: int | None = None
    standby: Path | None = None  # data folder of the PostgreSQL that keeps running when the standby's agent ends
    hands_over: bool = False  # it follows each request of hand_over.py, unlike an `up` of an earlier release


@dataclass(frozen=True, slots=True)
class HeldLock:
    """The descriptors of the lock and of the watcher's input, and the watcher's process id."""

    lock: int
    watcher_input: int
    watcher: int

    def dismiss_watcher(self) -> None:
        """End the watcher, when all servers have ended."""
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(self.watcher, signal.SIGKILL)
            os.waitpid(self.watcher, 0)

    def note_clean_end(self) -> None:
        """Remove the holder from the lock file, which keeps its block for a start on a full disk."""
        _write(self.lock, b"\n")


@contextmanager
def hold_up_lock(folder: Path, standby: Path | None) -> Iterator[HeldLock]:
    """Hold the lock. Raises Refused if another `up` runs, BadInput if the folder is not writable."""
    try:
        lock = os.open(folder / local_files.UP_LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise BadInput(
            f"cannot write to {folder}: {(error.strerror or 'unknown reason').lower()}",
            hint="`threefold up` keeps its data there: check the owner and the permissions of the folder",
        ) from None
    try:
        if not try_lock(lock):
            pid = read_holder(folder).pid
            raise Refused(
                f"`threefold up` is already running for {folder}" + (f", as process {pid}" if pid else ""),
                hint=f"to stop it: threefold down {shlex.quote(str(folder))}",
            )
        holder = {"pid": os.getpid(), "standby": str(standby) if standby else None, "hands_over": True}
        _write(lock, json.dumps(holder).encode())
        with _watched(folder, lock) as held:
            yield held
        held.note_clean_end()
    finally:
        os.close(lock)


def _write(lock: int, content: bytes) -> None:
    """Write the lock file. A full disk is no reason to stop: the lock works without its content."""
    with suppress(OSError):
        overwrite(lock, content)


@contextmanager
def _watched(folder: Path, lock: int) -> Iterator[HeldLock]:
    watcher = start_child(
        (*_AFTER_END_OF_INPUT, *python_command("threefold.supervisor.watcher", str(folder))),
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        pass_fds=(lock,),
        cwd="/",
    )
    with watcher:
        held = HeldLock(lock, cast("IO[bytes]", watcher.stdin).fileno(), watcher.pid)
        try:
            yield held
        finally:
            held.dismiss_watcher()


def read_holder(folder: Path) -> LockHolder:
    """Read the lock file. The result is empty if `up` ended cleanly or never ran."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        found = json.loads((folder / local_files.UP_LOCK).read_text())
        standby = Path(found["standby"]) if found["standby"] else None
        return LockHolder(int(found["pid"]), standby, bool(found.get("hands_over")))
    return LockHolder()


def is_free(folder: Path) -> bool:
    """Whether neither `threefold up` nor its watcher runs."""
    try:
        lock = os.open(folder / local_files.UP_LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return True
    try:
        return try_lock(lock)
    finally:
        os.close(lock)
