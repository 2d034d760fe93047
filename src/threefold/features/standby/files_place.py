"""The place of a standby's copy of a set of files: its path, its marker, its links, and which users can reach it."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from threefold.kernel.errors import ThreefoldError
from threefold.protect.files.restoring.sweep import Excluded


@dataclass(frozen=True, slots=True)
class CopyPlace:
    """Says where a standby keeps its copy of one set of files, which is at ``path``.

    ``folder`` has the marker, and the files that were set aside. ``refusal`` is the error that says why ``path`` cannot
    be a copy. ``follow`` is the set's setting, which names the links to follow. ``neighbour`` is the set's path at the
    other site, if that is on this host.
    """

    path: Path
    folder: Path
    excluded: Excluded
    refusal: ThreefoldError | None = None
    follow: Sequence[str] = ()
    neighbour: Path | None = None


def link_targets(root: Path, names: Iterable[str]) -> dict[str, str]:
    """Return the target of each of these paths below ``root`` that is a symbolic link, as the link spells it."""
    found = {}
    for name in names:
        with suppress(OSError):
            found[name] = str((root / name).readlink())
    return found


def admit_application(path: Path) -> bool:
    """Let the application reach the copy at ``path``, by opening root's private parent folder to the owner's group.

    Returns False if the folder was given to a group that the owner is not in. The folder stays root's, because root
    writes logs and locks there.
    """
    with suppress(OSError):
        found, folder = path.lstat(), path.parent.stat()
        owner = None
        with suppress(KeyError):
            owner = pwd.getpwuid(found.st_uid) if found.st_uid else None
        group = owner.pw_gid if owner else found.st_gid
        if folder.st_uid or folder.st_mode & 0o001 or not (found.st_uid or group):
            return True
        if folder.st_mode & 0o777 != 0o700:
            return folder.st_gid in (os.getgrouplist(owner.pw_name, group) if owner else [group])
        os.chown(path.parent, -1, group)
        path.parent.chmod(0o750)
    return True


def is_open_to_all(path: Path) -> bool:
    """Decide whether all users of this machine can reach the copy at ``path``.

    The standby only warns about that: closing an existing folder could lock the application out after a switch.
    """
    with suppress(OSError):
        return bool(path.stat().st_mode & 0o005) and bool(path.parent.stat().st_mode & 0o001)
    return False
