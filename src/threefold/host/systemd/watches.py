"""Decides how many inotify watches the unit of a files agent allows."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.health.requirements.files_survey import survey
from threefold.kernel.clock import SystemClock
from threefold.protect.files.watching.watch_limit import advised_watches

_MIN_WATCHES: Final = 2**20  # a new set has no folders yet; this is enough for 150,000 attachments of Zammad
_COUNT_S: Final = 5.0


def wanted_watches(roots: Iterable[Path]) -> int:
    """The limit for the sets at these paths, with room for growth; 0 without a set. Blocks."""
    counts = list(map(_folders, roots))
    return max(advised_watches(sum(counts)), _MIN_WATCHES) if counts else 0


def _folders(root: Path) -> int:
    """Count the folders. If that takes too long, the number of inodes in use is an upper bound."""
    clock = SystemClock()
    until = clock.monotonic() + _COUNT_S
    with suppress(OSError):
        found, disk = survey(root, lambda _: False, lambda: clock.monotonic() < until), os.statvfs(root)
        return found.folders if found.complete else max(found.folders, disk.f_files - disk.f_ffree)
    return 0
