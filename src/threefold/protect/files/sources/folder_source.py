"""A folder or one file of this host as a `FileSource`. Only a link at the root, and those of `follow`, are followed.

`OutwardLinks` finds the symbolic links that lead out of a set. The stores have such a link, but not the files behind
it.
"""
# ruff: noqa: PTH115, PTH116, PTH118, PTH120 - names are bytes
# ruff: noqa: PTH115, PTH208 - names are bytes, and pathlib is too slow for a million files

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
import stat as modes
import time
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, Final, TypeVar, cast

from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.protect.files.sources import xattrs
from threefold.protect.files.sources.file_source import Opened, Stat, excluding
from threefold.protect.files.sources.holes import chunks_of
from threefold.protect.files.sources.mounts import is_volume, mounts_of, remote_file_system
from threefold.protect.files.sources.path_changes import HAS_KEY, MAX_NAMED, SPECIAL, WITHHELD
from threefold.protect.files.sources.plain_files import Found, Listed, PlainFiles, with_status
from threefold.storage.files import extended_attributes
from threefold.storage.files.file_version import Flag, Kind
from threefold.storage.vault.chunker import CHUNK_BYTES

_MAX_LINKS: Final = 10_000  # outward links that are remembered
_ANSWER_S: Final = 2.0  # for the answer of a target's file system; commits wait this long once if it hangs
_OF_THE_KERNEL: Final = (b"/dev/", b"/proc/", b"/sys/")  # an image links its logs to /dev/stdout
_SHARED_MEMORY: Final = b"/dev/shm/"

T = TypeVar("T")

_GONE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_KINDS: Final = {modes.S_IFREG: Kind.FILE, modes.S_IFDIR: Kind.FOLDER, modes.S_IFLNK: Kind.LINK}
_FOLDER: Final = Kind.FOLDER
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_NEW_NS: Final = 600 * 10**9  # a file that was linked or changed this recently may still be open
_NS_MAX: Final = 2**63 - 1
_ATTRIBUTES_READ: Final = Flag.ATTRIBUTES_READ
_OWNER_FLAGS: Final = {"name": Flag.OWNERS_BY_NAME, "number": Flag.OWNERS_BY_NUMBER}
_GROUP_FILES: Final = (4, 500)  # files in a group, at least and at most; one change makes all of them cost more
_Entry = tuple[bytes, Stat | OSError] | Listed


def is_below(path: bytes, folder: bytes) -> bool:
    """Return whether a path is the folder or is in it, by their names alone. Pure."""
    return path == folder or path.startswith(folder.rstrip(b"/") + b"/")


def _written_target(link: bytes, top: bytes, protected: Iterable[bytes]) -> bytes | None:
    """Return the path to which the text of a link leads, if that is outside the ``protected`` folders.

    Returns None otherwise, for a path that is no link, and for a target in /dev, /proc or /sys, except /dev/shm. It
    does not touch the target's file system.

    ``top`` is the root, or the target of the followed link, that contains the link. A recovery puts a followed target
    in the place of its link, so only a relative link into it keeps working.
    """
    try:
        written = os.readlink(link)
    except OSError:
        return None
    target = os.path.normpath(os.path.join(os.path.dirname(link), written))
    if target.startswith(_OF_THE_KERNEL) and not target.startswith(_SHARED_MEMORY):
        return None
    inside = protected if written.startswith(b"/") else (top, *protected)
    return None if any(is_below(target, each) for each in inside) else target


def _has_content(target: bytes) -> bool:
    """Return whether a file or a folder is at this path. What this user may not see counts too."""
    try:
        return stat.S_IFMT(os.stat(target).st_mode) in {stat.S_IFREG, stat.S_IFDIR}
    except OSError as error:
        return isinstance(error, PermissionError)


def _resolved(link: bytes) -> tuple[bytes, bool]:
    """Follow a link to its end, and return the real path there, and whether it has a file or a folder."""
    return (target := os.path.realpath(link)), _has_content(target)


