"""The work list of a restore, in a temporary SQLite database, so that memory does not grow with the number of files.

It sorts all needed chunks by their place in the stores. So each pack is read once and in large ranges, however the
files of one folder are spread over the packs.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from enum import IntEnum
from operator import itemgetter
from typing import Final, NamedTuple

from threefold.protect.files.restoring.target_attributes import TargetAttributes
from threefold.protect.files.sources.holes import BLOCK_BYTES
from threefold.storage.files.set_objects import ChunkPlace
from threefold.storage.vault.pack import adjacent_chunks

_ROWS_AT_ONCE: Final = 4096  # also limits a read of tiny or equal files
_READ_PLAIN_BYTES: Final = 16 * 2**20
_PIECE: Final = "path, name, start, pieces, length, placing, mode, uid, gid, mtime_ns, extended"
_SCHEMA: Final = f"""
PRAGMA journal_mode = OFF;
CREATE TABLE needed (key, pack, base, position, stored, size, {_PIECE});
CREATE TABLE failed (reason, absent, {_PIECE});
CREATE TABLE folders (path, mode, uid, gid, mtime_ns, extended);
"""


class Placing(IntEnum):
    """How a file gets its name."""

    NEW = 0
    OVERWRITE = 1
    IN_PLACE = 2  # a mounted file cannot be replaced


class RestorePiece(NamedTuple):
    """One chunk that a restore has to write: the chunk ``name``, at ``start`` of a file of ``length`` bytes.

    ``pieces`` is the number of chunks that the file lacks. ``placing`` is a `Placing`, and the fields after it are the
    file's `TargetAttributes`.
    """

    path: bytes
    name: bytes
    start: int
    pieces: int
    length: int
    placing: int
    mode: int
    uid: int
    gid: int
    mtime_ns: int
    extended: bytes | None

    @property
    def attributes(self) -> TargetAttributes:
        """Return the mode, owner, time and extended attributes that the piece's file gets when it is complete."""
        return TargetAttributes(*self[6:])


Read = list[tuple[ChunkPlace, RestorePiece]]


class WorkList:
    """The pieces that a restore needs, those that have failed, and the folders whose attributes it sets last.

    It is for one thread at a time. The methods raise sqlite3.Error if the temporary folder is full.
    """

    def __init__(self) -> None:
        """Create an empty list of the restore's work in a temporary SQLite database."""
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Close the temporary database, which discards the list."""
        self._db.close()

    def need(self, pieces: Iterable[tuple[ChunkPlace, RestorePiece]]) -> None:
        """Add pieces that have to be fetched, each with the place of its chunk in the stores."""
        self._db.executemany(f"INSERT INTO needed VALUES (?{',?' * 16})", (place + piece for place, piece in pieces))  # noqa: S608

    def needed_bytes(self) -> tuple[int, int]:
        """Return the least and the most space that the needed pieces take on a disk."""
        statement = "SELECT total(min(stored, size)), total((size + :block - 1) / :block * :block) FROM needed"
        least, most = self._db.execute(statement, {"block": BLOCK_BYTES}).fetchone()
        return int(least), int(most)

    def largest_files(self) -> Iterator[tuple[bytes, int]]:
        """Return the files with needed pieces, each with the least space that it takes, from the largest down."""
        return iter(self._db.execute("SELECT path, sum(min(stored, size)) FROM needed GROUP BY path ORDER BY 2 DESC"))

    def drop(self, paths: Iterable[bytes]) -> None:
        """Remove all needed pieces of these files, so that they are not fetched."""
        self._db.execute("CREATE TABLE IF NOT EXISTS dropped (path PRIMARY KEY)")
        self._db.executemany("INSERT OR IGNORE INTO dropped VALUES (?)", ((path,) for path in paths))
        self._db.execute("DELETE FROM needed WHERE path IN dropped")

    def take_needed(self) -> tuple[int, Iterator[Read]]:
        """Return the bytes of all needed pieces, and the pieces in the order of the stores, in groups for one request.

        The list is empty again when all groups were taken.
        """
        (total,) = self._db.execute("SELECT total(size) FROM needed").fetchone()
        return int(total), self._reads(self._db.execute("SELECT * FROM needed ORDER BY key, position"))

    def _reads(self, rows: sqlite3.Cursor) -> Iterator[Read]:
        """Group the sorted rows of needed pieces into the ranges that one request reads, and then empty the list."""
        while batch := rows.fetchmany(_ROWS_AT_ONCE):
            pieces = [(ChunkPlace(*row[:6]), RestorePiece(*row[6:])) for row in batch]
            yield from adjacent_chunks(pieces, itemgetter(0), plain_bytes=_READ_PLAIN_BYTES)
        self._db.execute("DELETE FROM needed")

    def fail(self, pieces: Iterable[RestorePiece], reason: str, *, absent: bool = False) -> None:
        """Record that these pieces cannot be written, and why.

        ``absent`` says that the stores lack the object, so the chunk may have moved.
        """
        rows = ((reason, absent, *piece) for piece in pieces)
        self._db.executemany(f"INSERT INTO failed VALUES (?{',?' * 12})", rows)  # noqa: S608

    def has_absent(self) -> bool:
        """Return whether a piece has failed because the stores lack its object."""
        return self._db.execute("SELECT 1 FROM failed WHERE absent").fetchone() is not None

    def take_absent(self) -> Iterator[tuple[RestorePiece, str]]:
        """Yield the pieces whose object the stores lack, with their reasons, and then remove them from the failed."""
        for reason, _, *piece in self._db.execute("SELECT * FROM failed WHERE absent"):
            yield RestorePiece(*piece), reason
        self._db.execute("DELETE FROM failed WHERE absent")

    def failed_files(self) -> Iterator[tuple[bytes, str]]:
        """Return each file that has a failed piece, with one of its reasons."""
        return iter(self._db.execute("SELECT path, min(reason) FROM failed GROUP BY path"))

    def add_folder(self, path: bytes, attributes: TargetAttributes) -> None:
        """Remember a folder whose attributes are set at the end, when nothing more is written into it."""
        self._db.execute("INSERT INTO folders VALUES (?,?,?,?,?,?)", (path, *attributes))

    def folders(self) -> Iterator[tuple[bytes, TargetAttributes]]:
        """Return the remembered folders with their attributes, each folder before its parent."""
        rows = self._db.execute("SELECT * FROM folders ORDER BY rowid DESC")
        return ((path, TargetAttributes(*attributes)) for path, *attributes in rows)
