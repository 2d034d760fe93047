"""What the stores hold of a set on the agent's branch, and how a source differs from it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain

from threefold.engine.files.source import Stat
from threefold.storage.files import version as versions
from threefold.storage.files.choice import Lineage, is_visible
from threefold.storage.files.version import Flag, Kind, Version, sort_key
from threefold.storage.files.version_table import VersionTable

_END = (b"\xff" * 301, b"")


class StoredFiles:
    """The current version of each path. Thread-safe.

    An entry may name a chunk without its content only if a current version has that chunk, because prune keeps those.
    The table ``reusable`` has some of them: those stored since the start, and those of files that may have moved.

    ``takes_attributes``: whether the stores may get files with extended attributes; None until that is needed.
    """

    def __init__(self, table: VersionTable, lines: Lineage | None, run: int, *, trusted: bool = True) -> None:
        """``lines``: None if all versions are visible. Without ``trusted``, only what this run has stored counts."""
        self.takes_attributes: bool | None = None
        self._trusted = trusted
        self._run = run
        self._table = table
        self._lines = lines
        table.query("CREATE TABLE reusable (name BLOB PRIMARY KEY) WITHOUT ROWID")

    def current(self, path: bytes) -> Version | None:
        found = self._current((path, record) for record in self._table.records(path))
        return versions.decode(found[0][1]) if found else None

    def is_trusted(self, version: Version) -> bool:
        """Whether the stores have its content."""
        return self._trusted or version.run == self._run

    def files(self, tree: bytes) -> Iterator[bytes]:
        """The paths of the regular files at and below a path."""
        return (key.replace(b"\0", b"/") for key, record in self._walk(tree) if record[versions.KIND_AT] == Kind.FILE)

    def with_inode(self, inode: int) -> list[Version]:
        """The files that were stored with this inode number: the names of a hard link."""
        current = map(self.current, self._table.paths_with_inode(inode))
        return [each for each in current if each and (each.kind, each.inode) == (Kind.FILE, inode)]

    def totals(self) -> tuple[int, int, int]:
        """The number of files, their bytes, and their newest ctime."""
        files = size = newest = 0
        file = int(Kind.FILE)
        for _, record in self._walk(b""):
            kind, _, _, _, length, _, ctime_ns, _ = versions.stat_of(record)
            if kind == file:
                files, size, newest = files + 1, size + length, max(newest, ctime_ns)
        return files, size, newest

    def differences(
        self,
        tree: bytes,
        found: Iterable[tuple[bytes, Stat | OSError]],
        doubt_ns: int,
        has_attributes: Callable[[bytes], bool] = lambda _: False,
    ) -> Iterator[tuple[bytes, Stat | OSError | None]]:
        """The paths that differ; None for one that is gone. ``found``: a walk of the tree.

        A file that changed from ``doubt_ns`` on may have changed again within one tick of the clock, so it differs too.
        """
        stored = self._walk(tree)
        key, record = next(stored, _END)
        for path, stat in found:
            wanted = sort_key(path)
            while key < wanted:
                yield key.replace(b"\0", b"/"), None
                key, record = next(stored, _END)
            same = key == wanted and (
                versions.stat_of(record) == stat or self._lacks_only_flag(path, record, stat, has_attributes)
            )
            same = same and (self._trusted or self.is_trusted(versions.decode(record)))
            if not same or stat.ctime_ns >= doubt_ns:  # type: ignore[union-attr]
                yield path, stat
            if key == wanted:
                key, record = next(stored, _END)
            while not same and isinstance(stat, OSError) and key < versions.below(path)[1]:
                key, record = next(stored, _END)
        while record:
            yield key.replace(b"\0", b"/"), None
            key, record = next(stored, _END)

    def _lacks_only_flag(
        self, path: bytes, record: bytes, stat: Stat | OSError, has_attributes: Callable[[bytes], bool]
    ) -> bool:
        """Whether a file is unchanged since it was stored without its attributes, and need not be read for them."""
        kind, mode, *rest = versions.stat_of(record)
        if not path or isinstance(stat, OSError) or stat.is_folder or (kind, *rest) != (stat.kind, *stat[2:]):
            return False
        if mode & Flag.ATTRIBUTES_OMITTED:
            return self.takes_attributes is False
        return mode == stat.mode & ~Flag.ALL and not has_attributes(path)

    def may_have_moved(self, path: bytes) -> None:
        """Make the chunks of a path reusable, until its deletion is stored."""
        if (current := self.current(path)) and self.is_trusted(current):
            names = [(name,) for name in current.chunks]
            self._table.write("INSERT OR IGNORE INTO reusable VALUES (?)", names)
            if self.current(path) != current:  # another thread has released them meanwhile
                self._table.write("DELETE FROM reusable WHERE name = ?", names)

    def is_reusable(self, name: bytes) -> bool:
        return bool(self._table.query("SELECT 1 FROM reusable WHERE name = ?", name))

    def update(self, records: bytes, released: Collection[bytes], named: Collection[bytes]) -> None:
        """Apply an entry. ``released``: the chunks of the versions that it replaces. ``named``: its own."""
        self._table.replace(records)
        self._table.write("DELETE FROM reusable WHERE name = ?", [(name,) for name in released])
        self._table.write("INSERT OR IGNORE INTO reusable VALUES (?)", [(name,) for name in named])

    def _walk(self, tree: bytes) -> Iterator[tuple[bytes, bytes]]:
        return chain.from_iterable(map(self._current, self._table.pages(tree)))

    def _current(self, rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        """The last visible record of each key, unless it is a deletion."""
        if self._lines is not None:
            rows = [row for row in rows if is_visible(self._lines, *versions.origin_of(row[1]))]
        return [row for row in dict(rows).items() if row[1][versions.KIND_AT]]
