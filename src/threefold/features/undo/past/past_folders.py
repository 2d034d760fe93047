"""The folders of past copies. Each has a new name, so that several commands can run at the same time."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.recover.folder.temporary_copy import TemporaryCopy

PREFIX: Final = "threefold-past-"
WORK_DIR_HINT: Final = "name another folder for the past copy in [records] work_dir"
_MAX_PATH_BYTES: Final = 60  # the path of a socket has at most 103
_SHUTDOWN_S: Final = 10.0


def create_folder(work_dir: Path) -> TemporaryCopy:
    """Create and lock a new folder for a past copy in ``work_dir``.

    Raises BadInput if the path is too long for a socket, and OSError.
    """
    work_dir = work_dir.resolve()
    if len(os.fsencode(work_dir)) > _MAX_PATH_BYTES:
        raise BadInput(f"{work_dir} is longer than {_MAX_PATH_BYTES} bytes, too long for a socket", hint=WORK_DIR_HINT)
    work_dir.mkdir(parents=True, exist_ok=True)
    while True:  # another process may take the new folder for abandoned
        if folder := _locked(Path(tempfile.mkdtemp(prefix=PREFIX, dir=work_dir))):
            return folder


def remove_abandoned(work_dir: Path) -> None:
    """Remove this user's past copies whose process has ended."""
    for path in work_dir.glob(f"{PREFIX}*"):
        with suppress(OSError, BadInput):
            if folder := _locked(path):
                folder.remove()


def _locked(path: Path) -> TemporaryCopy | None:
    """Lock a past copy's folder for this process and return it, or None if another process has or removed it."""
    folder = TemporaryCopy(path.parent, path.name, shutdown_s=_SHUTDOWN_S)
    return folder if folder.lock(WORK_DIR_HINT) else None
