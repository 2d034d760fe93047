"""Compares what was noticed with what is stored, and divides the changes between the commit path and the backlog."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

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
from threefold.engine.files.source import Source, Stat
from threefold.engine.files.stored import StoredFiles

_NEWEST: Final = (1000, 32_000_000)  # of a bulk, commits wait for this many files and bytes


@dataclass(slots=True)
class Intake:
    """``root_missing``: None unless the whole set was scanned. Its methods block."""

    source: Source
    stored: StoredFiles
    backlog: Backlog
    doubt_ns: int
    unreadable: list[tuple[Change, OSError]] = field(default_factory=list)
    root_missing: bool | None = None
    cancelled: bool = False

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
        for path, stamp in noticed.paths.items():
            yield from self._checked(path, stamp, next(self.source.walk(path, deep=False), (path, None))[1])
        has_attributes = self.source.has_attributes if isinstance(self.source, Folder) else lambda _: False
        for tree, stamp in noticed.outermost_trees().items():
            for path, found in self.stored.differences(tree, self._walk(tree), self.doubt_ns, has_attributes):
                if not (found is None and self.root_missing):
                    yield from self._checked(path, stamp, found)

    def _walk(self, tree: bytes) -> Iterator[tuple[bytes, Stat | OSError]]:
        """An absent or empty root is taken for a volume that is not mounted, and deletes nothing."""
        found = self.source.walk(tree)
        if not tree:
            first = list(islice(found, 2))
            is_file = bool(first) and not (isinstance(first[0][1], Stat) and first[0][1].is_folder)
            self.root_missing = not first or (len(first) == 1 and not is_file and self.stored.has_files())
            found = chain([] if self.root_missing else first, found)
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
            self.stored.may_have_moved(path)
        yield Change.of(path, stamp, found)
