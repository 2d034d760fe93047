"""The versions and chunk locations of a set in a temporary SQLite file, so that memory does not grow with them.

`BlockTable` is a `VersionTable` that loads a large set quickly. The agent uses it, because commits wait for its start.
SQLite takes several microseconds to insert or read a row. A manifest and a first copy have their versions in tree
order, so `add` keeps some hundred neighbours together as one *block*. The key ranges of the blocks do not overlap.
All other versions are rows, also within the range of a block, and each read merges the two by the versions' numbers.

A block also has the status of its versions in one piece. A scan that finds no change therefore never decodes a record.
"""

from __future__ import annotations

import marshal
import sqlite3
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, count, groupby, islice
from operator import itemgetter
from typing import Any, ClassVar, Final

from threefold.kernel.errors import ThreefoldError
from threefold.storage.files import file_version as versions
from threefold.storage.files.set_objects import ChunkRow

Row = tuple[bytes, int, bytes]  # the sort key, the number in the order of adding, and the record

_PAGE: Final = 1000
_ROWS_IN_INSERT: Final = 50  # each smaller number is another statement in the cache of 128
_INODE: Final = f"substr(record, {versions.INODE_AT + 1}, 8)"
_SETTINGS: Final = "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;"
_DISK_ERRORS: Final = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN")
_SCHEMA: Final = """
PRAGMA page_size = 16384;
PRAGMA cache_size = -16000;
CREATE TABLE versions (key BLOB, number INTEGER, record BLOB, PRIMARY KEY (key, number)) WITHOUT ROWID;
CREATE TABLE chunks (name BLOB PRIMARY KEY, container, offset, stored, size) WITHOUT ROWID;
"""


_BLOCK_VERSIONS: Final = 256
_BETWEEN_KEYS: Final = b"/"  # no sort key contains it
_WITHOUT_REFERENCES: Final = 2  # this version of marshal is the fastest way to store lists of bytes
_BLOCK_FROM: Final = """
SELECT number, keys, stats, records FROM blocks
WHERE last = (SELECT min(last) FROM blocks WHERE last >= ?) AND first < ?
"""


class Scratch:
    """A temporary SQLite database. Its methods raise ThreefoldError if its file cannot be used.

    It is thread-safe: no cursor stays open between calls. After an error of the disk, the process keeps its further
    databases in memory. So the files agent, which then loads its set again, goes on confirming commits on a full disk.
    """

    has_disk: ClassVar[bool] = True

    def __init__(self, schema: str) -> None:
        """Open a new temporary SQLite database, and create its tables with the SQL script ``schema``."""
        self._lock = threading.Lock()
        name, temp_store = ("", "FILE") if Scratch.has_disk else (":memory:", "MEMORY")
        self._database = sqlite3.connect(name, check_same_thread=False, isolation_level=None)
        self._database.executescript(f"{_SETTINGS} PRAGMA temp_store = {temp_store}; {schema} BEGIN;")

    def query(self, statement: str, *values: object) -> list[Any]:
        """Execute one SQL statement with these parameters, and return all rows of its result."""
        try:
            with self._lock:
                return self._database.execute(statement, values).fetchall()
        except sqlite3.OperationalError as error:
            raise _disk_error(error) from None

    def write(self, statement: str, rows: Iterable[Sequence[object]]) -> int:
        """Execute one SQL statement for each of ``rows``, and return the number of changed rows."""
        try:
            with self._lock:
                return self._database.executemany(statement, rows).rowcount
        except sqlite3.OperationalError as error:
            raise _disk_error(error) from None

    def close(self) -> None:
        """Close the temporary database, which discards its content."""
        with self._lock:
            self._database.close()


def _disk_error(error: sqlite3.OperationalError) -> ThreefoldError:
    """Remember that the disk has failed, and return the error that tells the user how much space is needed."""
    if error.sqlite_errorname.startswith(_DISK_ERRORS):
        Scratch.has_disk = False
    return ThreefoldError(
        f"cannot keep the list of the files in a temporary file: {error}",
        hint="it needs about 400 bytes for each version, in TMPDIR or else /var/tmp",
    )