class OutwardLinks:
    """Keeps track of the links that lead out of one set.

    ``found`` has the target of each such link. ``protected`` has the folders of the set and of the other sets. The
    methods block, and may run in several threads. A target whose file system does not answer counts as outside.
    """

    def __init__(self) -> None:
        self.found: dict[bytes, bytes] = {}
        self.protected: Sequence[bytes] = ()
        self._dangling: dict[bytes, bytes] = {}  # no event announces that their target appears
        self._unanswered: Future[Any] | None = None

    def examine(self, path: bytes, full: bytes, top: bytes) -> None:
        """Record whether ``path`` is a link out of the set at this moment, and forget it otherwise.

        The path need not be a link, and need not exist. ``full`` is its real path, and ``top`` is as in
        `_written_target`.
        """
        kept = None
        if target := _written_target(full, top, self.protected):
            target, exists = self._in_time(partial(_resolved, full), (target, True))
            if not any(is_below(target, each) for each in self.protected):
                kept = self.found if exists else self._dangling
                if len(kept) < _MAX_LINKS:
                    kept[path] = target
        for links in (self.found, self._dangling):
            if links is not kept:
                links.pop(path, None)

    def known(self, path: bytes, *, deep: bool) -> list[bytes]:
        """Return the remembered outward links, dangling or not, at a path, and with ``deep`` also those below it."""
        if not deep:
            return [path] if path in self.found or path in self._dangling else []
        return [each for each in (*self.found.copy(), *self._dangling.copy()) if not path or is_below(each, path)]

    def appeared(self) -> list[bytes]:
        """Return the outward links whose target was absent, and exists now."""
        links = self._dangling.copy()
        return self._in_time(lambda: [path for path in links if _has_content(links[path])], []) if links else []

    def _in_time(self, question: Callable[[], T], otherwise: T) -> T:
        """Run a ``question`` to a file system outside the set, and return ``otherwise`` if it hangs for `_ANSWER_S`.

        While one question has no answer, no further one is asked.
        """
        if self._unanswered is not None and not self._unanswered.done():
            return otherwise
        answer = in_own_thread(question)
        try:
            return answer.result(_ANSWER_S)
        except TimeoutError:
            self._unanswered = answer
            return otherwise


