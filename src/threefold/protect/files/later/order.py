"""The order in which bringing.py brings files and folders, in a temporary database."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from threefold.protect.files.sources.changes import ancestors
from threefold.storage.files.choice import Why
from threefold.storage.files.version import Kind, Version, decode, encode
from threefold.storage.files.version_table import Scratch

_PAGE: Final = 1000
_SCHEMA: Final = """
CREATE TABLE files (rank, age, record);
CREATE TABLE folders (path BLOB PRIMARY KEY, depth, record);
"""


class Queue(Scratch):
    """The files and folders that a restore has yet to bring, in order. Add all versions first, then take them."""

    def __init__(self) -> None:
        """Create an empty queue of files and folders to restore, in a temporary SQLite database."""
        super().__init__(_SCHEMA)

    def add(self, version: Version, why: Why) -> None:
        """Add a folder, a file or a link to the queue. ``why`` is the reason for which the moment has this version.

        Files are ordered by their mtime, which also survives an earlier recovery. The extra files of a moment precede
        them: the agent's current versions lack those, so until they are in the folder, a second recovery would not give
        them.
        """
        if version.kind is Kind.FOLDER:
            depth = version.path.count(b"/")
            self.query("INSERT INTO folders VALUES (?, ?, ?)", version.path, depth, encode(version))
        else:
            self.query("INSERT INTO files VALUES (?, ?, ?)", why is Why.CURRENT, -version.mtime_ns, encode(version))

    def folder(self, path: bytes) -> Version:
        """Return the version of a folder. One that the stores lack takes that of the nearest folder above it."""
        for each in (path, *ancestors(path)):
            if rows := self.query("SELECT record FROM folders WHERE path = ?", each):
                return decode(rows[0][0])._replace(path=path)
        return Version(path, kind=Kind.FOLDER, mode=0o750)

    def folders(self) -> Iterator[Version]:
        """Return the versions of all folders, the outermost first."""
        return self._sorted("folders", "depth")

    def batches(self, first_files: int, max_files: int, max_bytes: int) -> Iterator[list[Version]]:
        """Yield the files and links in batches, the extra files of the moment first, and then the newest.

        The first batch has up to ``first_files``, and each further one twice as many, up to ``max_files``. Only a
        single file can exceed ``max_bytes``.
        """
        batch, size, limit = list[Version](), 0, first_files
        for version in self._sorted("files", "rank, age"):
            if batch and (len(batch) >= limit or size + version.size > max_bytes):
                yield batch
                batch, size, limit = [], 0, min(2 * limit, max_files)
            batch.append(version)
            size += version.size
        if batch:
            yield batch

    def _sorted(self, table: str, order: str) -> Iterator[Version]:
        """Yield the versions of one of the two tables in the SQL ``order``, a page at a time, from a sorted copy."""
        self.query(f"CREATE TABLE IF NOT EXISTS sorted_{table} AS SELECT record FROM {table} ORDER BY {order}, rowid")  # noqa: S608
        statement, done = f"SELECT record FROM sorted_{table} WHERE rowid > ? ORDER BY rowid LIMIT ?", 0  # noqa: S608
        while rows := self.query(statement, done, _PAGE):
            done += len(rows)
            yield from (decode(record) for (record,) in rows)
