"""Removes from a copy of a set what the chosen versions do not have. All functions raise OSError.

A file is deleted or left to be overwritten only if the stores have it in the same history. Any other is moved to a
folder of its own: an upload that was never confirmed, or one that an application wrote to the wrong site. Excluded
paths stay where they are.
"""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import stat
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from threefold.protect.files.restoring.target_disk import (
    Folders,
    is_temporary,
    opened_file,
    opened_parent,
    status_of,
    sync_file_system,
)
from threefold.protect.files.sources.holes import copy_content
from threefold.protect.files.sources.mounts import is_mount_point
from threefold.storage.files.file_version import Kind, Version, sort_key

ENTRIES_AT_ONCE: Final = 400  # comparing them blocks the event loop
_KINDS: Final = {stat.S_IFREG: Kind.FILE, stat.S_IFDIR: Kind.FOLDER, stat.S_IFLNK: Kind.LINK}

Excluded = Callable[[bytes], bool]


class CopyEntry(NamedTuple):
    """A file, folder or link that the copy has. ``path`` is relative to the set, and ``target`` is that of a link."""

    path: bytes
    kind: Kind
    size: int
    mtime_ns: int
    target: bytes

    def is_same_as(self, version: Version) -> bool:
        """Decide whether the entry equals a stored version: a file by its size and mtime, and a link by its target.

        No content is read. Any two folders are equal.
        """
        if self.kind is not version.kind:
            return False
        if self.kind is Kind.LINK:
            return self.target == version.target
        return self.kind is Kind.FOLDER or (self.size, self.mtime_ns) == (version.size, version.mtime_ns)


@dataclass(slots=True)
class Surplus:
    """The entries of a copy that have to go, in tree order.

    ``stored`` has the folders, and the files that the stores have, which can be deleted. ``only_here`` has all other
    files, which must be moved aside.
    """

    stored: list[CopyEntry] = field(default_factory=list)
    only_here: list[bytes] = field(default_factory=list)


async def find_surplus(
    entries: Iterator[CopyEntry], chosen: Iterable[Version], history: Callable[[bytes], Iterable[Version]]
) -> Surplus:
    """Find the entries of a copy that the ``chosen`` versions lack, and the files that the stores do not have.

    Both sequences are in tree order. ``history`` returns all versions of a path. A file that equals one of those and
    has another chosen version is not listed, because the restore overwrites it.
    """
    surplus = Surplus()
    async for batch in paired(entries, chosen):
        for entry, wanted in batch:
            if wanted is not None and entry.is_same_as(wanted):
                continue
            if entry.kind is not Kind.FOLDER and not any(map(entry.is_same_as, history(entry.path))):
                surplus.only_here.append(entry.path)
            elif wanted is None:
                surplus.stored.append(entry)
    return surplus


async def paired(
    entries: Iterator[CopyEntry], chosen: Iterable[Version]
) -> AsyncIterator[list[tuple[CopyEntry, Version | None]]]:
    """Yield the entries in batches, each with the chosen version of its path or None. Both are in tree order."""
    versions = iter(chosen)
    version = next(versions, None)
    while batch := await asyncio.to_thread(list, islice(entries, ENTRIES_AT_ONCE)):
        pairs = []
        for entry in batch:
            key, skipped = sort_key(entry.path), 0
            while version is not None and sort_key(version.path) < key:
                version, skipped = next(versions, None), skipped + 1
                if skipped % ENTRIES_AT_ONCE == 0:
                    await asyncio.to_thread(int)  # lets the event loop run
            pairs.append((entry, version if version is not None and version.path == entry.path else None))
        yield pairs


def entries_at(
    root: Path, wanted: Iterable[Version], excluded: Excluded, links: Collection[bytes] = ()
) -> Iterator[CopyEntry]:
    """Yield the entries below ``root`` that writing the ``wanted`` versions would replace or delete.

    ``wanted`` is in tree order, and includes all parents.
    """
    covered: bytes | None = None  # nothing below it is left to list
    for version in wanted:
        path, stays_folder = version.path, version.kind is Kind.FOLDER
        if (covered is not None and path.startswith(covered)) or excluded(path):
            continue
        found = list(islice(entries_below(os.fsencode(root), path, excluded, links), 1 if stays_folder else None))
        if not (stays_folder and found and found[0].kind is Kind.FOLDER):
            covered = path + b"/" if path else b""
        yield from found


