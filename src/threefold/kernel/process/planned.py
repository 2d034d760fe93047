"""The marks by which a process learns that an interruption is planned, and so is no reason for an alert."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.process.stop_mark import POWER_OFF, STOP_MARK

_STALLED_S: Final = 600.0
_TURN_S: Final = 300.0


class SetUpMark:
    """A file in a system's folder whose time says when `threefold up` last made progress. Errors are ignored."""

    def __init__(self, folder: Path, clock: Clock) -> None:
        self._path = folder / local_files.SETTING_UP
        self._clock = clock

    def begin(self) -> None:
        """Say that the set-up begins."""
        with suppress(OSError):
            self._path.unlink(missing_ok=True)
            self._path.touch(exist_ok=False)

    def extend(self) -> None:
        """Record progress, if a set-up is in progress."""
        if self.holds():
            with suppress(OSError):
                os.utime(self._path, follow_symlinks=False)

    def remove(self) -> None:
        """Say that the set-up has failed."""
        with suppress(OSError):
            self._path.unlink()

    def holds(self) -> bool:
        """Return whether the set-up has made progress within the last ten minutes."""
        return _is_recent(self._path, _STALLED_S, self._clock)


def handed_over(folder: Path) -> list[str]:
    """Return the servers of `threefold up` that the services take."""
    try:
        return (folder / local_files.HAND_OVER).read_text().split()
    except OSError:
        return []


def is_stop_planned(system: str, clock: Clock) -> bool:
    """Decide whether systemd stops this process for a restart or a reboot (host/systemd/units.py).

    The units of earlier releases create no mark, but take turns for a restart.
    """
    return _is_recent(Path(os.environ.get(STOP_MARK) or f"/run/threefold@{system}.turn"), _TURN_S, clock)


def is_powering_off(clock: Clock) -> bool:
    """Decide whether systemd stops this process to shut the machine down. Hypervisors restart a guest in this way."""
    return STOP_MARK in os.environ and _is_recent(Path(os.environ[STOP_MARK] + POWER_OFF), _TURN_S, clock)


def _is_recent(path: Path, limit_s: float, clock: Clock) -> bool:
    try:
        return abs(clock.now().timestamp() - path.stat().st_mtime) < limit_s
    except OSError:
        return False