class VersionPage:
    """Some versions in tree order: the sort key, the record and the status of each."""

    def __init__(self, keys: list[bytes], records: list[bytes]) -> None:
        self.keys = keys
        self._records = records

    @property
    def records(self) -> list[bytes]:
        """Return the record of each version."""
        return self._records

    @cached_property
    def stats(self) -> bytes:
        """Return the packed `STAT` of each version, concatenated. A comparison with a scan needs only these."""
        return versions.stats_of(self.records)

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the sort key and the record of each version."""
        return zip(self.keys, self.records, strict=True)


def page_of(rows: Sequence[Row]) -> VersionPage:
    """Convert rows of versions to a page."""
    return VersionPage([row[0] for row in rows], [row[2] for row in rows])


class VersionTable(Scratch):
    """The versions of each path of a set, as records in the order of adding, and the location of each chunk."""

    def __init__(self) -> None:
        """Create a temporary database with empty tables for versions and chunk locations."""
        super().__init__(_SCHEMA)
        self._numbers = count()

    def add(self, records: bytes) -> None:
        """Add the versions of an entry, or of a piece of a manifest."""
        self._add_rows(records)

    def _add_rows(self, records: bytes) -> None:
        """Split concatenated records, and insert each as a row with the next number."""
        # sqlite3 binds a bytearray faster than bytes.
        self._insert((key, next(self._numbers), record) for key, record in versions.split(bytearray(records)))

    def _insert(self, rows: Iterator[Sequence[object]]) -> None:
        """Insert rows into ``versions``, many in each statement, because sqlite3 is slow with one at a time."""
        while values := list(chain.from_iterable(islice(rows, _ROWS_IN_INSERT))):
            self.query("INSERT INTO versions VALUES " + ",".join(["(?,?,?)"] * (len(values) // 3)), *values)  # noqa: S608

    def replace(self, records: bytes) -> None:
        """Add versions, and then remove the earlier versions of their paths.

        In this order, a concurrent reader never finds an older version last.
        """
        earlier = next(self._numbers)
        self._add_rows(records)
        keys = [(key, earlier) for key, _ in versions.split(records)]
        self.write("DELETE FROM versions WHERE key = ? AND number < ?", keys)

    def add_chunks(self, rows: Iterable[ChunkRow]) -> None:
        """Record the locations of chunks. A new location of a known chunk replaces the old one."""
        self.write("INSERT OR REPLACE INTO chunks VALUES (?, ?, ?, ?, ?)", rows)

    def records(self, path: bytes) -> list[bytes]:
        """Return the records of all versions of a path, in the order in which they were added."""
        rows = self.query("SELECT record FROM versions WHERE key = ? ORDER BY number", versions.sort_key(path))
        return [record for (record,) in rows]

    def deletions(self) -> int:
        """Count the versions that delete a path."""
        statement = "SELECT count(*) FROM versions WHERE substr(record, ?, 1) = x'00'"
        return int(self.query(statement, versions.KIND_AT + 1)[0][0])

    def paths_with_inode(self, inode: int) -> list[bytes]:
        """Return the paths that have a version with this inode number. The first call builds an index."""
        self.query(f"CREATE INDEX IF NOT EXISTS inodes ON versions ({_INODE})")
        rows = self.query(f"SELECT DISTINCT +key FROM versions WHERE {_INODE} = ?", inode.to_bytes(8))  # noqa: S608
        return [key.replace(b"\0", b"/") for (key,) in rows]

    def walk(self, under: bytes = b"", start: bytes = b"") -> Iterator[tuple[bytes, list[bytes]]]:
        """Yield the sort key and the records of the path ``under`` and of each path below it, in tree order.

        Paths whose sort key is below ``start`` are skipped.
        """
        for key, rows in groupby(chain.from_iterable(map(VersionPage.items, self.pages(under, start))), itemgetter(0)):
            yield key, [row[1] for row in rows]

    def pages(self, under: bytes = b"", start: bytes = b"") -> Iterator[VersionPage]:
        """Return the versions that `walk` yields, in pages of many paths. A page has all versions of its paths."""
        first, end = versions.below(under)
        return self._pages(max(first, start), end)

    def _pages(self, first: bytes, end: bytes) -> Iterator[VersionPage]:
        """Return the versions with sort keys from ``first`` to before ``end``, in pages."""
        return map(page_of, self._rows(first, end))

    def _rows(self, first: bytes, end: bytes) -> Iterator[list[Row]]:
        """Yield the rows with sort keys from ``first`` to before ``end``, in batches that never split a path."""
        statement = "SELECT key, number, record FROM versions WHERE key >= ? AND key < ? ORDER BY key, number LIMIT ?"
        while len(rows := self.query(statement, first, end, _PAGE)) == _PAGE:
            last = rows[-1][0]
            first = last + b"\0"
            yield [row for row in rows if row[0] != last] + self.query(statement, last, first, -1)
        yield rows


class _Block(VersionPage):
    """The versions in one row of the table ``blocks``. They have consecutive numbers from ``number`` on."""

    def __init__(self, number: int, keys: bytes, stats: bytes, records: bytes) -> None:
        """Take the columns of the row. ``records`` stays encoded until it is needed."""
        super().__init__(keys.split(_BETWEEN_KEYS), [])
        self.stats = stats
        self._number = number
        self._encoded = records

    @cached_property
    def records(self) -> list[bytes]:
        """Return the record of each version. The first use decodes them."""
        records: list[bytes] = marshal.loads(self._encoded)  # noqa: S302 - written by `BlockTable`
        return records

    def rows(self, first: int = 0, end: int | None = None) -> Iterator[Row]:
        """Return the block's versions from index ``first`` to before ``end``, as rows of key, number and record."""
        return zip(self.keys[first:end], count(self._number + first), self.records[first:end])

    def part(self, first: int, end: int) -> VersionPage:
        """Return the block's versions from index ``first`` to before ``end`` as a page."""
        if end - first == len(self.keys):
            return self
        return VersionPage(self.keys[first:end], self.records[first:end])


