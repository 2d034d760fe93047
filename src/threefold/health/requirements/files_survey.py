"""Looks at the path of a set on this machine, for `threefold check`. It reads no file's content. Blocking."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.protect.files.rows.references import ReferencedFolder
from threefold.protect.files.sources import folder_source as folders

_MAX_EXAMPLES: Final = 3
# Folders that grow with each stored change, by the entries that identify them.
_SERVER_FOLDERS: Final = {
    "a data folder of PostgreSQL": {b"PG_VERSION", b"global", b"pg_wal"},
    "the folder of a Threefold store": {b"LOCK", b"journal", b"objects"},
}


@dataclass
class Examples:
    """How many paths have a property, and the first of them."""

    count: int = 0
    first: list[bytes] = field(default_factory=list)

    def add(self, path: bytes) -> None:
        """Count a path, and keep it as an example if it is among the first few."""
        self.count += 1
        self.first += [path][: _MAX_EXAMPLES - len(self.first)]


@dataclass
class FolderSurvey:
    """What a walk through a set of files has found. Paths are relative to the set.

    ``complete`` is false if the time ran out, so that the counts are lower bounds.
    """

    files: int = 0
    size: int = 0
    folders: int = 0
    complete: bool = True
    unreadable: Examples = field(default_factory=Examples)
    links_out: list[bytes] = field(default_factory=list)  # links to something that exists, and that no set has
    special: Examples = field(default_factory=Examples)  # sockets, pipes and devices
    servers: dict[bytes, str] = field(default_factory=dict)  # what these folders are


def survey(
    root: Path,
    excluded: Callable[[bytes], bool],
    has_time: Callable[[], bool],
    follow: Sequence[str] = (),
    others: Sequence[Path] = (),
) -> FolderSurvey:
    """Walk a set of files while ``has_time`` allows, count its files, and note what could not be stored.

    ``follow`` is the set's setting of that name, and ``others`` has the paths of the other sets of this host. Raises
    OSError if the root is absent or cannot be reached.
    """
    base = os.fsencode(root.resolve())
    found = FolderSurvey()
    if not stat.S_ISDIR((info := root.stat()).st_mode):
        _add_file(found, base, b".", info)
        return found
    followed = set(filter(ReferencedFolder(root, follow=tuple(follow)).follows, map(os.fsencode, follow)))
    stored = folders.FolderSource(root, follow=follow, others=others)  # it judges each link as the agent does
    todo = [b""]
    while todo and found.complete:
        folder = todo.pop()
        found.folders += 1
        try:
            with os.scandir(os.path.join(base, folder)) as scan:  # noqa: PTH118 - names are bytes
                entries = list(scan)
        except OSError as error:
            if not isinstance(error, FileNotFoundError) and folder != b"lost+found":
                found.unreadable.add(folder or b".")
            continue
        names = {each.name for each in entries}
        if kind := next((kind for kind, marks in _SERVER_FOLDERS.items() if marks <= names), None):
            found.servers[folder] = kind
            continue
        for entry in entries:
            path = b"/".join((folder, entry.name)) if folder else entry.name
            found.complete = has_time()
            if not found.complete:
                break
            if not excluded(path) and _add_entry(found, stored, path, entry, follow=path in followed):
                todo.append(path)
    return found


def _add_entry(
    found: FolderSurvey, stored: folders.FolderSource, path: bytes, entry: os.DirEntry[bytes], *, follow: bool
) -> bool:
    """Add one entry of a folder to the survey, and return whether it is a folder that has to be walked too."""
    try:
        info = entry.stat(follow_symlinks=follow)
    except FileNotFoundError:
        return False
    except OSError:
        found.unreadable.add(path)
        return False
    if stat.S_ISREG(info.st_mode):
        _add_file(found, entry.path, path, info)
    elif stat.S_ISLNK(info.st_mode):
        stored.examine_link(path)
        if path in stored.links.found:
            found.links_out.append(path)
    elif not stat.S_ISDIR(info.st_mode):
        found.special.add(path)
    return stat.S_ISDIR(info.st_mode)


def _add_file(found: FolderSurvey, whole: bytes, path: bytes, info: os.stat_result) -> None:
    """Count a file in the survey, and note if it is unreadable. ``whole`` is its absolute path."""
    found.files += 1
    found.size += info.st_size
    if not os.access(whole, os.R_OK):
        found.unreadable.add(path)
