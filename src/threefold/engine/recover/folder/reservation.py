"""Keeps every other program from starting a server on a folder that is replayed, but may not be opened yet.

A line in postgresql.conf names a data directory that does not exist, so pg_ctl, a service and Patroni fail to start the
server (invariant 15). The recovery's own server overrides the line on its command line. The line survives a crash.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from threefold.engine.recover.folder.destination import disk_errors, write_durably
from threefold.storage.vault.server_record import CONF

_LINE: Final = "\ndata_directory = '/this recovery is unfinished: run threefold recover again'\n"


def reserve(data_dir: Path) -> dict[str, str]:
    """Reserve the folder. Returns the settings with which the caller's own server can start."""
    with disk_errors(data_dir):
        write_durably(data_dir / CONF, _without_line(data_dir) + _LINE)
    return {"data_directory": str(data_dir)}


def end_reservation(data_dir: Path) -> None:
    with disk_errors(data_dir):
        write_durably(data_dir / CONF, _without_line(data_dir))


def is_reserved(data_dir: Path) -> bool:
    """Whether the folder is reserved. No client has then reached a server on it since its restore."""
    try:
        return _LINE in (data_dir / CONF).read_text(errors="surrogateescape")
    except OSError:
        return False


def _without_line(data_dir: Path) -> str:
    return (data_dir / CONF).read_text(errors="surrogateescape").replace(_LINE, "")
