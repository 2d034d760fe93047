"""The folder of a drill: its lock, the record for the case that the drill is killed, and the clean-up.

Each system and user has one folder name, and the drill holds a lock on the folder. So a folder that can be locked and
has content was left by a killed drill.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from pydantic import TypeAdapter

from threefold.engine.recover.destination import write_durably
from threefold.kernel.errors import BadInput, Refused
from threefold.operations.drill.result import Check, DrillResult

WORK_DIR_HINT: Final = "name another folder in [drill] work_dir"
MARK: Final = "THREEFOLD_DRILL"  # in the environment of each command that a drill starts
_MAX_PATH_BYTES: Final = 85  # the path of a socket has at most 103
_POLL_S: Final = 0.01
_SHUTDOWN_POLLS: Final = 70
_KILL_POLLS: Final = 500
_REMOVE_ATTEMPTS: Final = 5  # a cancelled restore may still write a file


def already_running() -> Refused:
    return Refused("another drill of this system is running", hint="wait for its end; `threefold drill list` shows it")


class Workspace:
    def __init__(self, work_dir: Path, system: str) -> None:
        self.path = work_dir.resolve() / f"threefold-drill-{system}-{os.geteuid()}"
        self.data = self.path / "data"
        self.sockets = self.path / "run"
        self._record = self.path / "drill.json"
        self._lock: int | None = None

    def claim(self) -> None:
        """Create and lock the folder. Raises Refused if another drill has it, BadInput."""
        if len(os.fsencode(self.path)) > _MAX_PATH_BYTES or {",", '"'} & set(str(self.path)):
            raise BadInput(
                f"{self.path.parent} cannot hold a socket: its path is too long, or has a comma or a quote",
                hint=WORK_DIR_HINT,
            )
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        except OSError as error:
            raise BadInput(f"cannot create {self.path}: {error.strerror}", hint=WORK_DIR_HINT) from None
        try:
            if os.fstat(lock).st_uid != os.geteuid():
                raise BadInput(f"{self.path} belongs to another user", hint=f"remove it, or {WORK_DIR_HINT}")
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.path.chmod(0o711)  # PostgreSQL may run as another user; everything inside is private
            except (BlockingIOError, FileNotFoundError):
                raise already_running() from None
        except BaseException:
            os.close(lock)
            raise
        self._lock = lock

    def release(self) -> None:
        """Give up the lock. An empty folder is removed."""
        if self._lock is not None:
            with suppress(OSError):
                self.path.rmdir()
            os.close(self._lock)
            self._lock = None

    def record(self, result: DrillResult) -> None:
        """Save the result that applies if this process is killed now."""
        write_durably(self._record, TypeAdapter(DrillResult).dump_json(result).decode())

    def recorded(self) -> DrillResult | None:
        try:
            return TypeAdapter(DrillResult).validate_json(self._record.read_bytes())
        except (OSError, ValueError):
            return None

    def forget(self) -> None:
        self._record.unlink(missing_ok=True)

    def size(self) -> int:
        total = 0
        for folder, _, names in os.walk(self.path):
            for name in names:
                with suppress(OSError):
                    total += Path(folder, name).lstat().st_size
        return total

    def end_processes(self) -> None:
        """End the copy and the commands. An immediate shutdown frees the shared memory, which SIGKILL would not."""
        for number, limit in ((signal.SIGQUIT, _SHUTDOWN_POLLS), (signal.SIGKILL, _KILL_POLLS)):
            found, polls = self._processes(), limit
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

    def clean(self, *, keep_record: bool = False) -> tuple[Check, ...]:
        """End the processes, delete the files, and check both."""
        self.end_processes()
        kept = {self._record} if keep_record else set()
        left: list[Path] = []
        for _ in range(_REMOVE_ATTEMPTS):
            if not (left := [each for each in self.path.glob("*") if each not in kept]):
                break
            for each in left:
                shutil.rmtree(each, ignore_errors=True)
                with suppress(OSError):
                    each.unlink()
        if not keep_record:
            self.release()
        running = ", ".join(str(each.pid) for each in self._processes())
        gone = not left and (keep_record or not self.path.exists())
        return (
            Check("No process is left", not running, f"still running: {running}" if running else "none was found"),
            Check("The copy is deleted", gone, f"{self.path} {'is removed' if gone else 'still has files'}"),
        )

    def _processes(self) -> dict[psutil.Process, bool]:
        """The drill's processes, and whether each is a command. Those of PostgreSQL work in the data folder."""
        found = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.pid == os.getpid() or not _is_running(process):
                    continue
                if Path(process.cwd()).is_relative_to(self.data) and process.terminal() is None:
                    found[process] = False
                elif process.environ().get(MARK) == str(self.path):
                    found[process] = True
        return found


def _is_running(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False
