"""Remembers the uploads that had never returned at a recovery, so that later checks accept their rows.

A recovery writes nothing to the stores. So it leaves its list next to the settings, and the files agent copies that
list into the set's journal. Drills and later recoveries find it there, on any machine. A path is excused only
until a file is stored there (storage/files/unsaved_uploads.py).
"""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from threefold.kernel.disk.atomic_file import owner_of, replace_file


class LackCause(StrEnum):
    """Why a recovered row lacks its file. The values appear in JSON."""

    NEVER_RETURNED = "never-returned"  # its save still waited for the files agent, so nothing is lost
    UNPROTECTED = "unprotected"  # its save did not wait for the file
    MISSING_BEFORE = "missing-before"  # the old server's folder lacked the file too
    NOT_IN_SET = "not-in-set"  # its path is excluded, or leads out of the set
    UNKNOWN = "unknown"


Lacking = Collection[str]  # the uploads that never returned, by their paths in the set as people read them


def lacking_file(folder: Path, system: str, name: str) -> Path:
    """Return the path of the list for the set ``name``. ``folder`` is the folder of the settings."""
    return folder.absolute() / f".{system}.{name}.lacking"


def write_lacking(file: Path, lacking: Lacking) -> None:
    """Replace the list. Only the folder's owner may read it, because a name can identify a customer. Raises OSError."""
    if lacking:
        replace_file(file, json.dumps(sorted(lacking)), mode=0o600, owner=owner_of(file.parent), requires_owner=False)
    else:
        file.unlink(missing_ok=True)


def read_lacking(file: Path | None) -> frozenset[str]:
    """Read the list that a recovery on this machine has left. An absent or invalid file gives an empty list."""
    with suppress(OSError, ValueError, TypeError):
        return frozenset(map(str, json.loads(file.read_bytes()) if file else ()))
    return frozenset()
