"""Compares the target of a restore with the chosen versions, and writes to it, outside the event loop.

`TargetWriter.prepare` creates folders, links and empty files, and returns the chunks that are needed. `ContentWriter`
writes those in any order. `TargetWriter.finish` sets the folders' modes and times last, because writing changes them.

An error at one path fails that path, and a full disk the largest files (restore_room.py). An error of the device, or at
the target itself, is raised as OSError.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Container, Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import cached_property, partial
from itertools import chain, zip_longest
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Damaged
from threefold.protect.files.restoring import target_disk
from threefold.protect.files.restoring.restore_result import Restored
from threefold.protect.files.restoring.restore_room import RestoreRoom
from threefold.protect.files.restoring.target_attributes import (
    AttributeWriter,
    OwnerMapping,
    TargetAttributes,
    has_extended,
)
from threefold.protect.files.restoring.target_disk import Folders
from threefold.protect.files.restoring.work_list import Placing, Read, RestorePiece, WorkList
from threefold.protect.files.sources import holes, xattrs
from threefold.protect.files.sources.mounts import mounts_of
from threefold.storage.files.extended_attributes import DEFAULT_ACL
from threefold.storage.files.file_version import Flag, Kind, Version
from threefold.storage.files.set_stores import Content
from threefold.storage.vault.chunker import CHUNK_BYTES

_NO_ROOM: Final = {errno.ENOSPC: "the disk has no room left for it", errno.EDQUOT: "the quota has no room left for it"}
_MAX_REMEMBERED_FOLDERS: Final = 100_000
_REFUSED: Final = "cannot write it: "
_OCCUPIED: Final = "something else has this name, and was kept"


class Existing(Enum):
    """What happens to an entry of the target that differs from the chosen version."""

    KEEP = "keep"  # it stays, and is reported as a conflict
    RESUME = "resume"  # as KEEP, except for a file with the version's mtime: a restore wrote it before a power failure
    ADOPT = "adopt"  # as KEEP, but a file with the same content gets the version's owner, mode and time
    REPLACE = "replace"

    @property
    def replaces(self) -> bool:
        """Return whether any entry that differs may be deleted or overwritten."""
        return self is Existing.REPLACE

    @property
    def adopts(self) -> bool:
        """Return whether a file with the right content gets the version's owner, mode and time."""
        return self in {Existing.ADOPT, Existing.REPLACE}


@dataclass(frozen=True, slots=True)
class WriteOptions:
    """All that a `ContentWriter` knows of its restore. Worker processes get a pickled copy, and inherit ``top``."""

    top: int
    under: bytes
    followed: Container[bytes]

    def set_path(self, path: bytes) -> bytes:
        """Convert a path in the target to the path in the set, by which the result names the entry.

        For example, with ``under`` b"a", b"out/b" becomes b"a/b". The root of a whole set keeps the target's name.
        """
        inner = path.partition(b"/")[2]
        return self.under + b"/" + inner if self.under and inner else self.under or inner or path


def is_whole_file(piece: RestorePiece) -> bool:
    """Return whether one write of this piece creates and completes its file."""
    return piece.length <= CHUNK_BYTES and piece.placing != Placing.IN_PLACE


