"""The changes that commits do not wait for, in a temporary file: a first copy can have millions."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from itertools import chain, islice
from typing import Any, Final

from threefold.protect.files.sources.changes import Change, Stamp
from threefold.storage.files.version_table import Scratch

_ADDED_AT_ONCE: Final = 50
# Deletions come last, so that the chunks of a file that has moved need no upload.
_SCHEMA: Final = """
CREATE TABLE changes (gone, path BLOB, after, at, watched, since, size, ctime, PRIMARY KEY (gone, path)) WITHOUT ROWID;
"""


class Backlog(Scratch):
    """A queue of the changes that are stored in the background. Thread-safe.

    ``files`` and ``size`` count them, and ``earliest`` is their earliest stamp since the backlog was last empty. All
    three include the changes that were taken and are not `done`.
    """

    def __init__(self) -> None:
        """Create an empty queue of changes in a temporary SQLite database."""
        super().__init__(_SCHEMA)
        self.files = self.size = 0
        self.earliest: Stamp | None = None
        self._counting = threading.RLock()

    def add(self, changes: Iterable[Change]) -> None:
        """Add changes to the backlog. A path that is there already keeps its stamp."""
        rest = iter(changes)
        while some := list(islice(rest, _ADDED_AT_ONCE)):
            with self._counting:
                self._insert({(each.size < 0, each.path): each for each in reversed(some)})

    def _insert(self, new: dict[tuple[bool, bytes], Change]) -> None:
        """Insert the changes whose keys are new, in one statement, because a scan can find thousands."""
        known = f"SELECT gone, path FROM changes WHERE gone IN (0, 1) AND path IN (?{',?' * (len(new) - 1)})"  # noqa: S608
        for key in self.query(known, *(path for _, path in new)):
            new.pop(key, None)
        if not new:
            return
        values = chain.from_iterable((*key, *each.stamp, each.size, each.ctime_ns) for key, each in new.items())
        self.query("INSERT INTO changes VALUES " + ",".join(["(?,?,?,?,?,?,?,?)"] * len(new)), *values)  # noqa: S608
        self.files += len(new)
        self.size += sum(each.size for each in new.values() if each.size > 0)
        earliest = min(each.stamp for each in new.values())
        self.earliest = min(earliest, self.earliest or earliest)

    def first_paths(self, count: int) -> list[bytes]:
        """Return the paths of up to ``count`` files in the backlog that are not taken yet, without deletions."""
        return [path for (path,) in self.query("SELECT path FROM changes WHERE gone = 0 LIMIT ?", count)]

    def take(self, files: int, size: int) -> list[Change]:
        """Remove and return the next changes to store: up to ``files`` of them and ``size`` bytes, but at least one.

        They still count as pending until `done` is called with them.
        """
        with self._counting:
            rows = self.query("SELECT * FROM changes LIMIT ?", files)
            return self._remove(_up_to(rows, size) or rows[:1])

    def take_newest(self, files: int, size: int) -> list[Change]:
        """Remove and return the files that were changed last, up to ``files`` of them and ``size`` bytes.

        Waiting commits most likely refer to these, so a round stores them. They count as done immediately.
        """
        with self._counting:
            statement = "SELECT * FROM changes WHERE NOT gone AND size <= ? ORDER BY ctime DESC LIMIT ?"
            taken = self._remove(_up_to(self.query(statement, size, files), size))
            self.done(taken)
            return taken

    def done(self, changes: Sequence[Change]) -> None:
        """Stop counting changes that were taken as pending, because they are stored or a round has them."""
        with self._counting:
            self.files -= len(changes)
            self.size -= sum(max(each.size, 0) for each in changes)
            self.earliest = self.earliest if self.files else None

    def _remove(self, rows: Sequence[Any]) -> list[Change]:
        """Delete these rows from the backlog's table, and return them as changes."""
        self.write("DELETE FROM changes WHERE gone = ? AND path = ?", [row[:2] for row in rows])
        return [Change(row[1], Stamp(row[2], row[3], bool(row[4]), row[5]), *row[6:]) for row in rows]


def _up_to(rows: Sequence[Any], size: int) -> Sequence[Any]:
    """Return the first rows of the backlog's table whose files have at most ``size`` bytes together."""
    for end, row in enumerate(rows):
        size -= max(row[6], 0)
        if size < 0:
            return rows[:end]
    return rows