class FolderSource:
    """Reads a set from this host's file systems.

    A `Watch` sets two hooks. ``before_listing`` is called with each folder and with the root, before they are read.
    ``before_reading`` is called with each file that can change without an event in its folder, and with whether that is
    so permanently.

    ``follow`` names the links that are read as their targets, and ``others`` the paths of the other sets of this host.
    ``withheld`` has the excluded paths with Threefold's secrets. A small file that contains one of the ``store_keys``
    counts as unreadable. ``owners`` is the set's setting of that name. ``left_out`` collects the paths that are never
    stored, each with the reason.
    """

    def __init__(
        self,
        root: Path,
        exclude: Sequence[str] = (),
        *,
        withheld: Sequence[str] = (),
        store_keys: Mapping[bytes, str] | None = None,
        owners: str | None = None,
        follow: Sequence[str] = (),
        others: Sequence[Path] = (),
    ) -> None:
        """Locate the set's folder ``root``, without listing it. ``exclude`` has the patterns to leave out."""
        self.root = root
        self.links = OutwardLinks()
        self.has_hard_links = False
        self.folders = 0  # as the last finished scan of the whole set has counted them
        self.before_reading: Callable[[bytes, bytes, bool], None] = lambda *_: None
        self._follow = sorted(map(os.fsencode, follow))
        self._others = others
        self.left_out = {os.fsencode(each): WITHHELD for each in withheld if os.path.lexists(root / each)}
        self._store_keys = store_keys or {}
        self._root_flags = _OWNER_FLAGS[owners] if owners else 0
        self.excluded, self._has_patterns = excluding(exclude), bool(exclude)
        self.before_listing: Callable[[bytes, bytes], None] = lambda *_: None  # the relative and the real path
        self.locate()

    def locate(self) -> None:
        """Resolve the links that are followed, and read the mounts. Each scan of the whole set begins with this.

        ``roots`` then has the real path of the root, and of each followed link. ``places`` has the paths of these and
        of the mount points.
        """
        roots = self._find_roots()
        mounted = {
            b"/".join(filter(None, (top, bytes(each.place)[len(real) :].strip(b"/"))))
            for top, real in roots.items()
            for each in mounts_of(Path(os.fsdecode(real)))
            if is_below(bytes(each.place), real)
        }
        self.roots, self.places = roots, {each for each in (*roots, *mounted) if not self.excluded(each)}
        self.links.protected = [roots[b""], *(os.path.realpath(bytes(each)) for each in self._others)]

    def real_roots(self) -> list[Path]:
        """Return the real paths to which the root and the followed links lead at this moment."""
        return [Path(os.fsdecode(each)) for each in self._find_roots().values()]

    def remote_file_system(self) -> str:
        """Return the type of a file system in the set on which changes cannot be watched, or "" if there is none."""
        return next(filter(None, map(remote_file_system, self.real_roots())), "")

    def identity(self) -> tuple[object, ...] | None:
        """Return a value that changes when the root or a followed link is replaced or moved, or gets a mount.

        Returns None if the root is absent.
        """
        root = _identity(bytes(self.root))
        return root and (root, *(_identity(bytes(self.root) + b"/" + each) for each in self._follow))

    def full(self, path: bytes) -> bytes:
        """Return the absolute path in the file system for a path of the set, with the followed links resolved."""
        return _full(self.roots, path)

    def examine_link(self, path: bytes) -> None:
        """Note in ``links`` whether a link at this path leads out of the set. Blocks."""
        full = self.full(path)
        self.links.examine(path, full, next((each for each in self.roots.values() if is_below(full, each)), full))

    def look_for_link_targets(self) -> None:
        """Find the links out of the set whose target has appeared. Blocks."""
        for path in self.links.appeared():
            self.examine_link(path)

    def has(self, path: bytes) -> bool:
        """Return whether anything exists at this path of the set, even a dangling link."""
        return os.path.lexists(self.full(path))

    def times(self, folder: bytes) -> tuple[int, int]:
        """Return the ctime and the mtime of a folder, in nanoseconds, or zeros if it is gone."""
        with suppress(OSError):
            found = os.lstat(self.full(folder))
            return found.st_ctime_ns, found.st_mtime_ns
        return 0, 0

    def has_attributes(self, path: bytes) -> bool:
        """Return whether a path has extended attributes of a kind that is stored. An error counts as none."""
        with suppress(OSError):
            return bool(xattrs.names_of(self.full(path)))
        return False

    def look_for_containers(self) -> bool:
        """Flag the root to keep its owners' numbers if it is a container's volume, and return whether that is new.

        A set whose settings name a rule for the owners stays as it is. Blocks.
        """
        is_new = not self._root_flags and is_volume(self.root)
        self._root_flags |= Flag.OWNERS_BY_NUMBER * is_new
        return is_new

    def walk(self, path: bytes, *, deep: bool = True) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield the path with its status, and with ``deep`` everything below it, as `FileSource.walk` describes."""
        if not deep:
            return cast("Iterator[tuple[bytes, Stat | OSError]]", self._walk(path, deep=False))
        return chain.from_iterable(
            each.entries() if isinstance(each, PlainFiles) else [each] for each in self.scan(path)
        )

    def scan(self, path: bytes, *, in_processes: bool = False) -> Generator[Found, None, None]:
        """Walk a tree, and yield neighbouring regular files together as `PlainFiles`, which compare faster.

        With ``in_processes``, a large tree uses all cores.
        """
        for each in with_status(self._walk(path, deep=True), in_processes=in_processes):
            if isinstance(each, Listed):
                paths = map(each.prefix.__add__, each.names)
                yield from cast("Iterator[Found]", self._entries(paths, self._children))
            else:
                yield each

    def _walk(self, path: bytes, *, deep: bool) -> Iterator[_Entry]:
        """Yield the entries at a path for `walk` and `scan`, with groups of regular files still without their status.

        It first brings the known links and special files there up to date, and for the root also the mounts.
        """
        if not path:
            self.locate()
            self.before_listing(path, self.roots[b""])
        self._forget_gone(path, deep=deep)
        for each in self.links.known(path, deep=deep):
            self.examine_link(each)
        if self._is_inside(path):
            folders = yield from self._entries(iter([path]), self._grouped_children if deep else None)
            self.folders = folders if deep and not path else self.folders

    def _entries(
        self, paths: Iterator[bytes], children: Callable[[bytes], Iterator[bytes | Listed]] | None
    ) -> Generator[_Entry, None, int]:
        """Yield the paths with their status or error, depth first, and return the number of folders that were listed.

        ``children`` lists a folder; without it, nothing below the paths is given. Excluded, special and vanished paths
        are skipped.
        """
        levels: list[Iterator[bytes | Listed]] = [paths]
        folders = 0
        while levels:
            for each in levels[-1]:
                if isinstance(each, Listed):
                    yield each
                    continue
                try:
                    found = None if self.excluded(each) else self._status(each)
                    if found is not None:
                        yield each, found
                        if found.kind is _FOLDER and children:
                            levels.append(children(each))
                            folders += 1
                            break
                except OSError as error:
                    # Only root can read the lost+found of a mounted file system.
                    if error.errno not in _GONE and (each, error.errno) != (b"lost+found", errno.EACCES):
                        yield each, error
            else:
                levels.pop()
        return folders

    @contextmanager
    def open(self, path: bytes) -> Iterator[Opened | None]:
        """Open a path for reading, as `FileSource.open` describes. An excluded or special path counts as absent."""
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
        """Ask the kernel to read the start of a file into its cache, because the file will be read soon.

        The kernel's own read-ahead works only within a file. This lets the disk read many small files at a time.
        """
        with suppress(OSError):
            if not modes.S_ISREG(os.lstat(full := self.full(path)).st_mode):
                return  # opening a device can have effects
            descriptor = os.open(full, _READ)
            try:
                os.posix_fadvise(descriptor, 0, CHUNK_BYTES, os.POSIX_FADV_WILLNEED)
            finally:
                os.close(descriptor)

    def _status(self, path: bytes) -> Stat | None:
        """Return the status of one path, or None for a socket, a pipe or a device, which is noted in ``left_out``.

        A link is checked for leading out of the set. A hard link or a mounted file is announced to ``before_reading``.
        Raises OSError.
        """
        found = _stat(info := os.lstat(full := self.full(path)))
        if found is None:
            if len(self.left_out) < MAX_NAMED:
                self.left_out[path] = SPECIAL
            return None
        if found.kind is _FOLDER:
            found = found._replace(inode=_hash(items)) if (items := xattrs.read(full)) else found
        elif found.kind is Kind.LINK:
            self.examine_link(path)
        elif info.st_nlink > 1 or path in self.places:  # it can be written through a path in another folder
            self.has_hard_links |= info.st_nlink > 1
            self.before_reading(path, full, True)
            found = _stat(os.lstat(full)) or found
        return found if path else found._replace(mode=found.mode | self._root_flags)

    def _forget_gone(self, path: bytes, *, deep: bool) -> None:
        """Remove the special files that no longer exist from ``left_out``."""
        for each, reason in list(self.left_out.items()):
            if reason is SPECIAL and (deep or each == path) and not self._is_special(each):
                self.left_out.pop(each, None)

    def _is_special(self, path: bytes) -> bool:
        """Return whether a socket, a pipe or a device is at this path."""
        with suppress(OSError):
            return _stat(os.lstat(self.full(path))) is None
        return False

    def _open(self, path: bytes) -> tuple[int | None, Opened | None]:
        """Open a path for `open`, and return the descriptor that the caller has to close, and the opened entry.

        Only a regular file has a descriptor. The entry is None for a path that is not stored. Raises OSError.
        """
        full = self.full(path)
        found = None if self.excluded(path) else self._status(path)
        if found is None or found.kind is not Kind.FILE:
            items = xattrs.read(full) if found and found.kind is _FOLDER else {}
            if found is None or not self._is_inside(path):
                return None, None
            if found.kind is Kind.LINK:
                return None, with_names(found, iter([os.readlink(full)]), items)
            return None, with_names(found._replace(inode=_hash(items)), iter([]), items)
        if time.time_ns() - found.ctime_ns < _NEW_NS:
            self.before_reading(path, full, False)
        descriptor = os.open(full, _READ)
        try:
            return descriptor, self._opened_file(descriptor, path)
        except OSError:
            os.close(descriptor)
            raise

    def _opened_file(self, descriptor: int, path: bytes) -> Opened | None:
        """Return the status, the content and the attributes of the file that is open as ``descriptor``.

        Returns None if what was opened is no regular file, or is outside the set.
        """
        found, full = _stat(os.fstat(descriptor)), self.full(path)
        # A folder on the way may have become a link since.
        inside = os.readlink(b"/proc/self/fd/%d" % descriptor) in {full, full + b" (deleted)"} or self._is_inside(path)
        if found is None or found.kind is not Kind.FILE or not inside:
            return None
        # Up to the size that the file had when it was opened, so that a growing one ends.
        content = chunks_of(descriptor, found.size)
        if self._store_keys and found.size <= CHUNK_BYTES:
            content = map(self._without_key, content)
        found = found if path else found._replace(mode=found.mode | self._root_flags)
        return with_names(found, content, xattrs.read(descriptor))

    def _without_key(self, data: bytes) -> bytes:
        """Pass on the content of a small file, or raise PermissionError if it contains the secret key of a store."""
        for key, store in self._store_keys.items():
            if key in data:
                raise PermissionError(errno.EACCES, f"{HAS_KEY} {store}")
        return data

    def _find_roots(self) -> dict[bytes, bytes]:
        """Return the real path of the root, under the key b"", and of the target of each link that is followed.

        A link stays a link if its target overlaps the set, which would store files twice, or without end.
        """
        roots = {b"": os.path.realpath(bytes(self.root))}
        for link in self._follow:
            parent, _, name = _full(roots, link).rpartition(b"/")
            target = os.path.realpath(parent + b"/" + name)
            overlaps = any(is_below(target, each) or is_below(each, target) for each in roots.values())
            if not overlaps and os.path.realpath(parent) == parent:
                roots[link] = target
        return roots

    def _is_inside(self, path: bytes) -> bool:
        """Return whether a path really is in the set: no folder above it is a link that is not followed."""
        parent = self.full(path.rpartition(b"/")[0])
        try:  # the kernel resolves a path in one call, while `realpath` makes one for each folder
            if not path or _opened_identity(parent)[2] == parent:
                return True
        except OSError as error:
            if error.errno == errno.ENOENT:
                return True
        return os.path.realpath(parent) == parent

    def _children(self, folder: bytes) -> Iterator[bytes]:
        """List the paths in a folder in sorted order, after ``before_listing`` has had the chance to watch it."""
        self.before_listing(folder, self.full(folder))
        names = sorted(os.listdir(self.full(folder)))
        return map((folder + b"/" if folder else b"").__add__, names)

    def _grouped_children(self, folder: bytes) -> Iterator[bytes | Listed]:
        """List a folder as `_children` does, but with its neighbouring regular files in groups."""
        self.before_listing(folder, real := self.full(folder))
        names, others = [], set()
        with os.scandir(real) as entries:
            for entry in entries:
                names.append(entry.name)
                if not entry.is_file(follow_symlinks=False):
                    others.add(entry.name)
        names.sort()
        return self._grouped(folder + b"/" if folder else b"", real, names, others)

    def _grouped(self, prefix: bytes, real: bytes, names: list[bytes], others: set[bytes]) -> Iterator[bytes | Listed]:
        """Yield the sorted ``names`` of a folder as paths, with each run of regular files as `Listed` groups.

        ``others`` has the names that are no regular files. A run that is shorter than a group's minimum gives single
        paths.
        """
        others |= {each[len(prefix) :] for each in self.places if each.startswith(prefix)}  # a file may be mounted
        if self._has_patterns:
            names = [each for each in names if not self.excluded(prefix + each)]
        for is_other, neighbours in groupby(names, others.__contains__):
            while group := list(islice(neighbours, _GROUP_FILES[1])):
                if is_other or len(group) < _GROUP_FILES[0]:
                    yield from map(prefix.__add__, group)
                else:
                    yield Listed(prefix, real, group)


def followed_folders(root: Path, follow: Sequence[str]) -> frozenset[bytes]:
    """Return those links of the setting `follow` through which a restore into ``root`` may write. Blocks.

    A user who can replace a link must not direct root's writes to another user's folder. So the link has to belong to
    the owner of its target, to root, or to the user of this process.
    """
    found = set()
    for link, target in FolderSource(root, follow=follow).roots.items() if follow else ():
        with suppress(OSError):
            owner, folder = os.lstat(bytes(root) + b"/" + link).st_uid, os.lstat(target)
            if link and modes.S_ISDIR(folder.st_mode) and owner in {0, os.geteuid(), folder.st_uid}:
                found.add(link)
    return frozenset(found)


def _full(roots: dict[bytes, bytes], path: bytes) -> bytes:
    """Translate a path of the set into its absolute path, below the innermost of the ``roots`` that contains it.

    ``roots`` is in sorted order, so that the last one that matches is the innermost.
    """
    if len(roots) > 1:
        for link in reversed(roots):
            if link and is_below(path, link):
                return roots[link] + path[len(link) :]
    return roots[b""] + b"/" + path if path else roots[b""]


def _identity(path: bytes) -> tuple[int, int, bytes] | None:
    """Return the `_opened_identity` of a path, or None if it cannot be opened."""
    with suppress(OSError):
        return _opened_identity(path)
    return None


def _opened_identity(path: bytes) -> tuple[int, int, bytes]:
    """Return the device, the inode and the real path of what a path leads to. Raises OSError."""
    descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        found = os.fstat(descriptor)
        return found.st_dev, found.st_ino, os.readlink(b"/proc/self/fd/%d" % descriptor)
    finally:
        os.close(descriptor)


def _stat(found: os.stat_result) -> Stat | None:
    """Convert a result of stat(2) to a `Stat`, or return None for a socket, a pipe or a device."""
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
    """Return the checksum of a folder's extended attributes, by which its `Stat` shows their change."""
    return zlib.crc32(extended_attributes.pack(items))


def with_names(found: Stat, content: Iterator[bytes], items: Mapping[bytes, bytes]) -> Opened:
    """Build an `Opened` with the names of the owner and the group, and of the accounts in the ACLs of ``items``."""
    if not items:
        return Opened(found, content, *_names(found.uid, found.gid))
    names = {
        each.key: _names(each.number, each.number)[each.kind == "group"]
        for each in extended_attributes.accounts_in(items)
    }
    return Opened(found, content, *_names(found.uid, found.gid), extended_attributes.pack({**items, **names}))


@lru_cache(1024)
def _names(uid: int, gid: int) -> tuple[bytes, bytes]:
    """Return the names of a user and of a group on this host, with b"" for a number that has none."""

    def name(find: Callable[[int], Sequence[object]], number: int) -> bytes:
        """Look up the name of one account with ``find``, cut to 255 bytes, or return b"" if it has none."""
        try:
            return os.fsencode(str(find(number)[0]))[:255]
        except KeyError:
            return b""

    return name(pwd.getpwuid, uid), name(grp.getgrgid, gid)
