"""Raises the limit on open files. The usual soft limit, 1024, is too low for the connections of a hundred systems."""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Final

_WANTED: Final = 65536


def raise_open_file_limit() -> None:
    """Raise this process's soft limit on open files to 65536, or as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _WANTED if hard == resource.RLIM_INFINITY else min(_WANTED, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS has a lower limit than it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
