"""Shows the processes of a machine how the start of a server goes, because a server has no beacon until it works.

**Starting.** The mark of a DRaaS server is the name of an abstract Unix socket, which carries no data. It needs no
writable folder, and ends with its process.

**Failed.** The error with which a server has ended is in a small file, until a start succeeds or a person stops the
server. A service has that file in its RuntimeDirectory, which systemd keeps between restarts and removes at a stop. Any
other process has it in a folder of its system.

Both only word a message, so errors are ignored.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Final
from zlib import crc32

from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import owner_of
from threefold.kernel.disk.spare_files import SpareFiles
from threefold.kernel.errors import ThreefoldError
from threefold.protect.reports.start_failure import StartFailure

STARTED_AFTER_S: Final = 30.0  # a server that has run for so long is past the errors of a start
_RUN: Final = Path("/run")


class StartMarks:
    """The marks of the system whose settings are in ``folder``. Outside a service, failures go to ``state_dir``."""

    def __init__(self, folder: Path, system: str, state_dir: Path) -> None:
        self._key = f"{crc32(bytes(folder.resolve() / system)):08x}"
        self._socket_name = f"\0threefold-starting-{self._key}"
        self._state_dir = state_dir

    async def show_start(self, process: str, is_over: Callable[[], bool], clock: Clock) -> None:
        """Keep the mark of a starting DRaaS server until its start ``is_over``, and end an earlier failure."""
        forget_at = clock.monotonic() + STARTED_AFTER_S
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as mark:
            with suppress(OSError):  # another DRaaS server has the mark
                mark.bind(self._socket_name)
            while not is_over():
                await clock.sleep(1.0)
                if clock.monotonic() > forget_at:
                    self.forget_failure(process)
                    forget_at = inf
        self.forget_failure(process)

    def is_starting(self) -> bool:
        """Return whether a process of this machine has the mark of a starting DRaaS server."""
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return probe.connect_ex(self._socket_name) == 0
        return False

    @contextmanager
    def keeping_failure(self, process: str) -> Iterator[None]:
        """Save the error that ends the block. A block that ends without one removes the saved error."""
        try:
            yield
        except ThreefoldError as error:
            self._save(process, error.message, error.hint)
            raise
        except Exception as error:  # its text may contain a secret
            self._save(process, f"unexpected error: {type(error).__name__}", "see its log")
            raise
        self.forget_failure(process)

    def forget_failure(self, process: str = "*") -> None:
        """Remove the saved error of a server, or by default those of all."""
        for file in self._files(process):
            with suppress(OSError):
                file.unlink()

    def failures(self, clock: Clock) -> tuple[StartFailure, ...]:
        """Return the saved errors, the newest first."""
        found = []
        for file in self._files("*"):
            with suppress(OSError, ValueError, KeyError, TypeError):
                record = json.loads(file.read_bytes())
                age_s = max(clock.now().timestamp() - file.stat().st_mtime, 0.0)
                process, message, hint = (str(record[name]) for name in ("process", "message", "hint"))
                found.append(StartFailure(process=process, message=message, hint=hint, age_s=age_s))
        return tuple(sorted(found, key=lambda each: each.age_s))

    def _files(self, process: str) -> list[Path]:
        name = self._file_name(process)
        folders = dict.fromkeys([self._state_dir, *_matches(_RUN, "threefold*"), *_service_folder()])
        return [file for folder in folders for file in _matches(folder, name)]

    def _file_name(self, process: str) -> str:
        return f"failed-{self._key}-{process}.json"

    def _save(self, process: str, message: str, hint: str) -> None:
        folder = next(iter(_service_folder()), self._state_dir)
        text = json.dumps({"process": process, "message": message, "hint": hint})
        with suppress(OSError):
            if not folder.is_dir():
                folder.mkdir(mode=0o700)
                if os.geteuid() == 0 and (owner := owner_of(folder.parent)):
                    os.lchown(folder, *owner)
            SpareFiles(folder).replace(folder / self._file_name(process), text, durable=False)


def _service_folder() -> list[Path]:
    """Return the RuntimeDirectory of this process, if it belongs to one of Threefold's services."""
    folder = Path(os.environ.get("RUNTIME_DIRECTORY", ""))
    return [folder] if folder.name.startswith("threefold") else []


def _matches(folder: Path, pattern: str) -> list[Path]:
    """List the files of a folder that match, or none if this user may not look into it."""
    with suppress(OSError):
        return list(folder.glob(pattern))
    return []
