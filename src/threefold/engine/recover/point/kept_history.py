"""Reads from a folder's marker which history its recovery has chosen (plan/histories.py)."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from threefold.engine.recover.folder.destination import read_marker
from threefold.engine.recover.plan.histories import HistoryChoice


def interrupted_choice(folder: Path) -> HistoryChoice | None:
    """Return the history that an interrupted recovery in this folder has chosen, or None."""
    return saved_choice(folder) if _marker(folder).get("finished") is False else None


def saved_choice(folder: Path) -> HistoryChoice | None:
    """Return the history that the last recovery in this folder has chosen, or None."""
    if saved := _marker(folder).get("history"):
        return HistoryChoice(saved["number"], tuple(saved["boundaries"]), saved.get("fork", 0))
    return None


def has_history(folder: Path, number: int | None) -> bool:
    """Decide whether the folder's database is of the history with this number. None stands for any."""
    return number is None or number == _marker(folder).get("history", {}).get("number")


def _marker(folder: Path) -> dict[str, Any]:
    """Return the folder's marker, or an empty one."""
    with suppress(OSError):  # the recovery's own checks report it
        return dict(read_marker(folder) or {})
    return {}
