"""The system calls of a restore. All functions raise OSError.

Nothing is written outside the target. Each folder is opened from its parent's descriptor without following a link, and
each call names one entry of such a folder. This also holds while another process replaces a folder by a link. The
only exception is a link that the set's settings follow.

A file is written under its `partial_name`, and gets its own name when content, owner, mode and time are complete.
Only a mounted file is written in place.
"""

from __future__ import annotations

import ctypes
import errno
import hashlib
import os
import stat
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Self

from threefold.protect.files.sources.mounts import mounted_within

_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_EXISTING_FILE: Final = os.O_NOFOLLOW | os.O_NONBLOCK  # opening a FIFO would block
NOT_ALLOWED: Final = {errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP}  # EINVAL: an id outside the user namespace
_PARTIAL: Final = b".threefold-partial-"
_RENAMEAT2: Final = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
_RENAME_NOREPLACE: Final = 1  # linux/fs.h


class Folders:
    """Opens the folders below ``top`` without following links, and keeps the last one open.

    It is for one thread; use it in a ``with`` statement. ``followed`` has the links that count as folders.
    """

    def __init__(self, top: int, followed: Container[bytes] = ()) -> None:
        """Start at the folder with the descriptor ``top``, which the caller keeps open."""
        self._followed = followed
        self._top = self._descriptor = top
        self._path = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Close the folder that was opened last. ``top`` stays open."""
        self._move(self._top, b"")

    def open(self, path: bytes) -> int:
        """Open the folder at a path below the top, and return its descriptor, which is valid until the next call."""
        if path != self._path:
            if not path.startswith(self._path + b"/"):
                self._move(self._top, b"")
            for name in filter(None, path[len(self._path) :].split(b"/")):
                inner = self._path + b"/" + name if self._path else name
                flags = _FOLDER & ~os.O_NOFOLLOW if inner in self._followed else _FOLDER
                self._move(os.open(name, flags, dir_fd=self._descriptor), inner)
        return self._descriptor

    def entry(self, path: bytes) -> tuple[int, bytes]:
        """Open the folder that contains a path, and return its descriptor and the path's last name."""
        folder, _, name = path.rpartition(b"/")
        return self.open(folder), name

    def _move(self, descriptor: int, path: bytes) -> None:
        """Make another open folder the current one, and close the previous one unless it is the top."""
        if self._descriptor != self._top:
            os.close(self._descriptor)
        self._descriptor, self._path = descriptor, path


@contextmanager
def opened_parent(target: Path) -> Iterator[int]:
    """Open the folder that contains the target, and provide its descriptor."""
    descriptor = os.open(target.parent, getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def status_of(folder: int, name: bytes) -> os.stat_result | None:
    """Return the status of the entry ``name`` in an open folder, without following a link, or None if it is absent."""
    try:
        return os.stat(name, dir_fd=folder, follow_symlinks=False)
    except FileNotFoundError:
        return None


@contextmanager
def opened_file(folder: int, name: bytes, flags: int) -> Iterator[tuple[int, os.stat_result]]:
    """Open an existing regular file in a folder, without following a link, and provide its descriptor and status.

    A file that has another name, perhaps outside the target, is not opened to write.
    """
    descriptor = os.open(name, flags | _EXISTING_FILE, dir_fd=folder)
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode) or (flags != os.O_RDONLY and found.st_nlink > 1):
            raise OSError(errno.EEXIST, "another process has replaced the file")
        yield descriptor, found
    finally:
        os.close(descriptor)


def partial_name(name: bytes) -> bytes:
    """Return the temporary name under which the file ``name`` is written until it is complete.

    It is the same in each run, so that a later run finds it. It is a hash, because a suffix could exceed the length
    limit of a name.
    """
    return _PARTIAL + hashlib.blake2s(name, digest_size=8).hexdigest().encode()


def is_temporary(name: bytes) -> bool:
    """Return whether this is the name of a file that a restore has not completed."""
    return name.startswith(_PARTIAL)


