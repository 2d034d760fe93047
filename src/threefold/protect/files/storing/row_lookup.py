"""Regularly looks up the files that rows refer to in the stored state, so that a folder that was left is noticed.

A query has no order, so all its rows are looked up. A file counts as missing only if two runs of the query, with a
pause between them, name it and do not find it: a file may be written after its row, or deleted before it. Only a file's
presence is checked; a drill also compares its size and checksum. The file of an upload that never returned is not
missing (lacking_files.py).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import datetime
from functools import partial
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeVar

from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.protect.applications.database_pattern import in_set, prefix_of
from threefold.protect.files.rows import row_findings
from threefold.protect.files.rows.references import Connection
from threefold.protect.files.rows.row_findings import RowSource
from threefold.protect.files.rows.row_queries import databases_of, on_primary, read_paths
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.files.watching.observer import ProtectedSet
from threefold.protect.reports.files_beacon import SetStatus
from threefold.storage.files.file_version import Kind, Version, shown
from threefold.storage.files.set_objects import SetNotice
from threefold.storage.files.unsaved_uploads import excuses
from threefold.storage.files.version_table import Scratch

T = TypeVar("T")

_PAGE: Final = 200
_MAX_LINKS: Final = 40
_REST: Final = 50  # a lookup is followed by a pause this many times as long as its work, up to _LONGEST_S
_LONGEST_S: Final = 6 * 3600.0
_UNFINISHED: Final = ThreefoldError(
    "no lookup has finished", hint="it begins when the agent is connected and has stored its backlog"
)


class LookupPauses(NamedTuple):
    """The pauses of a row lookup, in seconds.

    They precede the first lookup (``first_s``) and the second look at missing files (``second_look_s``), and follow a
    problem or a failure (``again_s``) or any other lookup (``regular_s``). While the number of missing files stays the
    same, the pause doubles from ``again_s`` up to ``regular_s``.
    """

    first_s: float = 60.0
    second_look_s: float = 120.0
    again_s: float = 300.0
    regular_s: float = 3600.0
    poll_s: float = 1.0


class Ready(NamedTuple):
    """What a lookup gets from an agent that is connected to ``dsn``, and has stored its first scan and its backlog."""

    dsn: str
    stored: StoredFiles
    scan_seconds: float
    lacking: Mapping[str, SetNotice] = MappingProxyType({})

    def is_unsaved(self, path: bytes) -> bool:
        """Decide whether a file's upload had never returned at a recovery, and none was stored since. Blocks."""
        notice = self.lacking.get(shown(path))
        return notice is not None and excuses(notice, self.stored.versions)


