"""Sets aside the files of a reused folder that the recovery would not bring back.

A data folder can have files besides those of the snapshot and the log. These are changed settings files, server logs,
links, unlogged tables, and whatever a person has put there. No link is followed, except those of the tablespaces and of
pg_wal. The functions for a data folder raise OSError.

In the application's own folder, each file that differs from the chosen version is set aside. No file is deleted, even
if the stores have it: prune deletes the versions of the history that a recovery abandons.
"""

from __future__ import annotations

import asyncio
import os
import re
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import zip_longest
from pathlib import Path
from typing import Final

from threefold.kernel.output.progress import Progress
from threefold.protect.files.restoring.sweep import CopyEntry, Excluded, Surplus, entries_below, paired, remove_surplus
from threefold.protect.files.sources.holes import FileNamer, chunks_of
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import MARKER
from threefold.recover.snapshot.chunk_comparison import Matches
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.file_version import Kind, Version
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


def inside(root: Path, paths: Iterable[Path]) -> list[bytes]:
    """Return those of the paths that are at or below ``root``, relative to it and with links resolved."""
    root = root.resolve()
    resolved = (each.resolve() for each in paths)
    return [bytes(each.relative_to(root)) for each in resolved if each.is_relative_to(root)]


async def set_aside_differing(  # noqa: PLR0913 - options, given by name
    root: Path,
    catalogue: Catalogue,
    moment: Moment,
    *,
    excluded: Excluded,
    aside: Path,
    recovered: datetime,
    progress: Progress,
    keep_others: bool = False,
    links: Collection[bytes] = (),
) -> int:
    """Move the files below ``root`` that differ from the stored set at ``moment`` into the folder ``aside``.

    Returns the number of moved files. A file that has changed since the database was ``recovered`` stays, because new
    rows may refer to it. With ``keep_others``, so does a file whose name the set does not have. Raises OSError.
    """
    namer = FileNamer(catalogue.stores.keyring)
    surplus = Surplus()

    def judge(batch: Sequence[tuple[CopyEntry, Version | None]]) -> None:
        """Compare existing entries with their stored versions, and collect those that have to make way."""
        for entry, wanted in batch:
            stays = _has_content(root, entry, wanted, namer) if wanted else keep_others
            if stays:
                continue
            if entry.kind is Kind.FOLDER:
                surplus.stored.append(entry)
            elif (root / os.fsdecode(entry.path)).lstat().st_ctime <= recovered.timestamp():
                surplus.only_here.append(entry.path)

    progress.step("files-reuse", f"{catalogue.stores.name}: comparing existing files", unit="files")
    chosen = (each.version for each in catalogue.select(moment))
    async for batch in paired(entries_below(bytes(root), b"", excluded, links), chosen):
        await asyncio.to_thread(judge, batch)
        progress.advance(len(batch))
    await asyncio.to_thread(remove_surplus, root, surplus, aside, links)
    return len(surplus.only_here)


def _has_content(root: Path, entry: CopyEntry, wanted: Version, namer: FileNamer) -> bool:
    """Decide whether an existing entry equals the stored version, by its content and not by its modification time.

    A file that cannot be read for lack of permission counts as different.
    """
    if not entry._replace(mtime_ns=wanted.mtime_ns).is_same_as(wanted):
        return False
    if entry.kind is not Kind.FILE:
        return True
    try:
        with (root / os.fsdecode(entry.path)).open("rb") as file:
            pairs = zip_longest(chunks_of(file.fileno(), wanted.size), wanted.chunks, fillvalue=b"")
            return all(namer.is_named(data, name) for data, name in pairs)
    except PermissionError:
        return False
