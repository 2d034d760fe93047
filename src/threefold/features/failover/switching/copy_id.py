"""Identifies the one data folder that a switch may promote, although several machines may have a folder at its path.

A random id is written to the folder's marker before ``promoting`` is proposed with it. Only one such step is decided,
and no restore copies a marker. Unlike the id of a machine, this one remains after a reboot, and in a new container.

Later, an upgrade or a recovery may replace that folder. So the agent compares its folder with the log.
"""

from __future__ import annotations

from pathlib import Path

from threefold.features.standby.standby_folder import editing_standby
from threefold.kernel.errors import Refused, Unavailable
from threefold.postgres.server.control import system_identifier_of
from threefold.protect.sites.switch_steps import Switch
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import read_marker


def mark_copy(data_dir: Path, switch: Switch, new_id: str) -> str:
    """Give the data folder an id for this switch, which the step ``promoting`` will name, and return the id.

    The id is the switch's number and ``new_id``, and is written to the folder's marker. An id from an earlier attempt
    at the same switch is kept, because the step that names it may still be decided.
    """
    prefix, found = f"{switch.number}-", _read_id(data_dir)
    if found.startswith(prefix):
        return found
    with disk_errors(data_dir), editing_standby(data_dir) as marker:
        marker.copy_id = prefix + new_id
    return prefix + new_id


def is_promoted_copy(data_dir: Path, switch: Switch) -> bool:
    """Tell whether ``data_dir`` is the data folder that the step ``promoting`` of ``switch`` names.

    The answer is also False if the marker is not readable, and for a switch of an earlier build, which names no folder.
    """
    return bool(switch.copy_id) and _read_id(data_dir) == switch.copy_id


def require_current(data_dir: Path, site: str, *, system: int, timeline: int) -> None:
    """Check that ``data_dir`` can be the primary of a log that ends in this ``system`` and ``timeline``.

    Raises Refused for a standby, another database system, an older timeline, or an isolated copy on a newer timeline.
    Raises Unavailable if the control file or pg_wal cannot be read.
    """
    hint = f"run this on the machine that serves {site}; if it is lost: threefold failover --to OTHER_SITE"
    found = system_identifier_of(data_dir)
    names = (path.name for path in (data_dir / "pg_wal").glob(f"{'[0-9A-F]' * 8}*"))  # segments and histories
    own = max((int(name[:8], 16) for name in names), default=0)
    if found is None or not own:
        raise Unavailable(f"cannot read the control file or pg_wal of {data_dir}", hint="check its disks and owner")
    if (data_dir / "standby.signal").exists():
        why = "it is a standby"
    elif found != system:
        why = "the log belongs to another database system"
        hint = f"after pg_upgrade: threefold upgrade accept; otherwise {hint}"
    elif own < timeline:
        why = f"it is on timeline {own}, and the site on {timeline}"
    elif own > timeline and read_marker(data_dir).isolated:
        why = "it is an isolated copy"
    else:
        return
    raise Refused(f"{site} is the active site, but {data_dir} is not the database that serves it: {why}", hint=hint)


def _read_id(data_dir: Path) -> str:
    """Return the id that a switch has written to the folder's marker, or "" if there is none or it is unreadable."""
    try:
        return read_marker(data_dir).copy_id
    except OSError:
        return ""
