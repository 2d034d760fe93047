"""Reads from a standby's log whether it has replayed all of its WAL. A standby that is not open answers no queries."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_WAITING: Final = b"waiting for WAL to become available"  # once per wal_retrieve_retry_interval, never during a replay
_CONSISTENT: Final = b"consistent recovery state reached"
_MIN_WAITS: Final = 10  # the first one may precede the last WAL, and the postmaster needs a moment to open


class ReplayLog:
    """Watches the server log of a past copy for signs of how far its replay has come.

    Create it after the last WAL is written, because earlier waits for WAL do not count.
    """

    def __init__(self, path: Path) -> None:
        """Remember the current end of the server log at ``path``, so that only later lines count."""
        self._path = path
        self._start = path.stat().st_size

    def is_exhausted(self) -> bool:
        """Tell whether the server has replayed all WAL that it has, because it keeps logging that it waits for more."""
        with self._path.open("rb") as file:
            file.seek(self._start)
            return file.read().count(_WAITING) >= _MIN_WAITS

    def is_consistent(self) -> bool:
        """Tell whether the server has logged that its recovery has reached a consistent state."""
        return _CONSISTENT in self._path.read_bytes()