def entries_below(root: bytes, path: bytes, excluded: Excluded, links: Collection[bytes] = ()) -> Iterator[CopyEntry]:
    """Yield the entry at ``path`` and all below it on the disk, in tree order. ``links`` count as folders.

    Excluded paths, special files, partial files and lost+found are left out.
    """
    where = os.path.join(root, path) if path else root  # noqa: PTH118 - names are bytes
    try:
        found = os.stat(where, follow_symlinks=path in links)  # noqa: PTH116
        kind = _KINDS.get(stat.S_IFMT(found.st_mode))
        target = os.readlink(where) if kind is Kind.LINK else b""  # noqa: PTH115
        if kind is not None:
            yield CopyEntry(path, kind, found.st_size, found.st_mtime_ns, target)
        names = sorted(os.listdir(where)) if kind is Kind.FOLDER else []  # noqa: PTH208
    except FileNotFoundError:
        return
    for name in names:
        inner = path + b"/" + name if path else name
        if inner != b"lost+found" and not is_temporary(name) and not excluded(inner):
            yield from entries_below(root, inner, excluded, links)


def remove_surplus(root: Path, surplus: Surplus, aside: Path, links: Collection[bytes] = ()) -> None:
    """Clear the surplus from the copy at ``root``: move what exists only here below ``aside``, and delete the rest."""
    name = os.fsencode(root.name)
    with opened_parent(root) as top, Folders(top, {name + b"/" + each for each in links}) as folders:

        def entry(path: bytes) -> tuple[int, bytes]:
            """Open the folder that contains a path of the set, and return its descriptor and the path's last name."""
            return folders.entry(name + b"/" + path if path else name)

        copied = {}
        for path in surplus.only_here:
            before = _state(*entry(path))
            if not _move(*entry(path), root, path, aside):
                copied[path] = before
        if surplus.only_here:
            sync_file_system(aside)
        for path, before in copied.items():
            if _state(*entry(path)) == before:  # otherwise the application has written what the copy lacks
                _delete(*entry(path), root / os.fsdecode(path))
        for each in reversed(surplus.stored):
            folder, last = entry(each.path)
            if each.kind is not Kind.FOLDER:
                _delete(folder, last, root / os.fsdecode(each.path))
            elif each.path:
                with suppress(OSError):  # it still has excluded files
                    os.rmdir(last, dir_fd=folder)


def _state(folder: int, name: bytes) -> tuple[int, int, int] | None:
    """Return the inode, size and mtime of a file, which show whether it is written or replaced, or None if absent.

    The ctime is left out, because it also changes when another name of the file is deleted.
    """
    found = status_of(folder, name)
    return (found.st_ino, found.st_size, found.st_mtime_ns) if found else None


def _move(folder: int, name: bytes, root: Path, path: bytes, aside: Path) -> bool:
    """Move the file ``path`` of the set to the same path below ``aside``, and return whether it was moved.

    If ``aside`` is on another file system, or the file is mounted, it is copied instead, and the result is False.
    """
    aside.mkdir(mode=0o700, parents=True, exist_ok=True)
    target = aside / os.fsdecode(path or name)
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.rename(name, target, src_dir_fd=folder)
    except OSError as error:
        if error.errno != errno.EXDEV and not is_mount_point(root / os.fsdecode(path)):
            raise
        _copy(folder, name, root / os.fsdecode(path), target)
        return False
    return True


def _copy(folder: int, name: bytes, source: Path, target: Path) -> None:
    """Copy a file or a link with its holes and attributes."""
    found = source.lstat()
    if stat.S_ISREG(found.st_mode):
        with opened_file(folder, name, os.O_RDONLY) as (descriptor, _), target.open("wb") as copy:
            copy_content(descriptor, copy.fileno())
    else:
        shutil.copyfile(source, target, follow_symlinks=False)
    with suppress(OSError):
        os.chown(target, found.st_uid, found.st_gid, follow_symlinks=False)
    shutil.copystat(source, target, follow_symlinks=False)


def _delete(folder: int, name: bytes, path: Path) -> None:
    """Delete a file or a link. A mounted file cannot be deleted, and is emptied instead."""
    try:
        os.unlink(name, dir_fd=folder)
    except OSError:
        if not is_mount_point(path):
            raise
        with opened_file(folder, name, os.O_WRONLY) as (descriptor, _):
            os.ftruncate(descriptor, 0)
