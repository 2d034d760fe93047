"""Moves complete files from the staging folder to their paths, while the application uses the set.

A move is one rename that replaces nothing. So a file of the application always stays, and a staged file is either still
in the staging folder or has had its place. Its `staged_mark` is on the disk before the move, and so each file is placed
at most once, also after a crash: one that the application has deleted or renamed since does not come back.

A missing folder is created again, even if the application has removed it. An application removes a folder that looks
empty, so that says nothing about the files that were still to come.
"""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.protect.files.late_restore.record import (
    OPEN_FOLDER,
    PathMark,
    RecordWriter,
    State,
    fingerprint,
    staged_mark,
)
from threefold.protect.files.restoring import target_disk
from threefold.protect.files.restoring.restore_result import PathTally, Restored
from threefold.protect.files.restoring.target_attributes import AttributeWriter, OwnerMapping
from threefold.protect.files.sources.file_source import LATER_STAGING
from threefold.storage.files.file_version import Version

_NEW_FOLDER: Final = b"folder"  # in the staging folder
_MAX_KNOWN_FOLDERS: Final = 100_000
_ATTEMPTS: Final = 3  # the application can remove a folder between its creation and the move
_BLOCKED: Final = "a file or a link is in the place of its folder"
_APPLICATIONS_OWN: Final = "the application has written this path since, so the old file was left out"


def staged_name(path: bytes) -> bytes:
    """Return the name that a path's file has in the staging folder: a digest, as that folder has no subfolders."""
    return PathMark.PLACED.of(path).hex().encode()


def staging_lost() -> Unavailable:
    """Build the error for files that another process has deleted from the staging folder."""
    return Unavailable(f"another process has deleted files in {LATER_STAGING.decode()}", hint="leave that folder alone")


def can_place_in(folder: Path) -> bool:
    """Try whether a folder's file system can move a file without replacing one. Some FUSE mounts cannot."""
    with suppress(OSError), tempfile.TemporaryDirectory(prefix=".threefold-", dir=folder) as trial:
        Path(trial, "old").touch()
        descriptor = os.open(trial, OPEN_FOLDER)
        try:
            _move(descriptor, b"old", descriptor, b"new")
        finally:
            os.close(descriptor)
        return True
    return False


