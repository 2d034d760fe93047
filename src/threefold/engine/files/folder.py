"""A folder or one file of this host as a `Source`. Only a link at the root is followed."""

# ruff: noqa: PTH115, PTH208 - names are bytes, and pathlib is too slow for a million files

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat as modes
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from threefold.engine.files.source import Opened, Stat, excluding
from threefold.storage.files.version import Kind
from threefold.storage.vault.chunker import CHUNK_BYTES

_GONE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_KINDS: Final = {modes.S_IFREG: Kind.FILE, modes.S_IFDIR: Kind.FOLDER, modes.S_IFLNK: Kind.LINK}
_FOLDER: Final = Kind.FOLDER
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_NS_MAX: Final = 2**63 - 1


class Folder:
    """``before_listing`` is called with each folder and with the root, before they are read."""

    def __init__(self, root: Path, exclude: Sequence[str] = ()) -> None:
        self.root = root
        self.excluded = excluding(exclude)
        self.before_listing: Callable[[bytes, bytes], None] = lambda *_: None  # the relative and the real path
        self._real = os.path.realpath(bytes(root))

    def identity(self) -> tuple[int, int, bytes] | None:
        """Changes when the root is replaced or moved, or something is mounted there. None: it is absent."""
        try:
            descriptor = os.open(self.root, os.O_PATH | os.O_CLOEXEC)
        except OSError:
            return None
        try:
            found = os.fstat(descriptor)
            return found.st_dev, found.st_ino, os.readlink(b"/proc/self/fd/%d" % descriptor)
        finally:
            os.close(descriptor)

    def has(self, path: bytes) -> bool:
        return os.path.lexists(self._full(path))

    def walk(self, path: bytes, *, deep: bool = True) -> Iterator[tuple[bytes, Stat | OSError]]:
        if not path:
            self._real = os.path.realpath(bytes(self.root))
            self.before_listing(path, self._real)
        if not self._is_inside(path):
            return
        levels = [iter([path])]
        while levels:
            for each in levels[-1]:
                try:
                    found = None if self.excluded(each) else _stat(os.lstat(self._full(each)))
                    if found is not None:
                        yield each, found
                        if found.kind is _FOLDER and deep:
                            levels.append(self._children(each))
                            break
                except OSError as error:
                    if error.errno not in _GONE:
                        yield each, error
            else:
                levels.pop()

    @contextmanager
    def open(self, path: bytes) -> Iterator[Opened | None]:
        descriptor = None
        try:
            descriptor, opened = self._open(path)
        except OSError as error:
            if error.errno not in _GONE:
                raise
            opened = None
        try:
            yield opened
        finally:
            if descriptor is not None:
                os.close(descriptor)

    def prefetch(self, path: bytes) -> None:
        """The kernel's read-ahead works only within a file. This lets the disk read many small ones at a time."""
        with suppress(OSError):
            if not modes.S_ISREG(os.lstat(full := self._full(path)).st_mode):
                return  # opening a device can have effects
            descriptor = os.open(full, _READ)
            try:
                os.posix_fadvise(descriptor, 0, CHUNK_BYTES, os.POSIX_FADV_WILLNEED)
            finally:
                os.close(descriptor)

    def _open(self, path: bytes) -> tuple[int | None, Opened | None]:
        full = self._full(path)
        found = None if self.excluded(path) else _stat(os.lstat(full))
        if found is None or found.kind is not Kind.FILE:
            if found is None or not self._is_inside(path):
                return None, None
            return None, _opened(found, iter([os.readlink(full)] if found.kind is Kind.LINK else []))
        descriptor = os.open(full, _READ)
        found = _stat(os.fstat(descriptor))
        # A folder on the way may have become a link since.
        inside = os.readlink(b"/proc/self/fd/%d" % descriptor) in {full, full + b" (deleted)"} or self._is_inside(path)
        if found is None or found.kind is not Kind.FILE or not inside:
            return descriptor, None
        return descriptor, _opened(found, _content(descriptor, found.size))

    def _full(self, path: bytes) -> bytes:
        return self._real + b"/" + path if path else self._real

    def _is_inside(self, path: bytes) -> bool:
        parent = self._full(path.rpartition(b"/")[0])
        return not path or os.path.realpath(parent) == parent

    def _children(self, folder: bytes) -> Iterator[bytes]:
        self.before_listing(folder, self._full(folder))
        names = sorted(os.listdir(self._full(folder)))
        return map((folder + b"/" if folder else b"").__add__, names)


def _stat(found: os.stat_result) -> Stat | None:
    """None for a socket, a pipe or a device."""
    mode, inode, _, _, uid, gid, size = found[:7]
    kind, mtime = _KINDS.get(mode & 0o170000), found.st_mtime_ns
    if kind is None:
        return None
    if not -_NS_MAX < mtime < _NS_MAX:
        mtime = 0
    if kind is _FOLDER:
        return Stat(kind, mode & 0o7777, uid, gid, 0, mtime)
    return tuple.__new__(Stat, (kind, mode & 0o7777, uid, gid, size, mtime, found.st_ctime_ns, inode))


def _content(descriptor: int, size: int) -> Iterator[bytes]:
    """Up to the size that the file had when it was opened, so that a growing one ends."""
    while size > 0 and (data := os.read(descriptor, min(size, CHUNK_BYTES))):
        size -= len(data)
        yield data


def _opened(found: Stat, content: Iterator[bytes]) -> Opened:
    return Opened(found, content, *_names(found.uid, found.gid))


@lru_cache(1024)
def _names(uid: int, gid: int) -> tuple[bytes, bytes]:
    def name(find: Callable[[int], Sequence[object]], number: int) -> bytes:
        try:
            return os.fsencode(str(find(number)[0]))[:255]
        except KeyError:
            return b""

    return name(pwd.getpwuid, uid), name(grp.getgrgid, gid)
