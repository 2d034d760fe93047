"""Finds what a reused folder has besides the files that the snapshot and the log bring back, and sets it aside.

These are changed settings files, server logs, links, unlogged tables, and whatever a person has put there. No link is
followed, except those of the tablespaces and of pg_wal. All functions raise OSError.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.protect.files.restoring.sweep import Surplus, remove_surplus
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import MARKER
from threefold.recover.snapshot.comparison import Matches
from threefold.storage.vault.manifest import File

# PostgreSQL's documentation, "Database File Layout".
_SPACE: Final = r"(?:base|pg_tblspc/\d+/PG_\d+_\d+)"
_RELATION: Final = re.compile(rf"({_SPACE}/\d+/\d+)(?:\.\d+)?")
_OF_POSTGRES: Final = re.compile(
    rf"(?:global|{_SPACE}/\d+)/"
    r"(?:(?:t\d+_)?\d+(?:_fsm|_vm|_init)?(?:\.\d+)?|PG_VERSION|pg_(?:control|filenode\.map|internal\.init).*)"
    rf"|{_SPACE}/pgsql_tmp/.*"
    r"|pg_wal/(?:[0-9A-F]{8}[^/]*|(?:archive_status|summaries)/.*)"
    r"|pg_(?:commit_ts|dynshmem|logical|multixact|notify|replslot|serial|snapshots|stat|stat_tmp|subtrans|twophase"
    r"|xact)/.*"
    rf"|PG_VERSION|postmaster\.opts|current_logfiles|backup_label(?:\.old)?|\w+\.signal|{re.escape(MARKER)}.*"
)


@dataclass(frozen=True, slots=True)
class OldFile:
    """A file or link that exists in the folders of the database that is replaced.

    ``name`` is its path as a manifest would write it. ``root`` is the data folder, tablespace or WAL folder that has
    it.
    """

    name: str
    root: Path
    path: Path
    status: os.stat_result

    @property
    def is_writable(self) -> bool:
        """Tell whether this is a regular file that the restore has the permission to overwrite in place."""
        mode = self.status.st_mode
        user = os.geteuid()
        may_write_as_owner = user == self.status.st_uid and bool(mode & stat.S_IWUSR)
        return stat.S_ISREG(mode) and (user == 0 or may_write_as_owner)


def aside_folder(data_dir: Path, now: datetime) -> Path:
    """Return the folder for the files that a recovery sets aside: ``DATA.replaced/TIME``, next to the data folder."""
    data_dir = Path(os.path.abspath(data_dir))  # noqa: PTH100 - keeps links, and removes ".."
    return data_dir.with_name(f"{data_dir.name}.replaced") / f"{now:%Y%m%dT%H%M%S.%fZ}"


def list_files(folders: Destination, wanted: Mapping[Path, File], skipped: Path) -> list[OldFile]:
    """List all files and links of the old database, also those in its tablespaces and its WAL folder.

    A folder is listed itself if it is in the place of a ``wanted`` file of the snapshot. The folder ``skipped`` is left
    out.
    """
    links = folders.links()

    def below(name: str, root: Path, path: Path) -> Iterator[OldFile]:
        """Yield the file at ``path``, or all files below it; ``name`` is that path as a manifest writes it."""
        if path in links:
            for inner in links[path].glob("*" if name == "pg_wal" else "PG_*"):
                yield from below(f"{name}/{inner.name}", links[path], inner)
        elif path != skipped and path.name != "lost+found":
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode) and path not in wanted:
                for inner in path.iterdir():
                    yield from below(f"{name}/{inner.name}", root, inner)
            elif not stat.S_ISSOCK(status.st_mode):
                yield OldFile(name, root, path, status)

    return [each for path in folders.into.iterdir() for each in below(path.name, folders.into, path)]


def unlogged(files: Sequence[OldFile]) -> list[OldFile]:
    """Return the files of unlogged relations that have grown beyond their initial size.

    Neither a snapshot nor the log has their rows.
    """
    initial = {each.name.removesuffix("_init"): each.status.st_size for each in files if each.name.endswith("_init")}
    relations = ((each, _RELATION.fullmatch(each.name)) for each in files)
    return [each for each, name in relations if name and name[1] in initial and each.status.st_size > initial[name[1]]]


def only_here(files: Sequence[OldFile], wanted: Mapping[Path, File], matches: Matches) -> list[OldFile]:
    """Select the files of the old database that have to be set aside before the restore.

    These are the files that are neither PostgreSQL's own nor equal to the snapshot's, and all that cannot be
    overwritten in place.
    """

    def is_stored(old: OldFile) -> bool:
        """Decide whether the snapshot has this file with exactly the same content."""
        file = wanted.get(old.path)
        return file is not None and (file.size, len(file.chunks)) == (old.status.st_size, len(matches[old.path]))

    return [
        each for each in files if not each.is_writable or not (_OF_POSTGRES.fullmatch(each.name) or is_stored(each))
    ]


def set_aside(files: Sequence[OldFile], folders: Destination, aside: Path) -> None:
    """Move the files below ``aside``, under their names in the data folder."""
    for link, root in {folders.into: folders.into, **folders.links()}.items():
        if names := [bytes(each.path.relative_to(root)) for each in files if each.root == root]:
            remove_surplus(root.resolve(), Surplus(only_here=names), aside / link.relative_to(folders.into))