class TargetWriter:
    """Compares the target of a restore with the chosen versions, and does all the work that needs no chunk.

    Paths begin with the target's name, and are relative to ``top``, the descriptor of its parent. ``under`` is the
    target's path in the set.
    """

    def __init__(  # noqa: PLR0913 - options, given by name
        self,
        top: int,
        *,
        target: Path,
        under: bytes,
        existing: Existing,
        trusted_before_ns: int,
        namer: holes.FileNamer,
        owners: OwnerMapping,
        work: WorkList,
        followed: Container[bytes] = (),
    ) -> None:
        """Prepare to restore into ``target``, without changing it yet.

        ``existing`` says how files that are already there are treated. ``work`` collects the pieces to fetch.
        """
        self._followed = followed
        self.content = ContentWriter(WriteOptions(top, under, followed))
        self.result, self.room, self.set_path = self.content.result, self.content.room, self.content.set_path
        self._trusted_before_ns = trusted_before_ns if existing.adopts else 0
        self._top, self._existing, self._namer, self._work = top, existing, namer, work
        self._target, self._owners, self._attributes = target, owners, self.content.attributes
        self._new_folder = b"\0"  # with a final slash: it was just created, so nothing below it exists
        self._failed_folder = b"\0", ""  # with a final slash, and the reason: it could not be created

    def prepare(self, versions: Iterable[tuple[bytes, Version]]) -> list[RestorePiece]:
        """Create the folders, links and empty files of these versions, and return the pieces that the other files need.

        ``versions`` is in tree order, and has each with its path in the target. A path that fails is listed in the
        result, but an error at the target itself is raised.
        """
        pieces: list[RestorePiece] = []
        with Folders(self._top, self._followed) as folders:
            for path, version in versions:
                try:
                    pieces += self._prepare(folders, path, version)
                except OSError as error:
                    if b"/" not in path:
                        raise
                    self._fail(folders, path, version, error)
        return pieces

    def _fail(self, folders: Folders, path: bytes, version: Version, error: OSError) -> None:
        """List a path as failed in the result, and delete its partial file.

        A path below a folder that could not be created gets that folder's reason.
        """
        folder, reason = self._failed_folder
        if not path.startswith(folder):
            reason = _NO_ROOM.get(error.errno or 0) or _reason(error)
            if version.kind is Kind.FOLDER:
                self._failed_folder = path + b"/", reason
        if reason in _NO_ROOM.values():
            self.result.no_room += 1
        else:
            self.result.unwritable += 1
        self.result.failed.add(self.set_path(path), reason)
        _discard_partial(folders, path)

    def _prepare(self, folders: Folders, path: bytes, version: Version) -> list[RestorePiece]:
        """Make one path match its version as far as that needs no chunk, and return the pieces that it lacks."""
        if version.kind is Kind.DELETED:
            with suppress(FileNotFoundError, NotADirectoryError):
                self.result.removed += target_disk.remove(*folders.entry(path))
            return []
        found = None if path.startswith(self._new_folder) else target_disk.status_of(*folders.entry(path))
        if version.kind is Kind.FOLDER:
            self._folder(folders, path, version, os.fstat(folders.open(path)) if path in self._followed else found)
        elif version.kind is Kind.LINK:
            self._link(folders, path, version, found)
        elif (placing := self._placing(folders, path, version, found) if found else Placing.NEW) is not None:
            return self._file(folders, path, version, placing)
        return []

    def _make_room(self, folders: Folders, path: bytes) -> bool:
        """Delete the entry that is in the way at a path if the restore may replace it, and return whether it may.

        Otherwise the entry stays, and is listed as a conflict.
        """
        if self._existing.replaces:
            self.result.removed += target_disk.remove(*folders.entry(path))
        else:
            self.result.conflicts.add(self.set_path(path), _OCCUPIED)
        return self._existing.replaces

    def _folder(self, folders: Folders, path: bytes, version: Version, found: os.stat_result | None) -> None:
        """Create a folder or use the existing one, and remember it so that `finish` sets its attributes.

        ``found`` is the status of what is at the path. With `Existing.KEEP`, an existing folder stays unchanged.
        """
        wanted = self._owners.attributes(version)
        if found and stat.S_ISDIR(found.st_mode):
            if self._existing is Existing.KEEP:
                return
            target_disk.make_writable(*folders.entry(path), found)
        elif found is None or self._make_room(folders, path):
            folder, name = folders.entry(path)
            os.mkdir(name, 0o700, dir_fd=folder)
            # Already now, because a later run that keeps everything does not change this folder.
            self._attributes.apply(folders.open(path), wanted._replace(mode=wanted.mode | stat.S_IRWXU), None)
            if not path.startswith(self._new_folder):
                self._new_folder = path + b"/"
        else:
            return
        self._work.add_folder(path, wanted)

    def _link(self, folders: Folders, path: bytes, version: Version, found: os.stat_result | None) -> None:
        """Create a symbolic link with its owner and time, unless it exists already, or another entry has to stay."""
        folder, name = folders.entry(path)
        if found and stat.S_ISLNK(found.st_mode) and os.readlink(name, dir_fd=folder) == version.target:
            self.result.unchanged += 1
            if self._existing is Existing.KEEP:
                return
        elif found is None or self._make_room(folders, path):
            os.symlink(version.target, name, dir_fd=folder)
            self.result.written += 1
        else:
            return
        self._attributes.apply_to_link(folder, name, self._owners.attributes(version))

    def _placing(self, folders: Folders, path: bytes, version: Version, found: os.stat_result) -> Placing | None:
        """Decide how to write a file whose name is taken by the entry ``found``.

        Returns None if it is not written, because the entry already has the content, or has to stay as a conflict.
        """
        if not stat.S_ISREG(found.st_mode):
            return Placing.OVERWRITE if self._make_room(folders, path) else None
        wanted = self._owners.attributes(version)
        if found.st_size == version.size and self._adopt(folders, path, version, wanted, found):
            self.result.unchanged += 1
            return None
        replaces = self._existing.replaces or (
            self._existing is Existing.RESUME and found.st_mtime_ns == wanted.mtime_ns
        )
        if path in self._mounted:
            if self._begin_in_place(folders, path, version, replaces=replaces):
                return Placing.IN_PLACE
            self.result.kept_mounted += 1
        elif replaces:
            return Placing.OVERWRITE
        self.result.conflicts.add(self.set_path(path), "a file with other content has this name, and was kept")
        return None

    @cached_property
    def _mounted(self) -> set[bytes]:
        """Return the paths in the target at which something is mounted. A file there cannot be replaced by a rename."""
        real = Path(os.path.realpath(self._target.parent), self._target.name)
        places = (each.place for each in mounts_of(real))
        return {bytes(each.relative_to(real.parent)) for each in places if each.is_relative_to(real)}

    def _begin_in_place(self, folders: Folders, path: bytes, version: Version, *, replaces: bool) -> bool:
        """Prepare a mounted file for being written in place, by emptying it, and return whether that was allowed.

        It is allowed with ``replaces``, for an empty file, and for one with only what an interrupted restore has
        written.
        """
        with target_disk.opened_file(*folders.entry(path), os.O_RDWR) as (descriptor, found):
            is_begun = found.st_size == version.size and all(self._differing(descriptor, version).values())
            if found.st_size and not (replaces or is_begun):
                return False
            os.ftruncate(descriptor, 0)
            os.ftruncate(descriptor, version.size)
        return True

    def _adopt(
        self, folders: Folders, path: bytes, version: Version, wanted: TargetAttributes, found: os.stat_result
    ) -> bool:
        """Decide whether an existing file of the right size can stay, because it has the version's content.

        If the restore adopts files, this also corrects the file's attributes. A trusted file is not read if it has the
        version's mtime and was written after the version.
        """
        same_time = found.st_mtime_ns == wanted.mtime_ns
        trusted = same_time and version.changed_us * 1000 < found.st_ctime_ns < self._trusted_before_ns
        as_wanted = same_time and (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == wanted[:3]
        if trusted and as_wanted and not wanted.extended:
            return True
        with (
            suppress(PermissionError),
            target_disk.opened_file(*folders.entry(path), os.O_RDONLY) as (descriptor, opened),
        ):
            if not trusted and self._differing(descriptor, version):
                return False
            if version.flags & Flag.ATTRIBUTES_OMITTED and (names := xattrs.names_of(descriptor)):
                if self._existing.adopts and opened.st_nlink == 1:
                    self._attributes.apply_beside_own(descriptor, wanted, names, self.set_path(path))
            elif self._existing.adopts and not (as_wanted and has_extended(descriptor, wanted)):
                if opened.st_nlink > 1:  # its other name may be outside the target
                    return not self._existing.replaces
                self._attributes.apply(descriptor, wanted, self.set_path(path))
            elif self._existing.replaces and opened.st_nlink == 1 and found.st_ctime_ns <= version.changed_us * 1000:
                self._attributes.apply(descriptor, wanted, self.set_path(path))  # the next restore trusts the new ctime
            return True
        return False

    def _differing(self, descriptor: int, version: Version) -> dict[int, bool]:
        """Return the numbers of the chunks in which a file differs from a version, each with whether it is blank."""
        if self._existing is Existing.RESUME and hasattr(os, "posix_fadvise"):
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # the cache may have data that the disk refused
        pairs = enumerate(zip_longest(version.chunks, holes.chunks_of(descriptor, version.size), fillvalue=b""))
        return {number: holes.is_blank(data) for number, (name, data) in pairs if not self._namer.is_named(data, name)}

    def _file(self, folders: Folders, path: bytes, version: Version, placing: Placing) -> list[RestorePiece]:
        """Begin to write a file, and return the pieces that have to be fetched for it.

        A file that needs none, such as an empty one, is completed here.
        """
        chunks, wanted = version.chunks, self._owners.attributes(version)
        self._attributes.count_lost_bits(version.mode, wanted.mode)
        if len(chunks) == 1:
            return [RestorePiece(path, chunks[0], 0, 1, version.size, placing, *wanted)]
        numbers = (
            range(len(chunks)) if not chunks or placing is Placing.IN_PLACE else self._begin(folders, path, version)
        )
        lacking = [number for number in numbers if chunks[number] not in self._namer.zero_names]
        if not lacking:
            self.content.write_blank(folders, RestorePiece(path, b"", 0, 1, version.size, placing, *wanted))
        return [
            RestorePiece(path, chunks[n], n * CHUNK_BYTES, len(lacking), version.size, placing, *wanted)
            for n in lacking
        ]

    def _begin(self, folders: Folders, path: bytes, version: Version) -> Iterable[int]:
        """Create a large file's partial file, or continue that of an interrupted run, and return its missing chunks.

        The file has only zeros at the chunks with these numbers, because a write skips the blocks of zeros.
        """
        folder, name = folders.entry(path)
        unfinished = target_disk.partial_name(name)
        with suppress(OSError), target_disk.opened_file(folder, unfinished, os.O_RDWR) as (descriptor, found):
            if found.st_uid == os.geteuid() and found.st_size <= version.size:
                os.ftruncate(descriptor, version.size)
                lacking = self._differing(descriptor, version)
                for start in (number * CHUNK_BYTES for number, blank in lacking.items() if not blank):
                    holes.erase(descriptor, start)
                return lacking
        os.close(target_disk.create_partial(folder, unfinished))
        return range(len(version.chunks))

    def finish(self) -> None:
        """End the restore: list the failed files, delete their partial files, and set the folders' attributes."""
        result, given_up = self.result, self.room.given_up
        with Folders(self._top, self._followed) as folders:
            others = (each for each in self._work.failed_files() if each[0] not in given_up)
            for path, reason in chain(given_up.items(), others):
                result.failed.add(self.set_path(path), reason)
                result.unwritable += reason.startswith(_REFUSED)
                _discard_partial(folders, path)
            for path, wanted in self._work.folders():
                try:
                    self._attributes.apply(folders.open(path), wanted, self.set_path(path))
                except OSError as error:
                    result.failed.add(self.set_path(path), _reason(error))
                    result.unwritable += 1
        result.no_room += len(given_up)
        result.unknown_owners, result.renumbered = sorted(self._owners.unknown), self._owners.renumbered


class ContentWriter:
    """Writes pieces, and completes their files. Thread-safe. Each worker process has its own (small_files.py)."""

    def __init__(self, options: WriteOptions) -> None:
        self.options, self.result, self.room = options, Restored(), RestoreRoom()
        self.attributes = self._attributes = AttributeWriter(self.result)
        self._top, self._followed, self.set_path = options.top, options.followed, options.set_path
        self._lacking: dict[bytes, int] = {}  # the number of chunks, for each large file that is being written
        self._inherits: dict[bytes, bool] = {}  # whether a folder may have a default ACL
        self._lock = threading.Lock()

    def add_counts(self, other: Restored) -> None:
        """Add the result of another process's writer to this one."""
        self._attributes.add_counts(other)
        with self._lock:
            self.result.written += other.written

    def write_blank(self, folders: Folders, piece: RestorePiece) -> None:
        """Complete a file that needs no chunk from the stores."""
        self._write(folders, piece, b"")

    def write(self, read: Read, content: Content) -> tuple[Read, list[tuple[RestorePiece, str]]]:
        """Write the pieces of a read to their files, with the verified bytes that ``content`` gives. Thread-safe.

        Returns the pieces for which ``content`` raises Damaged, and those that could not be written, each with the
        reason.
        """
        damaged, failed, last, data = [], [], None, b""
        with Folders(self._top, self._followed) as folders:
            for place, piece in read:
                try:
                    if piece.name != last:
                        data, last = content(place, piece.name), piece.name
                    self._write_if_room(folders, piece, data)
                except Damaged:
                    damaged.append((place, piece))
                except OSError as error:
                    failed.append((piece, _reason(error)))
        return damaged, failed

    def _write_if_room(self, folders: Folders, piece: RestorePiece, data: bytes) -> None:
        """Write a piece, and while the disk is full, give up files and try again, until its own file is given up."""
        while piece.path not in self.room.given_up:
            try:
                self._write(folders, piece, data)
            except OSError as error:
                if error.errno not in _NO_ROOM:
                    raise
                self.room.make_way(piece.path, piece.length, _NO_ROOM[error.errno], partial(_discard_partial, folders))
            else:
                return

    def _write(self, folders: Folders, piece: RestorePiece, data: bytes) -> None:
        """Write one piece, and complete the file with its last one. After a lack of space, it can be repeated."""
        folder, name = folders.entry(piece.path)
        in_place = piece.placing == Placing.IN_PLACE
        written = name if in_place else target_disk.partial_name(name)
        if is_whole_file(piece):
            descriptor = target_disk.create_partial(folder, written)
            try:
                if self._write_data(descriptor, piece, data) < piece.length:
                    os.ftruncate(descriptor, piece.length)
                self._attributes.apply(descriptor, self._for_new_file(folder, piece), self.set_path(piece.path))
            finally:
                os.close(descriptor)
        else:
            self.room.begin(piece.path, piece.length)
            with target_disk.opened_file(folder, written, os.O_WRONLY) as (descriptor, _):
                self._write_data(descriptor, piece, data)
            # The piece counts after the close, at which a network file system reports a failed write.
            if not self._is_last(piece) or not self.room.end(piece.path):
                return
            with target_disk.opened_file(folder, written, os.O_WRONLY) as (descriptor, _):
                os.ftruncate(descriptor, piece.length)
                self._attributes.apply(descriptor, piece.attributes, self.set_path(piece.path))
        if not in_place:
            target_disk.publish(folder, written, name, overwrite=piece.placing == Placing.OVERWRITE)
        with self._lock:
            self.result.written += 1
            self._lacking.pop(piece.path, None)

    def _for_new_file(self, folder: int, piece: RestorePiece) -> TargetAttributes:
        """Return the attributes to set on a small new file, without extended ones if no system call is needed for them.

        A file that should have none needs such a call only if it may have inherited an ACL from its ``folder``.
        """
        if piece.extended != b"":
            return piece.attributes
        parent = piece.path.rpartition(b"/")[0]
        if (inherits := self._inherits.get(parent)) is None:
            if len(self._inherits) >= _MAX_REMEMBERED_FOLDERS:
                self._inherits.clear()
            inherits = self._inherits[parent] = not parent or DEFAULT_ACL in xattrs.names_of(folder)
        return piece.attributes if inherits else TargetAttributes(piece.mode, piece.uid, piece.gid, piece.mtime_ns)

    def _write_data(self, descriptor: int, piece: RestorePiece, data: bytes) -> int:
        """Write a piece's bytes to an open file, and return where the last write ends, relative to the piece's start.

        Raises ENOSPC instead if the write would use the space that must stay free.
        """
        if self.room.is_short(descriptor, data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return holes.write_sparse(descriptor, data, piece.start)

    def _is_last(self, piece: RestorePiece) -> bool:
        """Count a piece as written, and return whether it was the last one that its file lacked."""
        with self._lock:
            lacking = self._lacking[piece.path] = self._lacking.get(piece.path, piece.pieces) - 1
        return lacking <= 0


def _discard_partial(folders: Folders, path: bytes) -> None:
    """Delete a partial file. It is emptied first, which frees its space while another thread has it open."""
    with suppress(OSError):
        folder, name = folders.entry(path)
        with (
            suppress(OSError),
            target_disk.opened_file(folder, target_disk.partial_name(name), os.O_WRONLY) as (descriptor, _),
        ):
            os.ftruncate(descriptor, 0)
        os.unlink(target_disk.partial_name(name), dir_fd=folder)


def _reason(error: OSError) -> str:
    """Say for the user why writing one path has failed. An I/O error concerns the whole disk, and is raised."""
    if error.errno == errno.EIO:
        raise error
    if error.errno in {errno.ENOTDIR, errno.ELOOP}:
        return "a file or a link is in the place of its folder"
    return _OCCUPIED if error.errno == errno.EEXIST else f"{_REFUSED}{error.strerror}"
