"""The work list of a restore, in a temporary SQLite database, so that memory does not grow with the number of files.

It sorts all needed chunks by their place in the stores. So each pack is read once and in large ranges, however the
files of one folder are spread over the packs.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from threefold.engine.files.restore_disk import Attributes
from threefold.storage.files.objects import Place
from threefold.storage.vault.read_groups import adjacent_chunks

_ROWS_AT_ONCE: Final = 4096  # also limits a read of tiny or equal files
_READ_PLAIN_BYTES: Final = 16 * 2**20
_PIECE: Final = "path, name, start, pieces, whole, overwrite, mode, uid, gid, mtime_ns"
_SCHEMA: Final = f"""
PRAGMA journal_mode = OFF;
CREATE TABLE needed (key, pack, base, position, stored, size, {_PIECE});
CREATE TABLE failed (reason, absent, {_PIECE});
CREATE TABLE folders (path, mode, uid, gid, mtime_ns);
"""


class Piece(NamedTuple):
    """A chunk to write at ``start`` of a file. ``pieces``: how many the file lacks. ``whole``: it is the only chunk."""

    path: bytes
    name: bytes
    start: int
    pieces: int
    whole: bool
    overwrite: bool
    mode: int
    uid: int
    gid: int
    mtime_ns: int

    @property
    def attributes(self) -> Attributes:
        return Attributes(*self[6:])


Read = list[tuple[Place, Piece]]


class WorkList:
    """For one thread at a time. The methods raise sqlite3.Error if the temporary folder is full."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        self._db.close()

    def need(self, pieces: Iterable[tuple[Place, Piece]]) -> None:
        self._db.executemany(f"INSERT INTO needed VALUES (?{',?' * 15})", (place + piece for place, piece in pieces))  # noqa: S608

    def take_needed(self) -> tuple[int, Iterator[Read]]:
        """Sort the needed pieces. Returns their bytes, and the groups that one request reads."""
        (total,) = self._db.execute("SELECT total(size) FROM needed").fetchone()
        return int(total), self._reads(self._db.execute("SELECT * FROM needed ORDER BY key, position"))

    def _reads(self, rows: sqlite3.Cursor) -> Iterator[Read]:
        while batch := rows.fetchmany(_ROWS_AT_ONCE):
            pieces = [(Place(*row[:6]), Piece(*row[6:])) for row in batch]
            yield from adjacent_chunks(pieces, itemgetter(0), plain_bytes=_READ_PLAIN_BYTES)
        self._db.execute("DELETE FROM needed")

    def fail(self, pieces: Iterable[Piece], reason: str, *, absent: bool = False) -> None:
        """``absent``: the stores lack the object, so the chunk may have moved."""
        rows = ((reason, absent, *piece) for piece in pieces)
        self._db.executemany(f"INSERT INTO failed VALUES (?{',?' * 11})", rows)  # noqa: S608

    def has_absent(self) -> bool:
        return self._db.execute("SELECT 1 FROM failed WHERE absent").fetchone() is not None

    def take_absent(self) -> Iterator[tuple[Piece, str]]:
        for reason, _, *piece in self._db.execute("SELECT * FROM failed WHERE absent"):
            yield Piece(*piece), reason
        self._db.execute("DELETE FROM failed WHERE absent")

    def failed_files(self) -> Iterator[tuple[bytes, str]]:
        return iter(self._db.execute("SELECT path, min(reason) FROM failed GROUP BY path"))

    def add_folder(self, path: bytes, attributes: Attributes) -> None:
        self._db.execute("INSERT INTO folders VALUES (?,?,?,?,?)", (path, *attributes))

    def folders(self) -> Iterator[tuple[bytes, Attributes]]:
        """Each folder before its parent."""
        rows = self._db.execute("SELECT * FROM folders ORDER BY rowid DESC")
        return ((path, Attributes(*attributes)) for path, *attributes in rows)
