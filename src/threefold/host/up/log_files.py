"""Limits the size of the log files of `threefold up`: those in ``log/``, the guard's, and those of a warm standby.

A full log is copied to ``NAME.1`` and emptied, as with `copytruncate` of logrotate. Its writer has opened it for
appending, and needs no signal. Lines that are written at the end of the copy can be lost.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.host.up.shutdown import switched_agents
from threefold.kernel import local_files
from threefold.kernel.clock import Clock

MAX_LOG_BYTES: Final = 10 * 2**20
_CHECK_INTERVAL_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class LogPlaces:
    """Where the logs of a folder are. ``data_dirs`` are those of its sites, and ``standby`` that of a warm standby."""

    folder: Path
    guard_log: Path
    data_dirs: list[Path]
    standby: Path | None

    def files(self) -> list[Path]:
        """List the logs in log/, the guard's, and those of the recovery site: its PostgreSQL and its agents."""
        found = [*(self.folder / local_files.LOGS).glob("*.log"), self.guard_log]
        if standby := self.standby:
            found += [standby.with_name(standby.name + suffix) for suffix in (".log", ".agent.log")]
        return [*found, *(lock.with_suffix(".log") for lock in switched_agents(*self.data_dirs))]


async def limit_logs(files: Callable[[], Iterable[Path]], clock: Clock) -> None:
    """Rotate each of the ``files`` when it is full, until cancelled."""
    while True:
        await clock.sleep(_CHECK_INTERVAL_S)
        await asyncio.to_thread(_rotate_all, files)


def _rotate_all(files: Callable[[], Iterable[Path]]) -> None:
    for file in files():
        with suppress(OSError):  # it is missing, or belongs to another user
            rotate_if_full(file)


def rotate_if_full(file: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
    """Keep the last ``max_bytes`` of a larger log in ``NAME.1``, and empty it. Raises OSError.

    PostgreSQL's user can own the folder, so links are not followed. On a full disk, the log is emptied without a copy.
    """
    if file.lstat().st_size <= max_bytes:
        return
    with os.fdopen(os.open(file, os.O_RDWR | os.O_NOFOLLOW), "r+b") as log:
        earlier = file.with_name(f"{file.name}.1")
        earlier.unlink(missing_ok=True)
        # Only the owner may read it: PostgreSQL logs personal data, such as the key values in errors.
        with suppress(OSError), os.fdopen(os.open(earlier, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as copy:
            log.seek(-max_bytes, os.SEEK_END)
            copy.write(log.read())
        log.truncate(0)
