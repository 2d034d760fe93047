"""Reads changed paths into the versions and chunks of one entry."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from threefold.engine.files.changes import Change, ancestors, is_within
from threefold.engine.files.dating import FolderTimes
from threefold.engine.files.folder import Folder
from threefold.engine.files.source import Opened, Source, Stat
from threefold.engine.files.stored import StoredFiles
from threefold.storage.files import attributes
from threefold.storage.files.packing import Packer
from threefold.storage.files.version import Flag, Kind, Version
from threefold.storage.vault.chunker import Chunker, ChunkNamer
from threefold.storage.vault.pack import compress

_PREFETCHED: Final = 256  # while this many files are read, the disk fetches the next ones


class Read(NamedTuple):
    """A new version without its stamp. ``reused``: its chunks that the entry does not bring.

    ``folders``: the times of the folders above it, if they are needed to date it.
    """

    change: Change
    version: Version
    previous: Version | None
    reused: frozenset[bytes] = frozenset()
    folders: FolderTimes = ()


@dataclass(frozen=True, slots=True)
class Reading:
    source: Source
    stored: StoredFiles
    namer: ChunkNamer
    may_delete: Callable[[bytes], bool]


@dataclass(slots=True)
class Batch:
    """``replaced``, ``released``: the paths and chunks that other entries have changed since this one was begun.

    ``compared``: the trees that a round has compared with the stored files since then, without knowing these reads.
    """

    reading: Reading
    packer: Packer
    reads: dict[bytes, Read] = field(default_factory=dict)
    examined: list[bytes] = field(default_factory=list)
    folders: set[bytes] = field(default_factory=set)
    unreadable: list[tuple[Change, OSError]] = field(default_factory=list)
    vanished: bool = False  # a file was gone before it was read, so it may be elsewhere now
    replaced: set[bytes] = field(default_factory=set)
    released: set[bytes] = field(default_factory=set)
    compared: set[bytes] = field(default_factory=set)
    deleted_since: list[Change] = field(default_factory=list)  # read, and gone when they were read again
    cancelled: bool = False
    has_attributes: bool = False  # of a file
    _packed: set[bytes] = field(default_factory=set)
    _folder_times: dict[bytes, tuple[int, int]] = field(default_factory=dict)

    def read(self, changes: Sequence[Change]) -> Iterator[bool]:
        """Blocks. Yields whenever a pack is full, and when `StoredFiles.takes_attributes` has to be decided."""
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

    def drop_overtaken(self) -> list[Change]:
        """Remove the reads that were overtaken. Returns the changes that have to be read again."""
        stale = [each.change for each in self.reads.values() if self._is_overtaken(each)]
        for change in stale:
            del self.reads[change.path]
        return stale

    def within(self, trees: Container[bytes]) -> list[Change]:
        """What was read in these trees."""
        return [each.change for path, each in self.reads.items() if is_within(path, trees)]

    def _prefetch(self, changes: Iterable[Change]) -> None:
        for change in changes:
            if change.size > 0:
                self.reading.source.prefetch(change.path)

    def _is_overtaken(self, read: Read) -> bool:
        path = read.change.path
        if path in self.replaced or not self.released.isdisjoint(read.reused):
            return True
        return bool(self.compared) and read.previous is not None and is_within(path, self.compared)

    def _gone(self, change: Change, previous: Version | None) -> None:
        self.vanished = True
        if (first := self.reads.get(change.path)) and first.version.kind:
            self.deleted_since.append(change)
        elif previous is not None and self.reading.may_delete(change.path):
            self.reads.setdefault(change.path, Read(change, Version(change.path), previous))

    def _found(self, change: Change, previous: Version | None, opened: Opened) -> Iterator[bool]:
        stat, reused = opened.stat, set[bytes]()
        trusted = previous if previous and self.reading.stored.is_trusted(previous) else None
        data = bytearray()
        if stat.kind is Kind.FILE:
            if opened.attributes and self.reading.stored.takes_attributes is None:
                self.has_attributes = True
                yield True
            own, size = set(trusted.chunks if trusted else ()), 0
            for chunk in _chunks(opened.content):
                data += self._name(chunk, own, reused)
                size += len(chunk)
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
        if trusted is None or (version[:12], version[-2:]) != (trusted[:12], trusted[-2:]):
            change = first.change if first else change
            self.reads[change.path] = Read(change, version, previous, frozenset(reused), self._times_above(change))

    def _times_above(self, change: Change) -> FolderTimes:
        source, known = self.reading.source, self._folder_times
        if change.stamp.watched or not change.stamp.since_us or not isinstance(source, Folder):
            return ()
        return [known.get(each) or known.setdefault(each, source.times(each)) for each in ancestors(change.path)]

    def _version(self, path: bytes, opened: Opened, stat: Stat, data: bytes, previous: Version | None) -> Version:
        flags, mode, packed = stat.mode & Flag.ALL, stat.mode & ~Flag.ALL, opened.attributes
        if previous and not flags & Flag.OWNERS_BY_NAME:  # a volume stays one while its container is stopped
            flags |= previous.flags & Flag.OWNERS_BY_NUMBER
        if packed and stat.kind is Kind.FILE and not self.reading.stored.takes_attributes:
            mode = attributes.mode_without_acl(mode, attributes.unpack(packed).get(attributes.ACCESS_ACL, b""))
            flags, packed = flags & ~Flag.ATTRIBUTES_READ | Flag.ATTRIBUTES_OMITTED, b""
        version = Version(path, opened.user, opened.group, data, *stat)
        return version._replace(mode=mode, flags=flags, attributes=packed)

    def _name(self, chunk: bytes, own: set[bytes], reused: set[bytes]) -> bytes:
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


def _chunks(content: Iterable[bytes]) -> Iterator[bytes]:
    chunker = Chunker()
    for data in content:
        yield from chunker.feed(data)
    if last := chunker.finish():
        yield last
