"""Creates temporary folders for a PostgreSQL that may run as another user than this process."""

from __future__ import annotations

import os
from tempfile import TemporaryDirectory
from typing import Final

_SHARED: Final = "/tmp"  # noqa: S108 - only the parent of a private folder


def folder_for_server(prefix: str) -> TemporaryDirectory[str]:
    """Create a folder whose parent every user can enter, and whose path is short enough for a socket.

    TMPDIR can be private or long, so it is used only where /tmp is read-only, as in most of our systemd units.
    """
    parent = _SHARED if os.access(_SHARED, os.W_OK) else None
    return TemporaryDirectory(prefix=prefix, dir=parent, ignore_cleanup_errors=True)
