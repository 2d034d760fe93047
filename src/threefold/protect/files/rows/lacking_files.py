"""Remembers the files that rows already lacked at a recovery, so that later checks do not blame the settings.

A recovery writes nothing to the stores. So it leaves its list next to the settings, and the files agent copies that
list into the set's journal. Drills and later recoveries find it there, on any machine.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from threefold.kernel.disk.atomic_file import owner_of, replace_file
from threefold.storage.files.choice import NO_LIMIT
from threefold.storage.files.set_objects import NoticeKind, SetNotice

LACKING_HINT: Final = (
    "they were already missing at a recovery, which named them: upload them again, or delete their rows"
)


class LackCause(StrEnum):
    """Why a recovered row lacks its file. The values are stored, and appear in JSON."""

    NEVER_RETURNED = "never-returned"  # its save still waited for the files agent, so nothing is lost
    UNPROTECTED = "unprotected"  # its save did not wait for the file
    MISSING_BEFORE = "missing-before"  # the old server's folder lacked the file too
    NOT_IN_SET = "not-in-set"  # its path is excluded, or leads out of the set
    UNKNOWN = "unknown"


Lacking = Mapping[str, str]  # the `LackCause` of each file, by its path in the set as people read it


def lacking_file(folder: Path, system: str, name: str) -> Path:
    """Return the path of the list for the set ``name``. ``folder`` is the folder of the settings."""
    return folder.absolute() / f".{system}.{name}.lacking"


def write_lacking(file: Path, lacking: Lacking) -> None:
    """Replace the list. Only the folder's owner may read it, because a name can identify a customer. Raises OSError."""
    if lacking:
        replace_file(file, json.dumps(lacking), mode=0o600, owner=owner_of(file.parent), requires_owner=False)
    else:
        file.unlink(missing_ok=True)


def read_lacking(file: Path | None) -> dict[str, str]:
    """Read the list that a recovery on this machine has left. An absent or invalid file gives an empty list."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(file.read_bytes())) if file else {}
    return {}


def lacking_notice(path: str, cause: str, run: int, line: int) -> SetNotice:
    """Return the journal's record of one file.

    It has no start, so no build takes it for a gap. It ends at no time, so prune keeps it.
    """
    return SetNotice(NoticeKind.LACKING, path, run, 0, NO_LIMIT, line, key=cause)


def lacking_in(notices: Iterable[SetNotice]) -> dict[str, str]:
    """Return the list that these notices of a journal contain."""
    return {each.path: each.key for each in notices if each.kind == NoticeKind.LACKING}
