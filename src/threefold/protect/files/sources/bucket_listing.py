"""One listing of a bucket as a tree of folders and files, in a temporary file."""

from __future__ import annotations

import errno
import weakref
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise
from typing import Final

from threefold.protect.files.sources.changes import ancestors
from threefold.protect.files.sources.source import Stat
from threefold.storage.files.version import Kind, below, sort_key
from threefold.storage.files.version_table import Scratch

# An object has no owner and no mode. Its restored file is private.
FOLDER: Final = Stat(Kind.FOLDER, 0o700)
_FILE_MODE: Final = 0o600
_PAGE: Final = 1000
_SCHEMA: Final = "CREATE TABLE objects (key BLOB PRIMARY KEY, size, modified, tag, problem) WITHOUT ROWID;"
# obstore removes the slash from the end of a folder's marker, so two objects can have one path. The marker is empty.
_ADD: Final = """
INSERT INTO objects VALUES (?, ?, ?, ?, NULL) ON CONFLICT (key) DO UPDATE
SET size = excluded.size, modified = excluded.modified, tag = excluded.tag WHERE excluded.size > size
"""


def file_stat(size: int, modified_ns: int, tag: int) -> Stat:
    """Return the status that an object gets as a file. ``tag`` is a hash of its ETag, and serves as the inode."""
    return Stat(Kind.FILE, _FILE_MODE, size=size, mtime_ns=modified_ns, ctime_ns=modified_ns, inode=tag)


class Listing(Scratch):
    """The objects that one scan of a bucket has found. Thread-safe. It is closed when its last reader is done."""

    def __init__(self) -> None:
        """Create an empty temporary database, which is closed when the last reference to the listing is dropped."""
        super().__init__(_SCHEMA)
        weakref.finalize(self, self._database.close)

    def add(self, files: Iterable[tuple[bytes, Stat]]) -> None:
        """Add listed objects. Of two with the same path, the larger one stays, because a folder's marker is empty."""
        self.write(_ADD, [(sort_key(path), stat.size, stat.mtime_ns, stat.inode) for path, stat in files])

    def add_unlistable(self, folder: bytes, problem: str) -> None:
        """Replace everything at and below a folder by the ``problem`` that has prevented its listing."""
        self.write("DELETE FROM objects WHERE key >= ? AND key < ?", [below(folder)])
        self.write("INSERT INTO objects VALUES (?, 0, 0, 0, ?)", [(sort_key(folder), problem)])

    def stat(self, path: bytes) -> Stat | None:
        """Return the status of a listed file, `FOLDER` for a path with objects below it, or None if not listed."""
        rows = self.query("SELECT * FROM objects WHERE key >= ? AND key < ? LIMIT 2", *below(path))
        if not path or (rows and (rows[-1][0] != sort_key(path) or rows[0][4])):
            return FOLDER
        return file_stat(*rows[0][1:4]) if rows else None

    def files_after(self, path: bytes, count: int) -> list[tuple[bytes, Stat]]:
        """Return up to ``count`` files with content that follow a path in tree order, for reading ahead."""
        rows = self.query("SELECT * FROM objects WHERE key > ? AND size > 0 LIMIT ?", sort_key(path), count)
        return [(row[0].replace(b"\0", b"/"), file_stat(*row[1:4])) for row in rows]

    def walk(self) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield the whole listing as `Source.walk` does for the root, with the folders that the keys imply.

        An object with content that has the name of a folder is reported as an error.
        """
        yield b"", FOLDER
        inside: list[bytes] = []  # the folders above the previous path
        for (path, found), (following, _) in pairwise(chain(self._objects(), [(b"", FOLDER)])):
            above = list(ancestors(path))[:-1]
            yield from ((folder, FOLDER) for folder in reversed(above) if folder not in inside)
            inside = above
            if isinstance(found, OSError):
                yield from ((path, FOLDER), (path, found))
            elif not following.startswith(path + b"/"):
                yield path, found
            elif found.size:
                # With the slash, the error does not stand for the files in the folder.
                yield from ((path, FOLDER), (path + b"/", OSError(errno.EEXIST, "an object has this folder's name")))
                inside.append(path)

    def _objects(self) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield each listed object with its status, and each unlistable folder with its error, in tree order."""
        key = b""
        while rows := self.query("SELECT * FROM objects WHERE key > ? LIMIT ?", key, _PAGE):
            for key, *stat, problem in rows:
                yield key.replace(b"\0", b"/"), OSError(errno.EINVAL, problem) if problem else file_stat(*stat)
