"""Keeps in a folder's marker which history its recovery has chosen (plan/histories.py)."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from threefold.recover.folder.marker import Marker, SavedHistory, read_marker
from threefold.recover.plan.histories import HistoryChoice


def interrupted_choice(folder: Path) -> HistoryChoice | None:
    """Return the history that an interrupted recovery in this folder has chosen, or None."""
    return saved_choice(folder) if _marker(folder).is_unfinished else None


def saved_choice(folder: Path) -> HistoryChoice | None:
    """Return the history that the last recovery in this folder has chosen, or None."""
    if saved := _marker(folder).history:
        return HistoryChoice(saved["number"], tuple(saved["boundaries"]), saved.get("fork", 0))
    return None


def has_history(folder: Path, number: int | None) -> bool:
    """Decide whether the folder's database is of the history with this number. None stands for any."""
    if number is None:
        return True
    saved = saved_choice(folder)
    return saved is not None and saved.number == number


def saved_history(choice: HistoryChoice) -> SavedHistory:
    """Return the marker's entry for this choice."""
    return SavedHistory(number=choice.number, boundaries=list(choice.boundaries), fork=choice.fork)


def _marker(folder: Path) -> Marker:
    """Return the folder's marker, or an empty one."""
    with suppress(OSError):  # the recovery's own checks report it
        return read_marker(folder)
    return Marker()