def create_partial(folder: int, partial: bytes) -> int:
    """Create an empty partial file, in the place of what an interrupted run has left, and return its descriptor."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    try:
        descriptor = os.open(partial, flags, 0o600, dir_fd=folder)
    except FileExistsError:
        os.unlink(partial, dir_fd=folder)
        descriptor = os.open(partial, flags, 0o600, dir_fd=folder)
    if os.geteuid():
        with suppress(OSError):  # the folder's default ACL can take away the owner's right to write
            os.fchmod(descriptor, 0o600)
    return descriptor


def rename_without_replacing(source: int, old: bytes, folder: int, new: bytes) -> bool:
    """Move the entry ``old`` of the folder ``source`` to ``new`` in ``folder``, unless that name is taken.

    Raises FileExistsError if it is taken. Returns False, and moves nothing, where that system call is missing, as on
    NFS.
    """
    if _RENAMEAT2 is None:
        return False
    if _RENAMEAT2(source, old, folder, new, _RENAME_NOREPLACE) == 0:
        return True
    if (number := ctypes.get_errno()) in {errno.EINVAL, errno.ENOSYS}:
        return False
    raise OSError(number, os.strerror(number))


def publish(folder: int, partial: bytes, name: bytes, *, overwrite: bool) -> None:
    """Give a complete file its name. Without ``overwrite``, raises FileExistsError if the name is taken."""
    if not overwrite:
        with suppress(PermissionError):  # a sandbox may deny this system call
            if rename_without_replacing(folder, partial, folder, name):
                return
        try:
            os.link(partial, name, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False)
        except OSError as error:
            if error.errno not in NOT_ALLOWED:  # these mean that the file system has no hard links
                raise
            if status_of(folder, name):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST)) from None
        else:
            os.unlink(partial, dir_fd=folder)
            return
    os.rename(partial, name, src_dir_fd=folder, dst_dir_fd=folder)


def make_writable(folder: int, name: bytes, found: os.stat_result) -> None:
    """Give this user full access to a folder that it owns. Root needs none."""
    if found.st_mode & stat.S_IRWXU != stat.S_IRWXU and 0 != os.geteuid() == found.st_uid:
        with suppress(NotImplementedError, ValueError):  # it is a link now, or the C library cannot avoid links
            os.chmod(name, stat.S_IMODE(found.st_mode) | stat.S_IRWXU, dir_fd=folder, follow_symlinks=False)


def remove(folder: int, name: bytes) -> int:
    """Delete an entry and everything below it, but nothing on another file system. Returns the number of entries."""
    found = status_of(folder, name)
    if found is None:
        return 0
    if not stat.S_ISDIR(found.st_mode):
        os.unlink(name, dir_fd=folder)
        return 1
    if found.st_dev != os.fstat(folder).st_dev:
        raise OSError(errno.EBUSY, "another file system is mounted there")
    make_writable(folder, name, found)
    inner = os.open(name, _FOLDER, dir_fd=folder)
    try:
        count = sum(remove(inner, each) for each in names_in(inner))
    finally:
        os.close(inner)
    os.rmdir(name, dir_fd=folder)
    return count + 1


def names_in(folder: int) -> Iterator[bytes]:
    """Yield the names of the entries in an open folder, in no particular order."""
    with os.scandir(folder) as entries:
        yield from (os.fsencode(each.name) for each in entries)


def sync_file_system(path: Path) -> None:
    """Write the file system that has ``path``, and those mounted at or below it, to their disks (syncfs(2)).

    One call replaces an fsync of each file.
    """
    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)
    folder = path if path.is_dir() and not path.is_symlink() else path.parent
    mounted = () if path.is_symlink() else mounted_within(path)
    places = [folder, *(each for each in mounted if os.path.isdir(each) or os.path.isfile(each))]  # noqa: PTH112, PTH113 - never raise
    if syncfs is None or not all(os.access(each, os.R_OK) for each in places):
        os.sync()
        return
    for place in dict.fromkeys(places):
        descriptor = os.open(place, os.O_RDONLY | os.O_NONBLOCK)
        try:
            if syncfs(descriptor):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        finally:
            os.close(descriptor)