class RowLookup:
    """Regularly checks that the stores have the files which the rows of one set refer to.

    It outlasts the set's keepers. ``ready`` returns None while the lookup has to wait for the agent.
    """

    def __init__(
        self,
        protected: ProtectedSet,
        rows: RowSource,
        ready: Callable[[], Ready | None],
        pace: LookupPauses | None = None,
    ) -> None:
        """Prepare to check the files that ``rows`` refer to, without a query yet. ``pace`` sets the intervals."""
        self._set = protected
        self._rows = rows
        self._ready = ready
        self._pace = pace or LookupPauses()
        self._clock = protected.stores.clock
        self._homes = [os.fsencode(each) for each in (protected.location, rows.path) if each.startswith("/")]
        self._missing = 0  # the files that the last successful lookup did not find
        self._succeeded_at: datetime | None = None
        self._tried_since: datetime | None = None  # the start of the first lookup since the last successful one
        self._error: ThreefoldError | None = None
        self._denied: dict[str, ThreefoldError] = {}  # by database
        self._again_s = self._pace.again_s
        self._work_s = 0.0

    def added_to(self, status: SetStatus) -> SetStatus:
        """Add the findings to a set's status. A lookup that runs for longer than a regular pause counts as failing."""
        name, accept, since, now = self._set.name, self._set.accept, self._tried_since, self._clock.now()
        status = row_findings.without_files(name, self._missing, accept).added_to(status)
        status = row_findings.not_permitted(self._denied).added_to(status)
        if since is not None and (self._error or (now - since).total_seconds() > self._pace.regular_s):
            status = row_findings.without_lookup(name, self._error or _UNFINISHED, since, now, accept).added_to(status)
            status = replace(status, lookup_fails_since=since.isoformat())
        return replace(status, missing_files=self._missing)

    def recall(self, previous: SetStatus, at: datetime) -> None:
        """Continue with the findings of a beacon that was written ``at``, so that a restart does not end a problem."""
        if self._succeeded_at is not None and self._succeeded_at > at:
            return
        self._missing = previous.missing_files
        if previous.lookup_fails_since:
            self._tried_since = datetime.fromisoformat(previous.lookup_fails_since)
            self._error = self._error or _UNFINISHED
        elif self._tried_since is not None:  # this agent has waited while the one of another site worked
            self._tried_since = self._clock.now()

    async def run(self) -> None:
        """Look up the files of the rows again and again, until the task is cancelled. It raises no error."""
        await self._clock.sleep(self._pace.first_s)
        while True:
            await self._clock.sleep(await self.look())

    async def look(self) -> float:
        """Look up the rows' files once, keep the result or the error, and return the seconds until the next time."""
        self._work_s, self._tried_since = 0.0, self._tried_since or self._clock.now()
        try:
            pause_s = self._record(await self._find_missing())
        except Exception as error:  # noqa: BLE001 - such as a keeper's closed table; the agent must go on
            self._error = error if isinstance(error, ThreefoldError) else ThreefoldError(type(error).__name__)
            pause_s = self._pace.again_s
        return max(pause_s, min(_REST * self._work_s, _LONGEST_S))

    def _record(self, missing: int) -> float:
        """Keep the number of missing files from a successful lookup, and return the seconds until the next one."""
        pace = self._pace
        self._again_s = min(2 * self._again_s, pace.regular_s) if missing and missing == self._missing else pace.again_s
        self._missing, self._succeeded_at, self._tried_since, self._error = missing, self._clock.now(), None, None
        is_problem = row_findings.without_files(self._set.name, missing, self._set.accept).problems
        return self._again_s if is_problem else pace.regular_s

    async def _find_missing(self) -> int:
        """Return the number of files that the stores lack in two runs of the query, with a pause between them."""
        with closing(_Paths()) as paths:
            if missing := await self._count_missing(paths, paths.add):
                scan_s = 0.0 if isinstance(self._set.source, FolderSource) else (await self._until_ready()).scan_seconds
                await self._clock.sleep(self._pace.second_look_s + scan_s)
                missing = await self._count_missing(paths, paths.confirm)
        return missing

    async def _count_missing(self, paths: _Paths, keep: Callable[[list[bytes]], None]) -> int:
        """Run the query once, look up its paths in the stored files, and return how many are missing.

        ``keep`` enters the query's paths in ``paths``, from which the files that are found are then removed.
        """
        await self._read_all(keep)
        missing, last = 0, b""
        while page := await asyncio.to_thread(paths.named_after, last):
            ready, began = await self._until_ready(), self._clock.monotonic()
            absent = await asyncio.to_thread(self._absent, ready, page)
            await asyncio.to_thread(paths.suspect, page, absent)
            missing, last = missing + len(absent), page[-1]
            took_s = self._clock.monotonic() - began
            self._work_s += took_s
            await self._clock.sleep(2 * took_s)  # commits need the same processor
        return missing

    async def _read_all(self, keep: Callable[[list[bytes]], None]) -> None:
        """Give the paths of the rows in all of the set's databases to ``keep``. Raises ThreefoldError.

        A database that denies the query does not keep the others from being looked up.
        """
        databases = await databases_of((await self._until_ready()).dsn, self._rows)
        if not databases:
            raise BadInput("no database has the tables of the query", hint="correct `database` in [[files]]")
        denied: dict[str, ThreefoldError] = {}
        for database in databases:
            keep_own = partial(_keep_below, keep, prefix_of(self._rows.database, database))
            read = partial(read_paths, name=self._set.name, query=self._rows.references, keep=keep_own)
            try:
                await self._ask(database, read)
            except BadInput as error:
                denied[database] = error
                if len(denied) == len(databases):
                    raise
        self._denied = denied

    def _absent(self, ready: Ready, page: Iterable[bytes]) -> list[bytes]:
        """Return the paths of ``page`` whose files are neither stored nor in the folder, waiting to be stored.

        Blocks.
        """
        absent, source = [], self._set.source
        for path in page:
            inside, version = find_stored(ready.stored.current, path, self._homes)
            if version is not None:
                is_there = version.kind is Kind.FILE
            else:  # what the folder has is pending, or has a problem of its own
                is_there = bool(inside) and isinstance(source, FolderSource) and _will_store(source, inside)
            if not (is_there or ready.is_unsaved(path)):
                absent.append(path)
        return absent

    async def _ask(self, database: str, work: Callable[[Connection], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` with a connection to a database on the primary, and count its time towards the pause."""
        dsn, began = (await self._until_ready()).dsn, self._clock.monotonic()
        try:
            return await on_primary(dsn, database, self._clock, work)
        finally:
            self._work_s += self._clock.monotonic() - began

    async def _until_ready(self) -> Ready:
        """Wait until the agent is connected and has stored its first scan and its backlog."""
        while (ready := self._ready()) is None:
            await self._clock.sleep(self._pace.poll_s)
        return ready


class _Paths(Scratch):
    """The paths that may be missing, in a temporary table. ``named`` marks those that are due to be looked up."""

    def __init__(self) -> None:
        super().__init__("CREATE TABLE paths (path BLOB PRIMARY KEY, named) WITHOUT ROWID;")

    def add(self, paths: list[bytes]) -> None:
        """Enter paths from the first run of the query, to be looked up."""
        self.write("INSERT OR IGNORE INTO paths VALUES (?, 1)", zip(paths))

    def confirm(self, paths: list[bytes]) -> None:
        """Mark those suspected paths for another lookup that the second run of the query has returned again."""
        self.write("UPDATE paths SET named = 1 WHERE path = ?", zip(paths))

    def named_after(self, last: bytes) -> list[bytes]:
        """Return the next page of paths to look up, in sorted order, after the path ``last``."""
        rows = self.query("SELECT path FROM paths WHERE path > ? AND named ORDER BY path LIMIT ?", last, _PAGE)
        return [path for (path,) in rows]

    def suspect(self, page: Sequence[bytes], absent: Iterable[bytes]) -> None:
        """Keep only the ``absent`` paths of a page that was looked up, as suspects for the second run of the query."""
        self.query("DELETE FROM paths WHERE path BETWEEN ? AND ?", page[0], page[-1])
        self.write("INSERT INTO paths VALUES (?, 0)", zip(absent))


def _keep_below(keep: Callable[[list[bytes]], None], prefix: bytes, paths: list[bytes]) -> None:
    """Give the paths of one database's rows to ``keep``, as paths in the set."""
    keep([in_set(prefix, each) for each in paths])


def find_stored(
    current: Callable[[bytes], Version | None], path: bytes, homes: Sequence[bytes]
) -> tuple[bytes, Version | None]:
    """Find the stored version for a row's path, and follow the stored links as a drill does.

    Returns the path in the set and its version from ``current``, or b"" and None if the path leads out of the set. An
    absolute path counts only below one of ``homes``.
    """
    if b"\0" in path or (rest := _names(path, homes)) is None:
        return b"", None
    if (found := current(whole := b"/".join(rest))) and found.kind is Kind.FILE:
        return whole, found
    done, links = list[bytes](), 0
    while rest:
        if (name := rest.pop(0)) == b"..":
            if not done:
                return b"", None
            done.pop()
        elif (found := current(b"/".join([*done, name]))) is None or found.kind is not Kind.LINK:
            done.append(name)
        elif (names := _names(found.target, homes)) is None or (links := links + 1) > _MAX_LINKS:
            return b"", None
        else:
            done, rest = [] if found.target.startswith(b"/") else done, names + rest
    return b"/".join(done), current(b"/".join(done))


def _names(path: bytes, homes: Sequence[bytes]) -> list[bytes] | None:
    """Split a path into its names from the set's root on, or return None for an absolute one outside ``homes``."""
    names = _split(path)
    if not path.startswith(b"/"):
        return names
    return next((names[len(home) :] for home in map(_split, homes) if names[: len(home)] == home), None)


def _split(path: bytes) -> list[bytes]:
    """Split a path into its names, without the empty ones and `.`."""
    return [name for name in path.split(b"/") if name not in {b"", b"."}]


def _will_store(folder: FolderSource, path: bytes) -> bool:
    """Return whether the agent is going to store a path, because the folder has it and it is not excluded."""
    return not folder.excluded(path) and folder.has(path)