class Placer:
    """Moves staged files to their paths, creates their folders, and marks each step in the restore's record.

    The methods block, and raise OSError for a fault of the whole disk or of the record. ``staging`` is the descriptor
    of the staging folder. ``folder_version`` returns the version for the folder at a path. ``recreated`` lists the
    folders that the application had removed or renamed. ``uncertain`` lists the files whose move was interrupted, and
    that are neither staged nor at their paths.
    """

    def __init__(
        self,
        record: RecordWriter,
        staging: int,
        folder_version: Callable[[bytes], Version],
        owners: OwnerMapping,
        result: Restored,
    ) -> None:
        self.recreated, self.uncertain = PathTally(), PathTally()
        self._known_folders: set[bytes] = set()  # folders known as placed; this saves a query for each file
        self._staged_mark = partial(staged_mark, staging=record.state.staging if record.state else 0)
        self._record, self._staging, self._folder_version = record, staging, folder_version
        self._owners, self._result, self._attributes = owners, result, AttributeWriter(result)

    def is_placed(self, version: Version) -> bool:
        """Decide whether a file has had its place already, so that it needs no further work.

        A file that was marked as staged and has left the staging folder was moved. If an interruption has left out its
        mark as placed, that mark is added.
        """
        marks, path = self._record.marks, version.path
        if self._staged_mark(path) not in marks:
            return PathMark.PLACED.of(path) in marks
        if self.is_staged(path):
            return False
        if PathMark.PLACED.of(path) not in marks:
            if not os.path.lexists(os.fsencode(self._record.root) + b"/" + path):
                self.uncertain.add(path)
            self._record.add([PathMark.PLACED.of(path)])
        return True

    def forget_staged(self) -> None:
        """Invalidate the marks of all staged files, so that the next run fetches those that are not placed again.

        Otherwise it would take a file that was lost from the staging folder for a placed one.
        """
        state = self._record.state or State()
        self._record.save(replace(state, staging=state.staging + 1))

    def is_staged(self, path: bytes) -> bool:
        """Return whether a path's file waits in the staging folder.

        A file there with a second name has had its place: `_move` was interrupted between its two steps.
        """
        found = target_disk.status_of(self._staging, staged_name(path))
        return found is not None and found.st_nlink == 1

    def unstaged(self, batch: Sequence[Version]) -> list[Version]:
        """Return the files of a batch that still have to be written to the staging folder.

        A copy there without its mark is deleted, because the disk may lack its content.
        """
        unmarked = [each for each in batch if self._staged_mark(each.path) not in self._record.marks]
        for each in unmarked:
            self._discard(each.path)
        return unmarked

    def place_files(self, staged: Sequence[Version]) -> list[Version]:
        """Mark staged files durably, move them to their paths, and return those that need no further work.

        The files must be complete on the disk. A file that fails is listed in the result instead.
        """
        self._record.add((self._staged_mark(each.path) for each in staged), sync=True)
        return [each for each in staged if self._attempt(self._place_file, each)]

    def leave_to_application(self, path: bytes) -> None:
        """Give up a file whose path the application has used: report a conflict, and mark the path as placed."""
        self._result.conflicts.add(path, _APPLICATIONS_OWN)
        self._record.add([self._staged_mark(path), PathMark.PLACED.of(path)])
        self._discard(path)

    def _discard(self, path: bytes) -> None:
        """Delete a path's file from the staging folder, if it is there."""
        with suppress(FileNotFoundError):
            os.unlink(staged_name(path), dir_fd=self._staging)

    def place_folder(self, version: Version) -> None:
        """Create a folder and those above it, unless the record says that it was placed before."""
        if PathMark.PLACED.of(version.path) not in self._record.marks:
            self._attempt(lambda each: os.close(self._open_folder(each.path)), version)

    def finish_folder(self, version: Version) -> None:
        """Take away the rights that a read-only folder needed for its files, unless its mode has changed since."""
        with suppress(OSError), target_disk.Folders(self._record.top) as folders:
            if stat.S_IMODE(os.fstat(folder := folders.open(version.path)).st_mode) == version.mode | stat.S_IRWXU:
                os.fchmod(folder, version.mode)

    def _attempt(self, work: Callable[[Version], None], version: Version) -> bool:
        """Do ``work`` for a file or a folder, and return whether it has succeeded.

        It is tried again if the application removes a folder on the way. A failure is listed in the result. An error of
        the device or a full disk is raised.
        """
        reason = "the application keeps removing its folder"
        for _ in range(_ATTEMPTS):
            try:
                work(version)
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno in {errno.EIO, errno.ENOSPC, errno.EDQUOT}:
                    raise
                reason = (
                    _BLOCKED if error.errno in {errno.ENOTDIR, errno.ELOOP} else f"cannot write it: {error.strerror}"
                )
                break
            return True
        self._result.failed.add(version.path, reason)
        self._result.unwritable += 1
        return False

    def _place_file(self, version: Version) -> None:
        """Move one staged file to its path and mark it as placed, or leave the path to a file that is there already.

        A file that arrives unchanged also gets its `fingerprint`, so that the agent need not read it. Raises
        `staging_lost` if the staged file is gone.
        """
        if (written := target_disk.status_of(self._staging, staged_name(version.path))) is None:
            self.forget_staged()
            raise staging_lost()
        parent, _, name = version.path.rpartition(b"/")
        folder = self._open_folder(parent)
        try:
            _move(self._staging, staged_name(version.path), folder, name)
            found = target_disk.status_of(folder, name)
        except FileExistsError:
            self.leave_to_application(version.path)
            return
        finally:
            os.close(folder)
        marks = [PathMark.PLACED.of(version.path)]
        if found is not None and _without_ctime(found) == _without_ctime(written):
            marks.append(fingerprint(version, found.st_ino, found.st_ctime_ns, found.st_mtime_ns))
        self._record.add(marks)
        self._result.written += 1

    def _open_folder(self, path: bytes) -> int:
        """Open a folder without following a link, and create what is missing. The caller closes it."""
        folder, walked = os.dup(self._record.top), b""
        for name in filter(None, path.split(b"/")):
            walked = walked + b"/" + name if walked else name
            try:
                inner = self._open_child(folder, name, walked)
            finally:
                os.close(folder)
            folder = inner
        return folder

    def _open_child(self, parent: int, name: bytes, path: bytes) -> int:
        """Open the folder ``name`` in ``parent``, create it if it is missing, and mark its ``path`` as placed.

        A folder that existed before the restore gets its stored owner and mode at this point. The caller closes the
        result.
        """
        marks = self._record.marks
        was_placed = path in self._known_folders or PathMark.PLACED.of(path) in marks
        if was_placed and len(self._known_folders) < _MAX_KNOWN_FOLDERS:
            self._known_folders.add(path)
        try:
            folder = os.open(name, OPEN_FOLDER, dir_fd=parent)
        except FileNotFoundError:
            with suppress(FileExistsError):
                self._create_folder(parent, name, path)
                if was_placed:
                    self.recreated.add(path)
            folder = os.open(name, OPEN_FOLDER, dir_fd=parent)
        try:
            if not was_placed and PathMark.UNOWNED.of(path) in marks:
                self._apply_attributes(folder, path)
            if not was_placed:
                self._record.add([PathMark.PLACED.of(path)])
        except OSError:
            os.close(folder)
            raise
        return folder

    def _create_folder(self, parent: int, name: bytes, path: bytes) -> None:
        """Create a folder that has its owner and mode when it appears, so that the application can write to it."""
        with suppress(FileExistsError):
            os.mkdir(_NEW_FOLDER, 0o700, dir_fd=self._staging)
        with target_disk.Folders(self._staging) as folders:
            self._apply_attributes(folders.open(_NEW_FOLDER), path)
        if not target_disk.rename_without_replacing(self._staging, _NEW_FOLDER, parent, name):
            os.mkdir(name, 0o700, dir_fd=parent)
            with target_disk.Folders(parent) as folders:
                self._apply_attributes(folders.open(name), path)

    def _apply_attributes(self, folder: int, path: bytes) -> None:
        """Give an open folder the stored owner, mode and attributes of ``path``, but with full rights for its owner."""
        wanted = self._owners.attributes(self._folder_version(path))
        self._attributes.apply(folder, wanted._replace(mode=wanted.mode | stat.S_IRWXU), path)


def _without_ctime(found: os.stat_result) -> tuple[int, ...]:
    """Return the parts of a file's status that a rename leaves alone, to detect a change during the move."""
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_mode, found.st_uid, found.st_gid


def _move(source: int, staged: bytes, folder: int, name: bytes) -> None:
    """Move a staged file to ``name`` in ``folder`` without replacing anything, or raise FileExistsError.

    A file system without such a rename, as NFS, needs two steps: a link and an unlink.
    """
    if not target_disk.rename_without_replacing(source, staged, folder, name):
        os.link(staged, name, src_dir_fd=source, dst_dir_fd=folder, follow_symlinks=False)
        os.unlink(staged, dir_fd=source)
