"""What an agent has observed about a set, and which problems it reports for that. Pure.

`BusyFiles` recognises the files that change all the time, such as logs and caches. Each change makes the agent read the
whole file, and the next commit waits for that. So a large *log*, a file to which a few lines are appended again and
again, is *deferred*: it is stored in the background.

Commits keep waiting for every other busy file. A small one costs little. One that is rewritten or replaced may be a
cache, but the agent cannot tell that from a document that is saved often, whose commit needs it. So the
beacon names the largest of them, and the administrator decides (health/rules/files_condition.py).
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from threefold.kernel.output import words
from threefold.kernel.output.finding import Finding
from threefold.protect.files.reporting.encryption import EncryptionDetector
from threefold.protect.files.reporting.gaps import exclusion_of
from threefold.protect.files.reporting.lost_files import LostFiles
from threefold.protect.files.sources.path_changes import HAS_KEY, UNREADABLE_MAX, PathChange, is_within
from threefold.protect.reports.files_beacon import BusyFile, FilesProblemKind, files_problem
from threefold.storage.files.file_version import Kind, Version, shown
from threefold.storage.files.replacements import FileChange

_PAUSE_US: Final = 120_000_000  # a longer pause between two changes begins the count again
_QUIET_US: Final = 600_000_000  # after this long without a change, a file is no longer busy
_NAMED_CHANGES: Final = 50
_NAMED_LARGE_CHANGES: Final = 15  # suffice for a file whose changes have cost `_NAMED_READ_BYTES`
_NAMED_READ_BYTES: Final = 100_000_000
_MAX_NAMED: Final = 3
_DEFERRED_APPENDS: Final = 20
_DEFERRED_READ_BYTES: Final = 32_000_000  # of all counted appends together
_SMALL_BYTES: Final = 256 * 1024
_PART_BYTES: Final = 64 * 1024  # a file that grows in larger steps is an upload in parts, which its commit needs
_MAX_COUNTED: Final = 10_000


class _Count(NamedTuple):
    """How often a file has changed without a long pause, and when it changed last."""

    changes: int
    appends: int  # so many of the last changes have only appended to the file
    last_us: int


class BusyFiles:
    """Counts the changes of a set's files, to find the busy ones.

    ``deferred`` has the large logs, which commits do not wait for. ``awaited`` has the other busy ones, each with
    its size.
    """

    def __init__(self) -> None:
        self.deferred: set[bytes] = set()
        self.awaited: dict[bytes, int] = {}
        self._counts: dict[bytes, _Count] = {}
        self._open_since: dict[bytes, int] = {}
        self._new: set[bytes] = set()  # the files that were never closed

    def __contains__(self, path: bytes) -> bool:
        """Return whether the file at ``path`` counts as busy, whether or not commits wait for it."""
        return path in self.deferred or path in self.awaited

    def stored(self, version: Version, previous: Version | None, now_us: int, *, appended: bool) -> None:
        """Count a newly stored version as a change of its file, to find out whether the file is busy.

        ``appended`` says that the version begins with the whole content of the previous one. A file that is gone, or
        was deferred and is now rewritten, stops being busy. A set that is one file is never busy. A file that stays
        open counts as an upload for `_QUIET_US`, if it is new or grows in large steps.
        """
        path = version.path
        if version.is_open:
            self._open_since.setdefault(path, now_us)
            if previous is None:
                self._new.add(path)
        else:
            self._open_since.pop(path, None)
            self._new.discard(path)
        may_be_upload = now_us - self._open_since.get(path, now_us) < _QUIET_US
        if not path or previous is None or (may_be_upload and path in self._new):
            return
        is_like_log = appended and version.inode == previous.inode
        if version.kind is not Kind.FILE or (path in self.deferred and not is_like_log):
            self.forget(path)
        elif path in self.deferred:
            self._counts[path] = self._counts[path]._replace(last_us=now_us)
        elif version.watched and version.data != previous.data:
            is_upload = may_be_upload and appended and version.size - previous.size >= _PART_BYTES
            if not is_upload:
                self._count(path, version.size, now_us, is_like_log=is_like_log)

    def slowest(self) -> tuple[BusyFile, ...]:
        """Return the largest of the busy files that commits wait for."""
        paths = heapq.nlargest(_MAX_NAMED, self.awaited, key=self.awaited.__getitem__)
        return tuple(BusyFile(shown(path), self.awaited[path], *exclusion_of(path)) for path in paths)

    def expire(self, now_us: int) -> None:
        """Forget the files that have stopped changing."""
        for path, count in list(self._counts.items()):
            if now_us - count.last_us > (_QUIET_US if path in self else _PAUSE_US):
                self.forget(path)

    def _count(self, path: bytes, size: int, now_us: int, *, is_like_log: bool) -> None:
        """Count one more change of a file, and mark the file as busy once it reaches a limit.

        For example, a log of 1 MB is deferred at its 32nd change, and one of 10 kB is named at its 50th. A database
        of 40 MB is named at its 15th.
        """
        if path not in self._counts and len(self._counts) >= _MAX_COUNTED:
            return
        before = self._counts.get(path, _Count(0, 0, now_us))
        changes = before.changes + 1
        appends = before.appends + 1 if is_like_log else 0
        self._counts[path] = _Count(changes, appends, now_us)
        if size >= _SMALL_BYTES and appends >= _DEFERRED_APPENDS and appends * size >= _DEFERRED_READ_BYTES:
            self.awaited.pop(path, None)
            self.deferred.add(path)
        elif changes >= _NAMED_CHANGES or (changes >= _NAMED_LARGE_CHANGES and changes * size >= _NAMED_READ_BYTES):
            self.awaited[path] = size

    def forget(self, path: bytes) -> None:
        """Stop treating a file as busy, and drop the count of its changes."""
        self._counts.pop(path, None)
        self.deferred.discard(path)
        self.awaited.pop(path, None)


class SetObservations:
    """What the agent has observed about one set: its size, and its busy, unreadable, lost and encrypted files.

    It outlasts the set's keepers. Times are those of the primary's clock.
    """

    def __init__(self, location: str) -> None:
        """Start with nothing observed. ``location`` is the set's path or URL, for messages."""
        self.files = self.size = 0
        self.busy = BusyFiles()
        self.losses = LostFiles()
        self.encryption = EncryptionDetector()
        self.is_empty_bucket = False
        self.failure: Finding | None = None
        self.partial: set[bytes] = set()  # the files of which the stores have only a part
        self.unreadable: dict[bytes, tuple[PathChange, str]] = {}
        self._location = location

    def cannot_read(self, change: PathChange, error: OSError) -> None:
        """Remember a path as unreadable, with its change and the reason, unless `UNREADABLE_MAX` are known already."""
        if len(self.unreadable) < UNREADABLE_MAX:
            self.unreadable.setdefault(change.path, (change, error.strerror or str(error)))

    def forget_unreadable(self, trees: Collection[bytes]) -> None:
        """Forget the unreadable paths in these trees, because a new scan finds those that still are unreadable."""
        for path in [path for path in self.unreadable if is_within(path, trees)]:
            del self.unreadable[path]

    def stored(
        self,
        version: Version,
        previous: Version | None,
        now_us: int,
        *,
        moved: bool,
        appended: bool = False,
        returned: bool = False,
    ) -> None:
        """Count a newly stored version in the set's figures, and in the detection of busy, lost and encrypted files.

        ``moved`` says that another path had this content, and ``returned`` that a recovery has undone a change.
        ``appended`` is as in `BusyFiles.stored`.
        """
        self.busy.stored(version, previous, now_us, appended=appended)
        self.partial.discard(version.path)
        if version.is_partial:
            self.partial.add(version.path)
        if version.kind is Kind.FILE:
            self.files += 1
            self.size += version.size
        if previous is not None and previous.kind is Kind.FILE:
            self.files -= 1
            self.size -= previous.size
        if returned and previous is not None:
            return
        self.losses.add(FileChange(previous, version), now_us, self.files, is_known=moved or returned)
        if not returned:
            self.encryption.add([FileChange(previous, version)])

    def problems(self) -> Iterator[Finding]:
        """Yield the problems that the administrator cannot accept: a failure, an empty bucket, and unreadable files.

        gaps.py has the others.
        """
        if self.failure:
            yield self.failure
        if self.is_empty_bucket:
            yield files_problem(
                FilesProblemKind.ROOT_MISSING,
                f"{self._location} is missing or empty; the stored files are kept",
                "is `path` in [[files]] right?",
            )
        if self.unreadable:
            path, (_, reason) = min(self.unreadable.items())
            more = f", and {words.plural(len(self.unreadable) - 1, 'other path')}" if len(self.unreadable) > 1 else ""
            cause, remedy = "the agent cannot read it", "give the agent's user read access"
            if reason.startswith(HAS_KEY):
                cause, remedy = "no store may have a store's key", "remove the key from the file"
            yield files_problem(
                FilesProblemKind.UNREADABLE,
                f"not protected, because {cause}: {shown(path) or self._location} ({reason}){more}",
                f"{remedy}, or add the path to `exclude`",
                count=len(self.unreadable),
            )
