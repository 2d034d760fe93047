"""A folder or one file of this host as a `Source`. Only a link at the root is followed."""

# ruff: noqa: PTH115, PTH208 - names are bytes, and pathlib is too slow for a million files

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat as modes
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from threefold.engine.files import xattrs
from threefold.engine.files.holes import chunks_of
from threefold.engine.files.source import Opened, Stat, excluding
from threefold.engine.files.unstored import HAS_KEY, MAX_NAMED, SPECIAL, WITHHELD
from threefold.engine.files.volumes import is_volume
from threefold.storage.files import attributes
from threefold.storage.files.version import Flag, Kind
from threefold.storage.vault.chunker import CHUNK_BYTES

_GONE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_KINDS: Final = {modes.S_IFREG: Kind.FILE, modes.S_IFDIR: Kind.FOLDER, modes.S_IFLNK: Kind.LINK}
_FOLDER: Final = Kind.FOLDER
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_NS_MAX: Final = 2**63 - 1
_ATTRIBUTES_READ: Final = Flag.ATTRIBUTES_READ
_OWNER_FLAGS: Final = {"name": Flag.OWNERS_BY_NAME, "number": Flag.OWNERS_BY_NUMBER}


class Folder:
    """``before_listing`` is called with each folder and with the root, before they are read.

    ``withheld``: the excluded paths with Threefold's secrets. ``store_keys``: a small file with one of these texts is
    unreadable. ``owners``: the set's setting.
    """

    def __init__(
        self,
        root: Path,
        exclude: Sequence[str] = (),
        *,
        withheld: Sequence[str] = (),
        store_keys: Mapping[bytes, str] | None = None,
        owners: str | None = None,
    ) -> None:
        self.root = root
        self.left_out = {os.fsencode(each): WITHHELD for each in withheld if os.path.lexists(root / each)}
        self._store_keys = store_keys or {}
        self._root_flags = _OWNER_FLAGS[owners] if owners else 0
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

    def has_attributes(self, path: bytes) -> bool:
        with suppress(OSError):
            return bool(xattrs.names_of(self._full(path)))
        return False

    def look_for_containers(self) -> bool:
        """Mark the root if it is a container's volume. Returns whether that is new. Blocks."""
        is_new = not self._root_flags and is_volume(self.root)
        self._root_flags |= Flag.OWNERS_BY_NUMBER * is_new
        return is_new

    def walk(self, path: bytes, *, deep: bool = True) -> Iterator[tuple[bytes, Stat | OSError]]:
        if not path:
            self._real = os.path.realpath(bytes(self.root))
            self.before_listing(path, self._real)
        self._forget_gone(path, deep=deep)
        if not self._is_inside(path):
            return
        levels = [iter([path])]
        while levels:
            for each in levels[-1]:
                try:
                    found = None if self.excluded(each) else self._status(each)
                    if found is not None:
                        yield each, found
                        if found.kind is _FOLDER and deep:
                            levels.append(self._children(each))
                            break
                except OSError as error:
                    # Only root can read the lost+found of a mounted file system.
                    if error.errno not in _GONE and (each, error.errno) != (b"lost+found", errno.EACCES):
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

    def _status(self, path: bytes) -> Stat | None:
        """None for a socket, a pipe or a device."""
        found = _stat(os.lstat(full := self._full(path)))
        if found is None:
            if len(self.left_out) < MAX_NAMED:
                self.left_out[path] = SPECIAL
            return None
        if found.kind is _FOLDER and (items := xattrs.read(full)):
            found = found._replace(inode=_hash(items))
        return found if path else found._replace(mode=found.mode | self._root_flags)

    def _forget_gone(self, path: bytes, *, deep: bool) -> None:
        """Remove the special files that no longer exist from ``left_out``."""
        for each, reason in list(self.left_out.items()):
            if reason is SPECIAL and (deep or each == path) and not self._is_special(each):
                self.left_out.pop(each, None)

    def _is_special(self, path: bytes) -> bool:
        with suppress(OSError):
            return _stat(os.lstat(self._full(path))) is None
        return False

    def _open(self, path: bytes) -> tuple[int | None, Opened | None]:
        full = self._full(path)
        found = None if self.excluded(path) else self._status(path)
        if found is None or found.kind is not Kind.FILE:
            items = xattrs.read(full) if found and found.kind is _FOLDER else {}
            if found is None or not self._is_inside(path):
                return None, None
            if found.kind is Kind.LINK:
                return None, _opened(found, iter([os.readlink(full)]), items)
            return None, _opened(found._replace(inode=_hash(items)), iter([]), items)
        descriptor = os.open(full, _READ)
        try:
            return descriptor, self._opened_file(descriptor, path)
        except OSError:
            os.close(descriptor)
            raise

    def _opened_file(self, descriptor: int, path: bytes) -> Opened | None:
        found, full = _stat(os.fstat(descriptor)), self._full(path)
        # A folder on the way may have become a link since.
        inside = os.readlink(b"/proc/self/fd/%d" % descriptor) in {full, full + b" (deleted)"} or self._is_inside(path)
        if found is None or found.kind is not Kind.FILE or not inside:
            return None
        # Up to the size that the file had when it was opened, so that a growing one ends.
        content = chunks_of(descriptor, found.size)
        if self._store_keys and found.size <= CHUNK_BYTES:
            content = map(self._without_key, content)
        found = found if path else found._replace(mode=found.mode | self._root_flags)
        return _opened(found, content, xattrs.read(descriptor))

    def _without_key(self, data: bytes) -> bytes:
        for key, store in self._store_keys.items():
            if key in data:
                raise PermissionError(errno.EACCES, f"{HAS_KEY} {store}")
        return data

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
    mode = mode & 0o7777 | _ATTRIBUTES_READ
    if not -_NS_MAX < mtime < _NS_MAX:
        mtime = 0
    if kind is _FOLDER:
        return Stat(kind, mode, uid, gid, 0, mtime)
    return tuple.__new__(Stat, (kind, mode, uid, gid, size, mtime, found.st_ctime_ns, inode))


def _hash(items: Mapping[bytes, bytes]) -> int:
    return zlib.crc32(attributes.pack(items))


def _opened(found: Stat, content: Iterator[bytes], items: Mapping[bytes, bytes]) -> Opened:
    """The attributes get the names of the accounts in their ACLs."""
    if not items:
        return Opened(found, content, *_names(found.uid, found.gid))
    names = {each.key: _names(each.number, each.number)[each.kind == "group"] for each in attributes.accounts_in(items)}
    return Opened(found, content, *_names(found.uid, found.gid), attributes.pack({**items, **names}))


@lru_cache(1024)
def _names(uid: int, gid: int) -> tuple[bytes, bytes]:
    def name(find: Callable[[int], Sequence[object]], number: int) -> bytes:
        try:
            return os.fsencode(str(find(number)[0]))[:255]
        except KeyError:
            return b""

    return name(pwd.getpwuid, uid), name(grp.getgrgid, gid)
