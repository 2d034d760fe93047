"""What the stores hold of a set on the agent's branch, and how a source differs from it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain, compress, starmap
from operator import itemgetter

from threefold.engine.files.plain_files import Found, PlainFiles
from threefold.engine.files.source import Stat
from threefold.storage.files import version as versions
from threefold.storage.files.choice import Lineage, is_visible
from threefold.storage.files.version import Flag, Kind, Version, sort_key
from threefold.storage.files.version_table import Page, VersionTable

_END = (b"\xff" * 301, b"")
_kind_of = itemgetter(versions.KIND_AT)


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
        records = self._table.records(path)
        _, found = self._current([path] * len(records), records)
        return versions.decode(found[0]) if found else None

    def is_trusted(self, version: Version) -> bool:
        """Whether the stores have its content."""
        return self._trusted or version.run == self._run

    def files(self, tree: bytes) -> Iterator[bytes]:
        """The paths of the regular files at and below a path."""
        current = chain.from_iterable(starmap(zip, self._pages(tree)))
        return (key.replace(b"\0", b"/") for key, record in current if _kind_of(record) == Kind.FILE)

    def with_inode(self, inode: int) -> list[Version]:
        """The files that were stored with this inode number: the names of a hard link."""
        current = map(self.current, self._table.paths_with_inode(inode))
        return [each for each in current if each and (each.kind, each.inode) == (Kind.FILE, inode)]

    def totals(self) -> tuple[int, int, int]:
        """The number of files, their bytes, and their newest ctime."""
        files = size = newest = 0
        file = int(Kind.FILE)
        for _, records in self._pages(b""):
            for kind, length, ctime_ns in map(versions.totals_of, records):
                if kind == file:
                    files += 1
                    size += length
                    newest = ctime_ns if ctime_ns > newest else newest  # noqa: FURB136 - a call takes longer
        return files, size, newest

    def differences(
        self,
        tree: bytes,
        found: Iterable[Found],
        doubt_ns: int,
        has_attributes: Callable[[bytes], bool] = lambda _: False,
    ) -> Iterator[tuple[bytes, Stat | OSError | None]]:
        """The paths that differ; None for one that is gone. ``found``: a walk of the tree.

        A file that changed from ``doubt_ns`` on may have changed again within one tick of the clock, so it differs too.
        """
        stored = _Cursor(self._pages(tree))
        for path, stat in self._without_unchanged(found, stored, doubt_ns):
            wanted = sort_key(path)
            while stored.key < wanted:
                yield stored.take_path(), None
            same = stored.key == wanted and self._is_same(path, stored.record, stat, has_attributes)
            if not same or stat.ctime_ns >= doubt_ns:  # type: ignore[union-attr]
                yield path, stat
            if stored.key == wanted:
                stored.advance(1)
            while isinstance(stat, OSError) and stored.key < versions.below(path)[1]:
                stored.advance(1)
        while stored.record:
            yield stored.take_path(), None

    def _without_unchanged(
        self, found: Iterable[Found], stored: _Cursor, doubt_ns: int
    ) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Skip the groups of files that equal the next stored ones, and give the files of the others one by one."""
        for each in found:
            if not isinstance(each, PlainFiles):
                yield each
            elif self._trusted and each.newest_ns < doubt_ns and stored.continues_with(each):
                stored.advance(len(each.names))
            else:
                yield from each.entries()

    def _is_same(
        self, path: bytes, record: bytes, stat: Stat | OSError, has_attributes: Callable[[bytes], bool]
    ) -> bool:
        same = versions.stat_of(record) == stat or self._lacks_only_flag(path, record, stat, has_attributes)
        return same and (self._trusted or self.is_trusted(versions.decode(record)))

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

    def _pages(self, tree: bytes) -> Iterator[Page]:
        return starmap(self._current, self._table.pages(tree))

    def _current(self, keys: list[bytes], records: list[bytes]) -> Page:
        """Return the last visible record of each key, unless it is a deletion."""
        rows: Iterable[tuple[bytes, bytes]] = zip(keys, records, strict=True)
        if (lines := self._lines) is not None:
            rows = compress(rows, starmap(partial(is_visible, lines), map(versions.origin_of, records)))
        last = dict(rows)
        exists = list(map(_kind_of, last.values()))
        if len(last) == len(keys) and all(exists):
            return keys, records
        return list(compress(last, exists)), list(compress(last.values(), exists))


class _Cursor:
    """A position among the current versions in tree order. At the end, ``key`` is above all and ``record`` is empty."""

    def __init__(self, pages: Iterator[Page]) -> None:
        self._pages = pages
        self._keys: list[bytes] = []
        self._records: list[bytes] = []
        self._at = 0
        self.advance(0)

    def advance(self, count: int) -> None:
        self._at += count
        self.key, self.record = (self._keys[self._at], self._records[self._at]) if self._has(1) else _END

    def take_path(self) -> bytes:
        path = self.key.replace(b"\0", b"/")
        self.advance(1)
        return path

    def continues_with(self, files: PlainFiles) -> bool:
        """Return whether the next versions have exactly the paths and the status of these files."""
        if not self._has(len(files.names)):
            return False
        following = slice(self._at, self._at + len(files.names))
        prefix = sort_key(files.prefix)
        same_paths = b"/".join(self._keys[following]) == prefix + (b"/" + prefix).join(files.names)  # no key has "/"
        return same_paths and b"".join(map(versions.stat_bytes, self._records[following])) == files.stats

    def _has(self, count: int) -> bool:
        """Read pages until this many versions follow. Returns False if there are fewer."""
        while len(self._keys) - self._at < count:
            if (page := next(self._pages, None)) is None:
                return False
            self._keys, self._records = self._keys[self._at :] + page[0], self._records[self._at :] + page[1]
            self._at = 0
        return True
