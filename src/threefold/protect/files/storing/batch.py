"""Reads changed paths into the versions and chunks of one entry.

`time_of_change` gives a new version its time. The kernel's event dates a change. A scan only shows that the path has
changed since the agent last knew it, so the change has an interval. Its time is then an estimate within that interval,
by which a recovery chooses. A file's ctime is no proof of its time at a path: it stays the same when its folder is
moved, or its volume is mounted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from threefold.protect.files.sources.file_source import FileSource, Opened, Stat
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import PathChange, Stamp, ancestors, is_within
from threefold.protect.files.storing.stored import StoredFiles
from threefold.storage.files import extended_attributes
from threefold.storage.files.file_version import Flag, Kind, Version
from threefold.storage.files.pack_writer import Packer
from threefold.storage.vault.chunker import Chunker, ChunkNamer
from threefold.storage.vault.pack import compress

FolderTimes = Sequence[tuple[int, int]]  # the ctime and the mtime of each folder above a path, in nanoseconds
_COARSE_US: Final = 2_000_000  # the coarsest clock of a file system
_STEP_US: Final = 1000  # `threefold files list` shows milliseconds, and each time must select one version
_CLOCK_STEP_US: Final = 1_000_000  # a version that seems older than its predecessor by more shows a changed clock

_PREFETCHED: Final = 256  # while this many files are read, the disk fetches the next ones


def time_of_change(
    stamp: Stamp, version: Version, previous: Version | None, folders: FolderTimes, *, ahead_us: int, now_us: int
) -> int:
    """Return the time of a version that was just read, by the primary's clock, for `Version.changed_us`.

    A watched change has the time of its event, and any other an estimate from the ctimes. A time that is about that of
    the ``previous`` version is moved to a millisecond after it. ``ahead_us`` is how far the primary's clock is ahead of
    this host's.
    """
    changed_us = stamp.at_us
    if not stamp.watched and version.ctime_ns:
        stayed = previous is not None and previous.inode == version.inode
        changed_us = min(_arrival(stamp, version.ctime_ns, () if stayed else folders, ahead_us), now_us)
    if previous is not None and -_CLOCK_STEP_US < changed_us - previous.changed_us < _STEP_US:
        return previous.changed_us + _STEP_US
    return changed_us


def _arrival(stamp: Stamp, ctime_ns: int, folders: FolderTimes, ahead_us: int) -> int:
    """Estimate when a file came to its path, from its own ctime and the times of the folders above it.

    Moving a folder sets the folder's ctime, but not its mtime. So a folder whose two times differ may have brought the
    file later than the file's ctime says.
    """
    moves_ns = [changed for changed, modified in folders if changed != modified]
    arrived_us = max([ctime_ns, *moves_ns]) // 1000 + ahead_us
    earliest_us = stamp.since_us - _COARSE_US
    if arrived_us < earliest_us:  # it was not there yet, so it came with a folder that has changed again, or a mount
        changes_us = (changed // 1000 + ahead_us for changed, _ in folders)
        arrived_us = min([stamp.at_us, *(each for each in changes_us if each >= earliest_us)])
    return max(arrived_us, stamp.since_us)


class PathRead(NamedTuple):
    """The result of reading one changed path: its new ``version``, still without the WAL positions and the time.

    ``previous`` is the stored version that it replaces. ``reused`` has its chunks that the stores have already, and
    that the entry does not bring. ``folders`` has the times of the folders above it, if they are needed to date it.
    ``appended`` says that the file begins with the whole content of ``previous``.
    """

    change: PathChange
    version: Version
    previous: Version | None
    reused: frozenset[bytes] = frozenset()
    folders: FolderTimes = ()
    appended: bool = False


@dataclass(frozen=True, slots=True)
class ReadContext:
    """What all batches of a run need to read files: the source, the stored versions, and the namer of chunks.

    ``may_delete`` decides whether a path that is absent may be stored as deleted.
    """

    source: FileSource
    stored: StoredFiles
    namer: ChunkNamer
    may_delete: Callable[[bytes], bool]


@dataclass(slots=True)
class Batch:
    """Collects the new versions and chunks for one entry of the journal.

    ``reads`` has the new versions, and ``examined`` every path that was read without an error, changed or not. The
    recorder notes what happens elsewhere while the batch is open. ``replaced`` and ``released`` have the paths and the
    chunks that other entries have changed. ``compared`` has the trees that a round has compared with the stored files,
    without knowing these reads. ``has_more`` says whether a file that was read while it was open is known to have more.
    """

    reading: ReadContext
    packer: Packer
    reads: dict[bytes, PathRead] = field(default_factory=dict)
    examined: list[bytes] = field(default_factory=list)
    folders: set[bytes] = field(default_factory=set)
    unreadable: list[tuple[PathChange, OSError]] = field(default_factory=list)
    vanished: bool = False  # a file was gone before it was read, so it may be elsewhere now
    replaced: set[bytes] = field(default_factory=set)
    released: set[bytes] = field(default_factory=set)
    compared: set[bytes] = field(default_factory=set)
    deleted_since: list[PathChange] = field(default_factory=list)  # read, and gone when they were read again
    cancelled: bool = False
    has_attributes: bool = False  # a file with extended attributes was found
    read_bytes: int = 0
    has_more: Callable[[bytes], bool] = lambda _: False
    _packed: set[bytes] = field(default_factory=set)
    _folder_times: dict[bytes, tuple[int, int]] = field(default_factory=dict)

    def read(self, changes: Sequence[PathChange]) -> Iterator[bool]:
        """Read the changed paths into the batch, in steps between which the caller does the asynchronous work. Blocks.

        It yields whenever a pack is full and has to be uploaded, and when `StoredFiles.takes_attributes` has to be
        decided. A path that cannot be read is added to ``unreadable``.
        """
        for at, change in enumerate(changes):
            if self.cancelled:
                return
            if not at % _PREFETCHED:
                self._prefetch(changes[at + _PREFETCHED : at + 2 * _PREFETCHED])
            previous = self.reading.stored.current(change.path)
            try:
                with self.reading.source.open(change.path) as opened:
                    if opened is None:
                        self._gone(change, previous)
                    else:
                        yield from self._found(change, previous, opened)
                self.examined.append(change.path)
            except OSError as error:
                self.unreadable.append((change, error))

    def mark(self, paths: Iterable[bytes], flag: int) -> None:
        """Add `Flag.OPEN` or `Flag.PARTIAL` to the new versions of these files. A set that is one file has neither."""
        for path in paths:
            read = self.reads.get(path)
            if path and read and read.version.kind is Kind.FILE:
                self.reads[path] = read._replace(version=read.version._replace(flags=read.version.flags | flag))

    def withhold(self, change: PathChange, *, min_growth: int) -> None:
        """Repeat a file's stored version as partial, if it was read while the file was open, and lacks this change.

        The file must have grown by ``min_growth`` bytes: the earlier state of a database is no part of the later one.
        """
        stored = self.reading.stored.current(change.path)
        if stored is None or not stored.is_open or stored.is_partial or not self.reading.stored.is_trusted(stored):
            return
        is_outdated = stored.size < change.size or stored.ctime_ns < change.ctime_ns
        if is_outdated and change.size - stored.size >= min_growth:
            self.reads[change.path] = PathRead(change, stored, stored, frozenset(stored.chunks))
            self.mark([change.path], Flag.PARTIAL)

    def drop_overtaken(self) -> list[PathChange]:
        """Remove the reads that another entry or a scan has overtaken, and return their changes to be read again."""
        stale = [each.change for each in self.reads.values() if self._is_overtaken(each)]
        for change in stale:
            del self.reads[change.path]
        self.mark(
            [path for path, read in self.reads.items() if read.version.is_open and self.has_more(path)], Flag.PARTIAL
        )
        return stale

    def within(self, trees: Collection[bytes]) -> list[PathChange]:
        """Return the changes whose new versions this batch already has at or below one of these trees."""
        return [each.change for path, each in self.reads.items() if is_within(path, trees)]

    def _prefetch(self, changes: Iterable[PathChange]) -> None:
        """Tell the source that these files will be read soon, so that the disk can fetch them early."""
        for change in changes:
            if change.size > 0:
                self.reading.source.prefetch(change.path)

    def _is_overtaken(self, read: PathRead) -> bool:
        """Decide whether a read may be outdated by what has happened since the batch was opened.

        It is if another entry has dealt with its path or has released a chunk that it reuses. It also is if it replaces
        a stored version in a tree that a round has compared since.
        """
        path = read.change.path
        if not self.released.isdisjoint(read.reused):
            return True
        if path in self.replaced:
            stored = self.reading.stored.current(path)
            is_only_withheld = stored and stored.is_partial and read.previous and stored.data == read.previous.data
            if not is_only_withheld:
                return True
        return bool(self.compared) and read.previous is not None and is_within(path, self.compared)

    def _gone(self, change: PathChange, previous: Version | None) -> None:
        """Handle a path that does not exist: add its deletion to the batch, if it is stored and may count as deleted.

        If this batch has already read the file, that content stays, and the deletion is left to the next round.
        """
        self.vanished = True
        first = self.reads.get(change.path)
        if first and first.version.kind:
            self.deleted_since.append(change)
        elif previous is not None and self.reading.may_delete(change.path):
            self.reads.setdefault(change.path, PathRead(change, Version(change.path), previous))

    def _found(self, change: PathChange, previous: Version | None, opened: Opened) -> Iterator[bool]:
        """Read an existing path into the batch, and keep its version if that differs from the stored one.

        It yields as `read` does.
        """
        stat = opened.stat
        reused = set[bytes]()
        trusted = previous if previous and self.reading.stored.is_trusted(previous) else None
        data = bytearray()
        appended = False
        if stat.kind is Kind.FILE:
            if opened.attributes and self.reading.stored.takes_attributes is None:
                self.has_attributes = True
                yield True
            own = set(trusted.chunks if trusted else ())
            size = 0
            for chunk in chunks_from(opened.content):
                if previous and size < previous.size <= size + len(chunk):
                    appended = self._is_content_of(previous, data, chunk[: previous.size - size])
                data += self._name(chunk, own, reused)
                size += len(chunk)
                self.read_bytes += len(chunk)
                if self.cancelled:
                    return
                if self.packer.full:
                    yield True
            stat = stat._replace(size=size)
        else:
            data += b"".join(opened.content)
            if stat.is_folder:
                self.folders.add(change.path)
        version = self._version(change.path, opened, stat, bytes(data), previous)
        first = self.reads.pop(change.path, None)
        if trusted is None or _without_origin(version) != _without_origin(trusted):
            if first:  # its stamp is the earlier one, and a stamp must never be too high
                change = first.change
            folders = self._times_above(change) if stat.ctime_ns else ()
            self.reads[change.path] = PathRead(
                change=change,
                version=version,
                previous=previous,
                reused=frozenset(reused),
                folders=folders,
                appended=appended,
            )

    def _is_content_of(self, version: Version, names: bytearray, rest: bytes) -> bool:
        """Decide whether a version consists of the chunks with these ``names``, followed by the bytes ``rest``."""
        return version.data.startswith(names) and self.reading.namer.is_named(rest, version.data[len(names) :])

    def _times_above(self, change: PathChange) -> FolderTimes:
        """Return the ctime and the mtime of each folder above a path, from which a change's time is estimated.

        The result is empty unless the change is in a folder, was not watched, and has an earliest possible time.
        """
        source = self.reading.source
        known = self._folder_times
        if change.stamp.watched or not change.stamp.since_us or not isinstance(source, FolderSource):
            return ()
        return [known.get(each) or known.setdefault(each, source.times(each)) for each in ancestors(change.path)]

    def _version(self, path: bytes, opened: Opened, stat: Stat, data: bytes, previous: Version | None) -> Version:
        """Build the version of an opened path from its status, its owner's names and its attributes.

        ``data`` has the names of a file's chunks, or the target of a link. While the stores may not get extended
        attributes, a file's are left out, and the version is flagged for that.
        """
        flags = stat.mode & Flag.ALL
        mode = stat.mode & ~Flag.ALL
        packed = opened.attributes
        if previous and not path and not flags & Flag.OWNERS_BY_NAME:  # a volume stays one while its container is down
            flags |= previous.flags & Flag.OWNERS_BY_NUMBER
        if packed and stat.kind is Kind.FILE and not self.reading.stored.takes_attributes:
            mode = extended_attributes.mode_without_acl(
                mode, extended_attributes.unpack(packed).get(extended_attributes.ACCESS_ACL, b"")
            )
            flags = flags & ~Flag.ATTRIBUTES_READ | Flag.ATTRIBUTES_OMITTED
            packed = b""
        version = Version(path, opened.user, opened.group, data, *stat)
        return version._replace(mode=mode, flags=flags, attributes=packed)

    def _name(self, chunk: bytes, own: set[bytes], reused: set[bytes]) -> bytes:
        """Return the name of a chunk, and add the chunk to the batch's packs unless they or the stores have it.

        ``own`` has the chunks of the file's stored version. The name of a chunk that the stores have is added to
        ``reused``.
        """
        names = self.reading.namer.names(chunk)
        if names[0] in self._packed:
            return names[0]
        for name in names:
            if name in own or self.reading.stored.is_reusable(name):
                reused.add(name)
                return name
        self.packer.add(names[0], len(chunk), compress(chunk))
        self._packed.add(names[0])
        return names[0]


def _without_origin(version: Version) -> tuple[object, ...]:
    """Return the fields of a version that describe the path, without those from ``run`` to ``watched``."""
    return version[:12], version[-2:]


def chunks_from(content: Iterable[bytes]) -> Iterator[bytes]:
    """Cut a file's content, which arrives in parts of any size, into the chunks that are stored."""
    chunker = Chunker()
    for data in content:
        yield from chunker.feed(data)
    if last := chunker.finish():
        yield last
