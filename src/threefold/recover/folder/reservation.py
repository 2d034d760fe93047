"""Keeps every other program from starting a server on a folder that is replayed, but may not be opened yet.

Two settings make a start fail (invariant 15), and the recovery's own server overrides them on its command line. The one
in postgresql.conf gives a clear message. The one in postgresql.auto.conf also stops a server whose postgresql.conf is
elsewhere, as on Debian. Both survive a crash.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from threefold.recover.conf_overrides import PROMOTED
from threefold.recover.folder.durable_writes import disk_errors, write_durably
from threefold.storage.vault.server_record import CONF

_AUTO_CONF: Final = "postgresql.auto.conf"
_NO_FOLDER: Final = "\ndata_directory = '/this recovery is unfinished: run threefold recover again'\n"
# PostgreSQL requires this setting to be less than max_connections, which cannot be higher than this value.
_NO_CONNECTIONS: Final = "\nsuperuser_reserved_connections = 262143  # this recovery is unfinished\n"
# The promotion replaces postgresql.auto.conf by the second file.
_LOCKS: Final = {_AUTO_CONF: _NO_CONNECTIONS, PROMOTED: _NO_CONNECTIONS, CONF: _NO_FOLDER}


def reserve(data_dir: Path) -> dict[str, str]:
    """Add lines to the folder's settings files that make every start of PostgreSQL fail.

    Returns the settings for the command line with which the caller's own server can start all the same.
    """
    for name, line in _LOCKS.items():
        _write(data_dir / name, line, present=True)
    return {"data_directory": str(data_dir), "superuser_reserved_connections": "0"}


def end_reservation(data_dir: Path) -> None:
    """Remove the lines that `reserve` has added, so that any program can start a server on the folder."""
    for name, line in reversed(_LOCKS.items()):
        _write(data_dir / name, line, present=False)


def is_reserved(data_dir: Path) -> bool:
    """Decide whether the folder still has the lines of `reserve`, which stop other programs from starting it.

    Its recovery or promotion is then unfinished, and no application has written to it.
    """
    try:
        return _NO_CONNECTIONS in (data_dir / _AUTO_CONF).read_text(errors="surrogateescape")
    except OSError:
        return False


def _write(file: Path, line: str, *, present: bool) -> None:
    """Append ``line`` to a settings file, or remove it if ``present`` is false. A missing file stays missing."""
    with disk_errors(file):
        if file.exists():
            write_durably(file, file.read_text(errors="surrogateescape").replace(line, "") + line * present)
