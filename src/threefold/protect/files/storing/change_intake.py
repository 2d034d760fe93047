"""Compares what was noticed with what is stored, and divides the changes between the commit path and the backlog.

Commits wait for all new content. If it is too much for one small entry, it goes to the *bulk* (bulk_upload.py). The
backlog has the changes that commits do not wait for. Both are temporary files: a first copy can have millions.

After a recovery, every file has another inode, so the first scan finds them all changed. Those that seem to be as they
were restored go to a queue of their own. They are read in the background too, but do not count as pending, because the
stores have their content. Commits wait for the newest of them, which include any that was changed after the restore.
"""

from __future__ import annotations

import threading
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, Final

from threefold.protect.files.sources.file_source import FileSource, Stat
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.path_changes import ENTRY_FILES, UNREADABLE_MAX, Noticed, PathChange, Stamp
from threefold.protect.files.sources.plain_files import Found
from threefold.protect.files.storing.absent_files import Absence
from threefold.protect.files.storing.stored import StoredFiles
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.version_table import Scratch

_ADDED_AT_ONCE: Final = 50
_MANY_NAMES: Final = 50  # of one file
# Deletions come last, so that the chunks of a file that has moved need no upload.
_SCHEMA: Final = """
CREATE TABLE changes (gone, path BLOB, after, at, watched, since, size, ctime, PRIMARY KEY (gone, path)) WITHOUT ROWID;
"""

ROUND_BYTES: Final = 2 * 2**20  # so much travels inside one entry
_NEWEST: Final = (1000, 32_000_000)  # of a first copy, commits wait for this many of the newest files and bytes


class ChangeBacklog(Scratch):
    """A queue of changes that are stored in several entries. Thread-safe.

    ``files`` and ``size`` count them, and ``earliest`` is their earliest stamp since the backlog was last empty. All
    three include the changes that were taken and are not `done`.
    """

    def __init__(self, *, smallest_first: bool = False) -> None:
        """Create an empty queue of changes in a temporary SQLite database. Its order is by path, or else by size."""
        super().__init__(_SCHEMA + ("CREATE INDEX sizes ON changes (gone, size);" if smallest_first else ""))
        self._order = "size" if smallest_first else "path"
        self._taken: set[bytes] = set()
        self.files = self.size = 0
        self.earliest: Stamp | None = None
        self._counting = threading.RLock()

    def __contains__(self, path: bytes) -> bool:
        """Return whether the file at this path waits in the queue, or was taken and is not `done`."""
        with self._counting:
            return path in self._taken or bool(self.query("SELECT 1 FROM changes WHERE gone = 0 AND path = ?", path))

    def add(self, changes: Iterable[PathChange]) -> None:
        """Add changes to the backlog. A path that is there already keeps its stamp."""
        rest = iter(changes)
        while some := list(islice(rest, _ADDED_AT_ONCE)):
            with self._counting:
                self._insert({(each.size < 0, each.path): each for each in reversed(some)})

    def _insert(self, new: dict[tuple[bool, bytes], PathChange]) -> None:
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

    def first(self, count: int) -> list[PathChange]:
        """Return up to ``count`` changed paths and as many deleted ones, and leave them in the backlog."""
        statement = "SELECT * FROM changes WHERE gone = ? LIMIT ?"
        return [_change_in(row) for gone in (False, True) for row in self.query(statement, gone, count)]

    def take(self, files: int, size: int) -> list[PathChange]:
        """Remove and return the next changes to store: up to ``files`` of them and ``size`` bytes, but at least one.

        They still count as pending until `done` is called with them.
        """
        with self._counting:
            rows = self.query(f"SELECT * FROM changes ORDER BY gone, {self._order} LIMIT ?", files)  # noqa: S608
            return self._remove(_up_to(rows, size) or rows[:1])

    def take_newest(self, files: int, size: int) -> list[PathChange]:
        """Remove and return the files that were changed last, up to ``files`` of them and ``size`` bytes.

        Waiting commits most likely refer to these, so a round stores them. They count as done immediately.
        """
        with self._counting:
            statement = "SELECT * FROM changes WHERE NOT gone AND size <= ? ORDER BY ctime DESC LIMIT ?"
            taken = self._remove(_up_to(self.query(statement, size, files), size))
            self.done(taken)
            return taken

    def done(self, changes: Sequence[PathChange]) -> None:
        """Stop counting changes that were taken as pending, because they are stored or a round has them."""
        with self._counting:
            self._taken.difference_update(change.path for change in changes)
            self.files -= len(changes)
            self.size -= sum(max(each.size, 0) for each in changes)
            self.earliest = self.earliest if self.files else None

    def _remove(self, rows: Sequence[Any]) -> list[PathChange]:
        """Delete these rows from the backlog's table, and return them as changes."""
        self.write("DELETE FROM changes WHERE gone = ? AND path = ?", [row[:2] for row in rows])
        self._taken.update(row[1] for row in rows)
        return list(map(_change_in, rows))


def _change_in(row: Sequence[Any]) -> PathChange:
    return PathChange(row[1], Stamp(row[2], row[3], bool(row[4]), row[5]), *row[6:])


