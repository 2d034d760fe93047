"""Identifies the one data folder that a switch may promote, although several machines may have a folder at its path.

A random id is written to the folder's marker before ``promoting`` is proposed with it. Only one such step is decided,
and no restore copies a marker. Unlike the id of a machine, this one remains after a reboot, and in a new container.

Later, an upgrade or a recovery may replace that folder. So a folder without the id is compared with the log.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from threefold.engine.failover.switching.steps import Switch
from threefold.engine.recover.destination import disk_errors, read_marker
from threefold.engine.standby.folder import update_marker
from threefold.kernel.errors import Refused
from threefold.postgres.server.control import system_identifier_of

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


def require_current(data_dir: Path, site: str, *, system: int, timeline: int, running: bool) -> None:
    """Raises Refused unless the folder can be the primary of a log that ends in this ``system`` and ``timeline``.

    A running server of another system is left to its operator, who may not have accepted an upgrade yet.
    """
    if (data_dir / "standby.signal").exists():
        why = "it is a standby"
    elif system_identifier_of(data_dir) != system:
        why = "" if running else "it belongs to another database system than the log"
    else:
        names = (path.name for path in (data_dir / "pg_wal").glob(f"{'[0-9A-F]' * 8}*"))  # segments and histories
        own = max((int(name[:8], 16) for name in names), default=1)
        why = f"it is on timeline {own}, and the log on {timeline}" if own < timeline else ""
    if why:
        raise Refused(
            f"{site} is the active site, but {data_dir} is not the database that serves it: {why}",
            hint=f"run this on the machine that serves {site}; if it is lost: threefold failover --to OTHER_SITE",
        )


def _read_id(data_dir: Path) -> str:
    try:
        return str((read_marker(data_dir) or {}).get(_KEY, ""))
    except OSError:
        return ""