class BlockTable(VersionTable):
    """A table of versions that keeps runs of neighbouring paths together as blocks, to load a large set quickly.

    Only `add` changes the blocks, and no other thread may use the table during that call. `replace` leaves the earlier
    versions that are in blocks. They come before the new ones.
    """

    def __init__(self) -> None:
        """Create an empty temporary table of versions, with a second table for the blocks."""
        super().__init__()
        self.query("CREATE TABLE blocks (first BLOB, last BLOB UNIQUE, number, keys, stats, records)")
        self._indexing, self._has_inodes = threading.Lock(), False
        self._last_read: _Block | None = None  # a scan asks for neighbouring paths, and decoding a block is slow

    def add(self, records: bytes) -> None:
        """Add the versions of an entry or of a manifest's piece: as blocks, and a small remainder as rows."""
        keys, parts = versions.split_all(records)
        if keys != sorted(keys):
            in_order = sorted(zip(keys, parts, strict=True), key=itemgetter(0))  # versions of a path keep their order
            keys = [key for key, _ in in_order]
            parts = [record for _, record in in_order]
        first = 0
        while len(keys) - first >= _BLOCK_VERSIONS // 4:
            last_key = keys[min(first + _BLOCK_VERSIONS, len(keys)) - 1]
            end = bisect_right(keys, last_key)  # all versions of a path are in one block
            self._add_block(VersionPage(keys[first:end], parts[first:end]))
            first = end
        self._insert(zip(keys[first:], self._numbers, parts[first:], strict=False))

    def _add_block(self, block: VersionPage) -> None:
        """Store a block so that the key ranges of all blocks stay apart.

        If it overlaps several blocks, its versions are stored as rows instead. A single block that it overlaps is
        turned into rows.
        """
        first, last, self._last_read = block.keys[0], block.keys[-1], None
        following = self.query("SELECT first, last FROM blocks WHERE last >= ? ORDER BY last LIMIT 2", first)
        overlapped = [end for start, end in following if start <= last]
        if len(overlapped) > 1:
            self._insert(zip(block.keys, self._numbers, block.records, strict=False))
            return
        if overlapped and (other := self._block_from(first)):  # its few keys may span the whole set
            self._insert(other.rows())
            self.query("DELETE FROM blocks WHERE last = ?", overlapped[0])
        number = next(self._numbers)
        self._numbers = count(number + len(block.keys))
        columns = number, _BETWEEN_KEYS.join(block.keys), block.stats, marshal.dumps(block.records, _WITHOUT_REFERENCES)
        self.query("INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?)", first, last, *columns)
        self._has_inodes = False

    def _block_from(self, key: bytes, end: bytes = versions.below(b"")[1]) -> _Block | None:
        """Return the first block whose range overlaps the keys from ``key`` to before ``end``."""
        found = self.query(_BLOCK_FROM, key, end)
        return _Block(*found[0]) if found else None

    def _blocks(self, first: bytes, end: bytes) -> Iterator[_Block]:
        """Yield, in order, the blocks whose ranges overlap the keys from ``first`` to before ``end``."""
        while first < end and (block := self._block_from(first, end)):
            yield block
            first = block.keys[-1] + b"\0"

    def records(self, path: bytes) -> list[bytes]:
        """Return the records of all versions of a path, from its block and from rows, in the order of adding."""
        key, block = versions.sort_key(path), self._last_read
        if block is None or not block.keys[0] <= key <= block.keys[-1]:
            if (block := self._block_from(key, key + b"\0")) is None:
                return super().records(path)
            self._last_read = block
        rows = self.query("SELECT key, number, record FROM versions WHERE key = ?", key)
        rows += block.rows(bisect_left(block.keys, key), bisect_right(block.keys, key))
        return [record for _, _, record in sorted(rows)]

    def deletions(self) -> int:
        """Count the versions that delete a path, in blocks and in rows."""
        blocks = self._blocks(*versions.below(b""))
        return super().deletions() + sum(
            versions.kinds_in(block.stats).count(versions.Kind.DELETED) for block in blocks
        )

    def paths_with_inode(self, inode: int) -> list[bytes]:
        """Return the paths that have a version with this inode number. The first call builds an index."""
        with self._indexing:
            if not self._has_inodes:
                self._index_inodes()
        rows = self.query("SELECT key FROM block_inodes WHERE inode = ?", inode.to_bytes(8))
        return list(dict.fromkeys([*(key.replace(b"\0", b"/") for (key,) in rows), *super().paths_with_inode(inode)]))

    def _index_inodes(self) -> None:
        """Build an SQLite index from inode numbers to paths, with which `paths_with_inode` finds a file's other names.

        The index covers the versions that are packed into blocks, which SQLite cannot search by inode.
        """
        inode_of = itemgetter(slice(versions.INODE_AT, versions.INODE_AT + 8))
        self.query("DROP TABLE IF EXISTS block_inodes")
        self.query("CREATE TABLE block_inodes (inode BLOB, key BLOB)")
        for block in self._blocks(*versions.below(b"")):
            inodes = map(bytearray, map(inode_of, block.records))
            self.write("INSERT INTO block_inodes VALUES (?, ?)", zip(inodes, map(bytearray, block.keys), strict=True))
        self.query("CREATE INDEX by_inode ON block_inodes (inode)")
        self._has_inodes = True

    def _pages(self, first: bytes, end: bytes) -> Iterator[VersionPage]:
        """Yield the versions with keys from ``first`` to before ``end`` in pages, merging blocks and rows in order."""
        for block in self._blocks(first, end):
            at, block_end = bisect_left(block.keys, first), min(end, block.keys[-1] + b"\0")
            for rows in filter(None, self._rows(first, block_end)):
                before, at = at, bisect_right(block.keys, rows[-1][0])
                yield page_of(sorted([*block.rows(before, at), *rows]))
            yield block.part(at, bisect_left(block.keys, block_end))
            first = block_end
        yield from super()._pages(first, end)