def _has_content_of(found: Stat | OSError | None, version: Version) -> bool:
    """Decide whether a path has the file of a stored version, with the same size and mtime."""
    stored = version.inode, version.size, version.mtime_ns
    return isinstance(found, Stat) and (found.inode, found.size, found.mtime_ns) == stored


def _up_to(rows: Sequence[Any], size: int) -> Sequence[Any]:
    """Return the first rows of the backlog's table whose files have at most ``size`` bytes together."""
    for end, row in enumerate(rows):
        size -= max(row[6], 0)
        if size < 0:
            return rows[:end]
    return rows


@dataclass(slots=True)
class Intake:
    """One comparison of noticed paths with the stored files, which finds the changes to read. Its methods block.

    A scanned file whose ctime is ``doubt_ns`` or later counts as changed. ``absence`` is None for a bucket. Setting
    ``cancelled`` ends a walk in another thread. The comparison leaves its other findings in ``unreadable`` and in
    ``is_empty_bucket``, which is None unless a whole bucket was scanned. ``continued`` has the changes for the bulk or
    the backlog whose stored version was read while the file was open.
    """

    source: FileSource
    stored: StoredFiles
    backlog: ChangeBacklog
    restored: ChangeBacklog
    doubt_ns: int
    absence: Absence | None
    unreadable: list[tuple[PathChange, OSError]] = field(default_factory=list)
    is_empty_bucket: bool | None = None
    cancelled: bool = False
    is_awaited: bool = False  # commits wait for this comparison, so a large scan may use all cores
    old_before_ns: int = 0  # the ctime before which a scan of the whole set finds a first copy
    has_limit: bool = False  # `max_wait` is set, so commits wait for no file that the backlog has already
    has_found_restored: bool = False
    continued: list[PathChange] = field(default_factory=list)

    def divide(self, noticed: Noticed, bulk: ChangeBacklog) -> list[PathChange]:
        """Return the changes for the round's own entry, deletions last, and queue them instead if they are too many."""
        changes = self.changes(noticed)
        found: dict[bytes, PathChange] = {}
        size = 0
        for change in changes:
            if change.path not in found:
                found[change.path] = change
                size += max(change.size, 0)  # a deletion has a negative size
            if len(found) > ENTRY_FILES or size > ROUND_BYTES:
                # `changes` still has those that the loop has not seen.
                newest = self._queue(chain(found.values(), changes), noticed, bulk)
                return [*self._newest_restored(), *newest]
        return sorted([*self._newest_restored(), *found.values()], key=lambda change: change.size < 0)

    def _queue(self, changes: Iterator[PathChange], noticed: Noticed, bulk: ChangeBacklog) -> list[PathChange]:
        """Add changes to the bulk or to the backlog. Only a scanned set has no bulk, and gets its newest ones back.

        Deletions and folders have no ctime, and follow the files into the backlog. So a moved file needs no upload.
        """
        has_exempt = False
        while some := list(islice(changes, _ADDED_AT_ONCE)):
            awaited = []
            others = []
            for change in some:
                is_exempt = self._is_exempt(change, noticed) if change.ctime_ns else has_exempt
                has_exempt |= is_exempt
                if is_exempt or not self.is_awaited or (self.has_limit and change.path in self.backlog):
                    others.append(change)
                else:
                    awaited.append(change)
            self.backlog.add(others)
            bulk.add(awaited)
        if not self.is_awaited:
            return self.backlog.take_newest(*_NEWEST)
        if has_exempt:
            bulk.add(self.backlog.take_newest(*_NEWEST))
        return []

    def _is_exempt(self, change: PathChange, noticed: Noticed) -> bool:
        """Decide whether a file is no new content of the application, so that commits need not wait for it.

        It belongs to a first copy, or is one of many that have kept their size and mtime, as after ``chown -R``.
        """
        is_whole_scan = b"" in noticed.trees
        if is_whole_scan and change.ctime_ns < self.old_before_ns:
            return True
        stored = self.stored.current(change.path)
        if stored is None:
            return False
        if stored.is_open:
            self.continued.append(change)
            return False
        is_one_of_many = is_whole_scan or len(noticed.paths) > _NEWEST[0]
        return is_one_of_many and (stored.size, stored.mtime_ns) == (change.size, change.mtime_ns)

    def _newest_restored(self) -> list[PathChange]:
        """Take the restored files that commits wait for, if this comparison has found any."""
        return self.restored.take_newest(*_NEWEST) if self.has_found_restored else []

    def changes(self, noticed: Noticed) -> Iterator[PathChange]:
        """Yield a change for each noticed path, for its changed hard links, and for what differs in each noticed tree.

        A scan of the whole set first checks which volumes are absent. An empty bucket yields no deletions.
        """
        if self.absence is not None and b"" in noticed.trees:
            self.absence.review(self._walk)
        inodes: dict[tuple[int, bool], Stamp] = {}
        for path, stamp in noticed.paths.items():
            found = self._stat(path)
            yield from self._checked(path, stamp, found)
            for each in self._inodes_at(path, found):
                inodes[each] = min(stamp, inodes.get(each, stamp))
        for (inode, in_place), stamp in inodes.items():
            for other, changed in self._other_names(inode, noticed.paths, in_place=in_place):
                yield from self._checked(other, stamp, changed)
        has_attributes = self.source.has_attributes if isinstance(self.source, FolderSource) else lambda _: False
        for tree, stamp in noticed.outermost_trees().items():
            differences = self.stored.differences(tree, self._scan(tree), self.doubt_ns, has_attributes)
            yield from self._scanned_changes(differences, stamp)

    def _scanned_changes(
        self, differences: Iterable[tuple[bytes, Stat | OSError | None]], stamp: Stamp
    ) -> Iterator[PathChange]:
        """Yield a change for each difference of a scan, and add the restored files to their own queue instead."""
        restored: list[PathChange] = []
        for path, found in differences:
            if found is None and self.is_empty_bucket:
                continue
            if isinstance(found, Stat) and found.kind is Kind.FILE and self.stored.seems_restored(path, found):
                restored += self._checked(path, stamp, found)
                self.has_found_restored = True
            else:
                yield from self._checked(path, stamp, found)
            if len(restored) >= _ADDED_AT_ONCE:
                self.restored.add(restored)
                restored.clear()
        self.restored.add(restored)

    def _stat(self, path: bytes) -> Stat | OSError | None:
        """Return the status of one path in the source, the error that hides it, or None if it does not exist."""
        _, found = next(self.source.walk(path, deep=False), (path, None))
        return found

    def _inodes_at(self, path: bytes, found: Stat | OSError | None) -> list[tuple[int, bool]]:
        """Return the inodes whose other names may have changed with this path. A set without hard links has none.

        They are those of the file that is at the path and of the stored one, each with whether the two are the same.
        """
        if not (isinstance(self.source, FolderSource) and self.source.has_hard_links):
            return []
        files = (each for each in (found, self.stored.current(path)) if isinstance(each, Stat | Version))
        inodes = [each.inode for each in files if each.kind is Kind.FILE]
        return [(each, inodes.count(each) > 1) for each in inodes]

    def _other_names(self, inode: int, known: Container[bytes], *, in_place: bool) -> Iterator[tuple[bytes, Stat]]:
        """Yield the other hard links of an inode whose content has changed, except the ``known`` paths.

        ``in_place`` says that the file was changed under one name, so all its names count. Otherwise the size or the
        mtime must differ: a new or a removed name changes only the ctime.

        If a file's many names are all up to date, one of them is kept as a witness for the next time.
        """
        witness = self.stored.witnesses.pop(inode, None)
        if witness and not in_place and _has_content_of(self._stat(witness.path), witness):
            self.stored.witnesses[inode] = witness
            return
        others = [other for other in self.stored.with_inode(inode) if other.path not in known]
        unchanged = []
        for other in others:
            now = self._stat(other.path)
            if _has_content_of(now, other) and not in_place:
                unchanged.append(other)
            elif isinstance(now, Stat):
                yield other.path, now
        if len(unchanged) == len(others) > _MANY_NAMES:
            self.stored.witnesses[inode] = others[len(others) // 2]  # names tend to go from one end on

    def _scan(self, tree: bytes) -> Iterator[Found]:
        """Walk a tree of the source until the comparison is cancelled, with a folder's regular files in groups."""
        if not isinstance(self.source, FolderSource):
            yield from self._walk(tree)
            return
        with closing(self.source.scan(tree, in_processes=self.is_awaited)) as found:
            for each in found:
                if self.cancelled:
                    raise InterruptedError
                yield each

    def _walk(self, tree: bytes) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield each path of a tree with its status, until the comparison is cancelled.

        A walk of a whole bucket also sets ``is_empty_bucket``. A bucket has no identity that would show a wrong one, so
        an empty one must delete nothing.
        """
        found = self.source.walk(tree)
        if not tree and self.absence is None:
            first = list(islice(found, 2))
            self.is_empty_bucket = not first or (len(first) == 1 and any(self.stored.files(b"")))
            if not self.is_empty_bucket:
                found = chain(first, found)
        for each in found:
            if self.cancelled:
                raise InterruptedError
            yield each

    def _checked(self, path: bytes, stamp: Stamp, found: Stat | OSError | None) -> Iterator[PathChange]:
        """Yield the change for a path, unless its stored version has to stay. ``found`` is None for an absent path.

        The version stays if the path is unreadable, which is noted in ``unreadable``, or if its volume is absent. It
        also stays if an unfinished restore has yet to bring the file, or has placed it and it is unchanged.
        """
        if isinstance(found, OSError):
            if len(self.unreadable) < UNREADABLE_MAX:
                self.unreadable.append((PathChange(path, stamp, 0), found))
            return
        if found is None:
            if self.absence is not None and self.absence.awaited.keeps(path):
                return
            self.stored.may_have_moved(path)
        elif self.absence is not None and self.absence.awaited.is_as_restored(path, found):
            return
        if self.absence is None or not self.absence.keeps(path, is_gone=found is None):
            yield PathChange.of(path, stamp, found)
