"""What the stores hold of a set on the agent's branch, and how a source differs from it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain, compress, groupby, starmap
from operator import itemgetter

from threefold.protect.files.sources.file_source import Stat
from threefold.protect.files.sources.plain_files import Found, PlainFiles
from threefold.storage.files import file_version as versions
from threefold.storage.files.choice import Lineage, is_visible
from threefold.storage.files.file_version import STAT, Flag, Kind, Version, sort_key
from threefold.storage.files.version_table import VersionPage, VersionTable

_END = b"\xff" * 301  # above every sort key
_Status = tuple[int, ...]  # the fields of a `Stat`
_kind_of = itemgetter(versions.KIND_AT)


class StoredFiles:
    """The agent's view of the stores: the current version of each path of a set. Thread-safe.

    An entry may name a chunk without its content only if a current version has that chunk, because prune keeps those.
    The table ``reusable`` has some of them: those stored since the start, and those of files that may have moved.

    ``takes_attributes`` says whether the stores may get files with extended attributes. It is None until that is
    needed.
    """

    def __init__(self, table: VersionTable, lineage: Lineage | None, run: int, *, trusted: bool = True) -> None:
        """Create the view from the catalogue's ``table``, for the run with the number ``run``.

        ``lineage`` selects the versions of the agent's history, and is None if all are visible. Without ``trusted``,
        the stores may have lost content, so only what this run has stored counts as present.
        """
        self.takes_attributes: bool | None = None
        self.witnesses: dict[int, Version] = {}  # by inode (change_intake.py)
        self._trusted = trusted
        self._run = run
        self._table = table
        self._lineage = lineage
        table.query("CREATE TABLE reusable (name BLOB PRIMARY KEY) WITHOUT ROWID")

    def current(self, path: bytes) -> Version | None:
        """Return the current version of a path, or None if the path was never stored or is deleted."""
        records = self._table.records(path)
        found = self._current(VersionPage([path] * len(records), records)).records
        return versions.decode(found[0]) if found else None

    def versions(self, path: bytes) -> list[Version]:
        """Return the versions of a path in any history. One that this run has stored replaces all earlier ones."""
        return list(map(versions.decode, self._table.records(path)))

    def is_trusted(self, version: Version) -> bool:
        """Return whether the stores can be relied on to have a version's content, so that it needs no new upload."""
        return self._trusted or version.run == self._run

    def seems_restored(self, path: bytes, found: Stat) -> bool:
        """Decide whether a file has the size and the mtime of a version that a recovery has given this history.

        Such a file differs from its version only by the new disk's inode and ctime, unless its mtime was set back.
        """
        if not (self._trusted and self._lineage and self._lineage.has_recovery):
            return False
        version = self.current(path)
        if version is None or version.line in self._lineage.limits:
            return False
        return (version.kind, version.size, version.mtime_ns) == (found.kind, found.size, found.mtime_ns)

    def has_returned(self, version: Version, previous: Version | None) -> bool:
        """Decide whether a scan after a recovery has found a file with content that its path had earlier."""
        if version.watched or not (self._lineage and self._lineage.has_recovery):
            return False
        is_changed = version.kind is Kind.FILE and (previous is None or previous.data != version.data)
        return is_changed and any(each.data == version.data for each in self.versions(version.path))

    def may_be_erased(self, path: bytes) -> bool:
        """Decide whether a recovery may have left a stored file out, because it was deleted just before its moment."""
        return self._lineage is not None and self._lineage.inherits_deleted(self.versions(path))

    def files(self, tree: bytes) -> Iterator[bytes]:
        """Return the paths of the stored regular files at and below a path, in tree order."""
        current = chain.from_iterable(map(VersionPage.items, self._pages(tree)))
        return (key.replace(b"\0", b"/") for key, record in current if _kind_of(record) == Kind.FILE)

    def with_inode(self, inode: int) -> list[Version]:
        """Return the current files that were stored with this inode number: the names of one hard-linked file."""
        current = map(self.current, self._table.paths_with_inode(inode))
        return [each for each in current if each and (each.kind, each.inode) == (Kind.FILE, inode)]

    def totals(self) -> tuple[int, int, int]:
        """Return the number of current files, their bytes together, and their newest ctime."""
        files = size = newest = 0
        file = int(Kind.FILE)
        for page in self._pages(b""):
            for kind, length, ctime_ns in versions.totals_in(page.stats):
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
        """Compare a walk of a tree, ``found``, with the stored versions, and yield each path that differs.

        A path comes with its status, its error, or None if it is gone. Nothing below an unreadable path counts as gone.
        A file whose ctime is ``doubt_ns`` or later may have changed again within one tick of the clock, so it differs
        too. ``has_attributes`` says whether a file has extended attributes.
        """
        stored = _Cursor(self._pages(tree), with_records=not self._trusted)
        for path, stat in self._without_unchanged(found, stored, doubt_ns):
            wanted = sort_key(path)
            while stored.key < wanted:
                yield stored.take_path(), None
            same = stored.key == wanted and self._is_same(path, stored, stat, has_attributes)
            if not same or stat.ctime_ns >= doubt_ns:  # type: ignore[union-attr]
                yield path, stat
            if stored.key == wanted:
                stored.advance(1)
            while isinstance(stat, OSError) and stored.key < versions.below(path)[1]:
                stored.advance(1)
        while stored.key != _END:
            yield stored.take_path(), None

    def _without_unchanged(
        self, found: Iterable[Found], stored: _Cursor, doubt_ns: int
    ) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Skip each group of files that equals the next stored versions, and yield all other paths one by one."""
        for each in found:
            if not isinstance(each, PlainFiles):
                yield each
            elif self._trusted and each.newest_ns < doubt_ns and stored.continues_with(each):
                stored.advance(len(each.names))
            else:
                yield from each.entries()

    def _is_same(
        self, path: bytes, stored: _Cursor, stat: Stat | OSError, has_attributes: Callable[[bytes], bool]
    ) -> bool:
        """Decide whether a path needs no reading: it has the status of the version at ``stored``, which is trusted."""
        status = stored.status()
        same = status == stat or self._lacks_only_flag(path, status, stat, has_attributes)
        return same and (self._trusted or self.is_trusted(stored.version()))

    def _lacks_only_flag(
        self, path: bytes, stored: _Status, stat: Stat | OSError, has_attributes: Callable[[bytes], bool]
    ) -> bool:
        """Decide whether a file that was stored without its extended attributes is unchanged, and need not be read.

        That is so if the stores still may not get its attributes, or if an earlier build stored it and it has none.
        """
        kind, mode, *rest = stored
        if not path or isinstance(stat, OSError) or stat.is_folder or (kind, *rest) != (stat.kind, *stat[2:]):
            return False
        if mode & Flag.ATTRIBUTES_OMITTED:
            return self.takes_attributes is False
        return mode == stat.mode & ~Flag.ALL and not has_attributes(path)

    def may_have_moved(self, path: bytes) -> None:
        """Make the chunks of a vanished path reusable until its deletion is stored.

        If the file was only moved, its content then needs no upload under the new name.
        """
        if (current := self.current(path)) and self.is_trusted(current):
            names = [(name,) for name in current.chunks]
            self._table.write("INSERT OR IGNORE INTO reusable VALUES (?)", names)
            if self.current(path) != current:  # another thread has released them meanwhile
                self._table.write("DELETE FROM reusable WHERE name = ?", names)

    def is_reusable(self, name: bytes) -> bool:
        """Return whether an entry may name this chunk without uploading it, because a current version has it."""
        return bool(self._table.query("SELECT 1 FROM reusable WHERE name = ?", name))

    def update(self, records: bytes, released: Collection[bytes], named: Collection[bytes]) -> None:
        """Make the encoded versions of a new entry the current ones, and update which chunks are reusable.

        ``released`` has the chunks of the versions that the entry replaces, and ``named`` has the entry's own.
        """
        self._table.replace(records)
        self._table.write("DELETE FROM reusable WHERE name = ?", [(name,) for name in released])
        self._table.write("INSERT OR IGNORE INTO reusable VALUES (?)", [(name,) for name in named])

    def _pages(self, tree: bytes) -> Iterator[VersionPage]:
        """Return the keys and records of the current versions at and below a path, in tree order, a page at a time."""
        return map(self._current, self._table.pages(tree))

    def _current(self, page: VersionPage) -> VersionPage:
        """Return the last visible version of each key, unless it is a deletion."""
        if self._lineage:
            last = _last_visible(self._lineage, page.keys, page.records)
        elif len(set(page.keys)) == len(page.keys) and Kind.DELETED not in versions.kinds_in(page.stats):
            return page  # the usual case, in which no record has to be decoded
        else:
            last = dict(page.items())
        exists = list(map(_kind_of, last.values()))
        return VersionPage(list(compress(last, exists)), list(compress(last.values(), exists)))


def _last_visible(lineage: Lineage, keys: list[bytes], records: list[bytes]) -> dict[bytes, bytes]:
    """Return the last record of each key that belongs to a history, in the order of the keys.

    Commits wait for a first scan, so a record is decoded only where a recovery's choice has to be repeated.
    """
    within_limits = starmap(partial(is_visible, lineage.limits), map(versions.origin_of, records))
    own = dict(compress(zip(keys, records, strict=True), within_limits))
    if not lineage.has_recovery or len(own) == len(set(keys)):
        return own
    paths = groupby(zip(keys, records, strict=True), itemgetter(0))
    last = ((key, own.get(key) or _inherited(lineage, [record for _, record in rows])) for key, rows in paths)
    return {key: record for key, record in last if record}


def _inherited(lineage: Lineage, records: list[bytes]) -> bytes:
    """Return the record that a recovery has given for a path with these ``records``, or b"" if there is none."""
    if len(records) == 1 and lineage.surely_inherits(*versions.origin_of(records[0])):
        return records[0]
    history = lineage.visible(list(map(versions.decode, records)))
    return versions.encode(history[-1]) if history else b""


class _Cursor:
    """A position among the current versions in tree order. At the end, ``key`` is `_END`."""

    def __init__(self, pages: Iterator[VersionPage], *, with_records: bool) -> None:
        """Position the cursor at the first version in ``pages``. Only `version` needs the records, which cost time."""
        self._pages = pages
        self._with_records = with_records
        self._records: list[bytes] = []
        self._keys: list[bytes] = []
        self._stats = b""
        self._at = 0
        self.advance(0)

    def advance(self, count: int) -> None:
        """Move on by ``count`` versions, and set ``key`` to that of the version there."""
        self._at += count
        self.key = self._keys[self._at] if self._has(1) else _END

    def status(self) -> _Status:
        """Return the status of the version at the cursor."""
        return STAT.unpack_from(self._stats, self._at * STAT.size)

    def version(self) -> Version:
        """Return the version at the cursor, which must have been created ``with_records``."""
        return versions.decode(self._records[self._at])

    def take_path(self) -> bytes:
        """Return the path of the version at the cursor, and move on to the next one."""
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
        return same_paths and self._stats.startswith(files.stats, self._at * STAT.size)

    def _has(self, count: int) -> bool:
        """Read pages until ``count`` versions from the cursor on are in memory. Returns False if there are fewer."""
        while len(self._keys) - self._at < count:
            if (page := next(self._pages, None)) is None:
                return False
            self._keys = self._keys[self._at :] + page.keys
            self._stats = self._stats[self._at * STAT.size :] + page.stats
            if self._with_records:
                self._records = self._records[self._at :] + page.records
            self._at = 0
        return True
