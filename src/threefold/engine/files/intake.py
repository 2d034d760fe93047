"""Compares what was noticed with what is stored, and divides the changes between the commit path and the backlog."""

from __future__ import annotations

from collections.abc import Container, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

from threefold.engine.files.absence import Absence
from threefold.engine.files.backlog import Backlog
from threefold.engine.files.changes import (
    UNREADABLE_MAX,
    WAIT_BYTES,
    WAIT_FILE_BYTES,
    WAIT_FILES,
    Change,
    Noticed,
    Stamp,
)
from threefold.engine.files.folder import Folder
from threefold.engine.files.plain_files import Found
from threefold.engine.files.source import Source, Stat
from threefold.engine.files.stored import StoredFiles
from threefold.storage.files.version import Kind, Version

_NEWEST: Final = (1000, 32_000_000)  # of a bulk, commits wait for this many files and bytes


@dataclass(slots=True)
class Intake:
    """One comparison. Its methods block.

    ``absence``: None for a bucket. ``is_empty_bucket``: None unless a whole bucket was scanned.
    """

    source: Source
    stored: StoredFiles
    backlog: Backlog
    doubt_ns: int
    absence: Absence | None
    unreadable: list[tuple[Change, OSError]] = field(default_factory=list)
    is_empty_bucket: bool | None = None
    cancelled: bool = False
    is_awaited: bool = False  # by commits, so that a large scan may use all cores

    def waited_for(self, noticed: Noticed) -> list[Change]:
        """The changes within the limits, deletions last. The others are added to the backlog."""
        changes = self.changes(noticed)
        found: dict[bytes, Change] = {}
        size = 0
        for change in changes:
            if change.size > WAIT_FILE_BYTES:
                self.backlog.add([change])
            elif change.path not in found:
                found[change.path] = change
                size += max(change.size, 0)
                if len(found) > WAIT_FILES or size > WAIT_BYTES:
                    self.backlog.add(chain(found.values(), changes))
                    return self.backlog.take_newest(*_NEWEST)
        return sorted(found.values(), key=lambda change: change.size < 0)

    def changes(self, noticed: Noticed) -> Iterator[Change]:
        if self.absence is not None and b"" in noticed.trees:
            self.absence.review(self._walk)
        inodes: dict[tuple[int, bool], Stamp] = {}
        for path, stamp in noticed.paths.items():
            yield from self._checked(path, stamp, found := self._stat(path))
            for each in self._inodes_at(path, found):
                inodes[each] = min(stamp, inodes.get(each, stamp))
        for (inode, in_place), stamp in inodes.items():
            for other, changed in self._other_names(inode, noticed.paths, in_place=in_place):
                yield from self._checked(other, stamp, changed)
        has_attributes = self.source.has_attributes if isinstance(self.source, Folder) else lambda _: False
        for tree, stamp in noticed.outermost_trees().items():
            for path, found in self.stored.differences(tree, self._scan(tree), self.doubt_ns, has_attributes):
                if not (found is None and self.is_empty_bucket):
                    yield from self._checked(path, stamp, found)

    def _stat(self, path: bytes) -> Stat | OSError | None:
        return next(self.source.walk(path, deep=False), (path, None))[1]

    def _inodes_at(self, path: bytes, found: Stat | OSError | None) -> list[tuple[int, bool]]:
        """The inodes of the file that is at a path and of the one that was there, and whether they are the same."""
        if not (isinstance(self.source, Folder) and self.source.has_hard_links):
            return []
        files = (each for each in (found, self.stored.current(path)) if isinstance(each, Stat | Version))
        inodes = [each.inode for each in files if each.kind is Kind.FILE]
        return [(each, inodes.count(each) > 1) for each in inodes]

    def _other_names(self, inode: int, known: Container[bytes], *, in_place: bool) -> Iterator[tuple[bytes, Stat]]:
        """The changed hard links of a file. A new or a removed name changes only their ctime, which does not count."""
        for other in self.stored.with_inode(inode):
            now = None if other.path in known else self._stat(other.path)
            if isinstance(now, Stat) and (in_place or (now.size, now.mtime_ns) != (other.size, other.mtime_ns)):
                yield other.path, now

    def _scan(self, tree: bytes) -> Iterator[Found]:
        """Walk a tree as `_walk` does, but with the regular files of a folder in groups."""
        if not isinstance(self.source, Folder):
            yield from self._walk(tree)
            return
        with closing(self.source.scan(tree, in_processes=self.is_awaited)) as found:
            for each in found:
                if self.cancelled:
                    raise InterruptedError
                yield each

    def _walk(self, tree: bytes) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Walk a tree until the comparison is cancelled. A bucket has no identity, so an empty one deletes nothing."""
        found = self.source.walk(tree)
        if not tree and self.absence is None:
            first = list(islice(found, 2))
            self.is_empty_bucket = not first or (len(first) == 1 and any(self.stored.files(b"")))
            found = chain([] if self.is_empty_bucket else first, found)
        for each in found:
            if self.cancelled:
                raise InterruptedError
            yield each

    def _checked(self, path: bytes, stamp: Stamp, found: Stat | OSError | None) -> Iterator[Change]:
        if isinstance(found, OSError):
            if len(self.unreadable) < UNREADABLE_MAX:
                self.unreadable.append((Change(path, stamp, 0), found))
            return
        if found is None:
            if self.absence is not None and self.absence.awaited.keeps(path):
                return
            self.stored.may_have_moved(path)
        elif self.absence is not None and self.absence.awaited.is_as_restored(path, found):
            return
        if self.absence is None or not self.absence.keeps(path, is_gone=found is None):
            yield Change.of(path, stamp, found)
