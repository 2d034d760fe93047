"""Identifies the one data folder that a switch may promote, although several machines may have a folder at its path.

A random id is written to the folder's marker before ``promoting`` is proposed with it. Only one such step is decided,
and no restore copies a marker. Unlike the id of a machine, this one remains after a reboot, and in a new container.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from threefold.engine.failover.switching.steps import Switch
from threefold.engine.recover.destination import disk_errors, read_marker
from threefold.engine.standby.folder import update_marker

_KEY: Final = "copy_id"


def mark_copy(data_dir: Path, switch: Switch, new_id: str) -> str:
    """The folder's id in this switch. An earlier one is kept, because the step that names it may still be decided."""
    prefix, found = f"{switch.number}-", _read_id(data_dir)
    if found.startswith(prefix):
        return found
    with disk_errors(data_dir):
        update_marker(data_dir, **{_KEY: prefix + new_id})
    return prefix + new_id


def is_promoted_copy(data_dir: Path, switch: Switch) -> bool:
    """False also if the marker is not readable, and for a switch of an earlier build, which names no folder."""
    return bool(switch.copy_id) and _read_id(data_dir) == switch.copy_id


def _read_id(data_dir: Path) -> str:
    try:
        return str((read_marker(data_dir) or {}).get(_KEY, ""))
    except OSError:
        return ""
