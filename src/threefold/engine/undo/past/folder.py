"""The folder of a past copy. Its process holds a lock on it, so a folder without a lock was left by a killed one."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from threefold.kernel.errors import BadInput

PREFIX: Final = "threefold-past-"
WORK_DIR_HINT: Final = "name another folder for the past copy in [records] work_dir"
_MAX_PATH_BYTES: Final = 60  # the path of a socket has at most 103
_STOP_POLLS: Final = 1000
_POLL_S: Final = 0.01


class PastFolder:
    def __init__(self, path: Path) -> None:
        """Raises BlockingIOError if another process holds the folder."""
        self.path = path
        self.data = path / "data"
        self._lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            path.stat()  # its previous holder may have removed it
        except OSError:
            os.close(self._lock)
            raise

    @classmethod
    def create(cls, work_dir: Path) -> PastFolder:
        """Raises BadInput, OSError."""
        work_dir = work_dir.resolve()
        if len(os.fsencode(work_dir)) > _MAX_PATH_BYTES:
            raise BadInput(
                f"{work_dir} is longer than {_MAX_PATH_BYTES} bytes, too long for a socket", hint=WORK_DIR_HINT
            )
        work_dir.mkdir(parents=True, exist_ok=True)
        while True:
            path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=work_dir))
            with suppress(BlockingIOError, FileNotFoundError):  # another process took it for abandoned
                folder = cls(path)
                path.chmod(0o711)  # PostgreSQL may run as another user; everything inside is private
                return folder

    def remove(self) -> None:
        """Stop the server and delete the files."""
        self._stop_server()
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)

    def _stop_server(self) -> None:
        """An immediate shutdown frees the shared memory, which SIGKILL would not."""
        pid_file = self.data / "postmaster.pid"
        with suppress(OSError, ValueError, psutil.Error):
            process = psutil.Process(int(pid_file.read_text().partition("\n")[0]))
            if Path(process.cwd()) != self.data.resolve():  # process ids are reused
                return
            process.send_signal(signal.SIGQUIT)
            for _ in range(_STOP_POLLS):
                if process.status() == psutil.STATUS_ZOMBIE:
                    return
                with suppress(psutil.TimeoutExpired):
                    process.wait(_POLL_S)
            process.kill()


def remove_abandoned(work_dir: Path) -> None:
    """Remove this user's past copies whose process has ended."""
    for path in work_dir.glob(f"{PREFIX}*"):
        with suppress(OSError):
            if path.lstat().st_uid == os.geteuid():
                PastFolder(path).remove()
