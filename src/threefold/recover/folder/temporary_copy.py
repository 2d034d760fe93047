"""The folder of a temporary PostgreSQL, for a drill or an undo: its lock, its processes and its removal.

The process that uses the folder holds a lock on it. So a folder that can be locked and has content was left by a
killed process, and the next one ends its server and deletes it.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput

_POLL_S: Final = 0.01
_KILL_S: Final = 5.0
_REMOVE_ATTEMPTS: Final = 5  # a cancelled restore may still write a file


class TemporaryCopy:
    """The folder of a temporary PostgreSQL server, which can be locked, and removed together with its processes.

    ``shutdown_s`` is the time for the server's immediate shutdown, which frees the shared memory; SIGKILL would not.
    ``mark`` names the environment variable that has the folder's path in each command that is started for this copy.
    """

    def __init__(
        self, work_dir: Path, name: str, *, shutdown_s: float, mark: str = "", data: Path | None = None
    ) -> None:
        """Refer to the folder ``name`` in ``work_dir``, without creating or locking it.

        ``data`` is the server's data folder, by default the subfolder "data".
        """
        self.path = work_dir.resolve() / name
        self.data = data.resolve() if data else self.path / "data"
        self._shutdown_s = shutdown_s
        self._mark = mark
        self._lock: int | None = None

    def lock(self, hint: str) -> bool:
        """Try to lock the existing folder for this process.

        Returns False if another process has the folder, or has removed it. Raises BadInput, with ``hint``, if it
        belongs to another user, and OSError.
        """
        lock = None
        try:
            lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            if os.fstat(lock).st_uid != os.geteuid():
                raise BadInput(f"{self.path} belongs to another user", hint=f"remove it, or {hint}")
            if not try_lock(lock):
                return False
            if not os.path.samestat(os.fstat(lock), self.path.lstat()):  # it was removed and created again
                return False
            os.fchmod(lock, 0o711)  # PostgreSQL may run as another user; everything inside is private
            self._lock = lock
            lock = None
            return True
        except FileNotFoundError:
            return False
        finally:
            if lock is not None:
                os.close(lock)

    def release(self) -> None:
        """Give up the lock on the folder, and remove the folder if it is empty."""
        if self._lock is not None:
            with suppress(OSError):
                self.path.rmdir()
            os.close(self._lock)
            self._lock = None

    def remove(self, keep: Collection[Path] = ()) -> bool:
        """End the copy's processes and delete its folder; return False if some files remain.

        If there are files to ``keep``, the folder and the lock stay too.
        """
        self.end_processes()
        left: list[Path] = []
        for _ in range(_REMOVE_ATTEMPTS):
            if not (left := [each for each in self.path.glob("*") if each not in keep]):
                break
            for each in left:
                shutil.rmtree(each, ignore_errors=True)
                with suppress(OSError):
                    each.unlink()
        if keep:
            return not left
        self.release()
        return not left and not self.path.exists()

    def end_processes(self) -> None:
        """End the copy's PostgreSQL server, and the commands that were started for it.

        The server first gets the signal for an immediate shutdown, and is killed if it is still there after
        ``shutdown_s``.
        """
        for number, limit_s in ((signal.SIGQUIT, self._shutdown_s), (signal.SIGKILL, _KILL_S)):
            found = self.processes()
            polls = round(limit_s / _POLL_S)
            if not found:
                return
            for process, is_command in found.items():
                with suppress(psutil.Error):
                    process.send_signal(signal.SIGKILL if is_command else number)
            for process in found:
                while polls and _is_running(process):
                    polls -= 1
                    with suppress(psutil.Error):
                        process.wait(_POLL_S)

    def processes(self) -> dict[psutil.Process, bool]:
        """Find the running processes of this copy, each with True for a command and False for PostgreSQL.

        A process without a terminal whose working directory is in the data folder counts as PostgreSQL's. A command is
        recognised by the variable ``mark`` in its environment.
        """
        found = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.pid == os.getpid() or not _is_running(process):
                    continue
                if Path(process.cwd()).is_relative_to(self.data) and process.terminal() is None:
                    found[process] = False
                elif self._mark and process.environ().get(self._mark) == str(self.path):
                    found[process] = True
        return found


def _is_running(process: psutil.Process) -> bool:
    """Decide whether a process still runs; a zombie counts as ended."""
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False
