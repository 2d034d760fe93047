"""What an agent has observed about a set, and which problems it reports for that. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final

from threefold.kernel.output import words
from threefold.protect.files.reporting.busy import BusyFiles
from threefold.protect.files.reporting.gaps import MassChange
from threefold.protect.files.sources.changes import UNREADABLE_MAX, Change, is_within
from threefold.protect.files.sources.unstored import HAS_KEY
from threefold.protect.reports.files_beacon import FilesProblem, FilesProblemKind
from threefold.storage.files.version import Kind, Version, shown

_MASS_WINDOW_US: Final = 600_000_000
_MASS_FILES: Final = (20, 10_000)  # a mass change is a quarter of the set's files, kept between these numbers


class Condition:
    """What the agent has observed about one set: its size, its busy and unreadable files, and mass changes.

    It outlasts the set's keepers. Times are those of the primary's clock.
    """

    def __init__(self, location: str) -> None:
        """Start with nothing observed. ``location`` is the set's path or URL, for messages."""
        self.files = self.size = 0
        self.busy = BusyFiles()
        self.mass_change: MassChange | None = None
        self.is_empty_bucket = False
        self.failure: FilesProblem | None = None
        self.unreadable: dict[bytes, tuple[Change, str]] = {}
        self._location = location
        self._window_us = self._window_files = self._moved = self._first_lost_us = 0
        self._lost: set[bytes] = set()
        self._accepted = 0
        self._short_lived = 0  # new files that were deleted again, less those that have come since

    def accept_deletions(self, files: int) -> None:
        """Note that the administrator has accepted the loss of this many files, so their deletion is no mass change."""
        self._accepted += files

    def cannot_read(self, change: Change, error: OSError) -> None:
        """Remember a path as unreadable, with its change and the reason, unless `UNREADABLE_MAX` are known already."""
        if len(self.unreadable) < UNREADABLE_MAX:
            self.unreadable.setdefault(change.path, (change, error.strerror or str(error)))

    def forget_unreadable(self, trees: Container[bytes]) -> None:
        """Forget the unreadable paths in these trees, because a new scan finds those that still are unreadable."""
        for path in [path for path in self.unreadable if is_within(path, trees)]:
            del self.unreadable[path]

    def stored(
        self, version: Version, previous: Version | None, now_us: int, *, moved: bool, appended: bool = False
    ) -> None:
        """Count a newly stored version in the set's figures, and in the detection of busy files and mass changes.

        ``moved`` says that another path had this content. ``appended`` is as in `BusyFiles.stored`.
        """
        self.busy.stored(version, previous, now_us, appended=appended)
        if now_us - self._window_us > _MASS_WINDOW_US:
            self._window_us, self._window_files, self._moved, self._lost = now_us, self.files, 0, set()
            self._short_lived = self._first_lost_us = 0
        if version.kind is Kind.FILE:
            self.files, self.size = self.files + 1, self.size + version.size
            self._window_files = max(self._window_files, self.files)
            self._moved += moved and previous is None
            self._short_lived = max(self._short_lived - (previous is None), 0)
        if previous is not None and previous.kind is Kind.FILE:
            self.files, self.size = self.files - 1, self.size - previous.size
            if version.data != previous.data and len(self._lost) < 10 * _MASS_FILES[1]:
                self._count_lost(version, previous, now_us)

    def _count_lost(self, version: Version, previous: Version, now_us: int) -> None:
        """Count a deleted or rewritten file, and set ``mass_change`` if too many are lost within ten minutes.

        Accepted deletions and moved files do not count. Temporary files that follow each other count as one.
        """
        if version.kind is Kind.DELETED and self._accepted:
            self._accepted -= 1
            return
        if version.kind is Kind.DELETED and self._moved:
            self._moved -= 1
            return
        is_new = previous.watched and now_us - previous.changed_us < _MASS_WINDOW_US and version.path not in self._lost
        if is_new and version.kind is Kind.FILE and not previous.size:
            return  # it was read before its first write
        if not self._lost and not self._short_lived:
            self._window_us = self._first_lost_us = now_us
        self._first_lost_us = min(self._first_lost_us, version.changed_us)
        if is_new and version.kind is Kind.DELETED:
            self._short_lived += 1
        else:
            self._lost.add(version.path)
        if (lost := len(self._lost) + self._short_lived) >= min(
            max(self._window_files // 4, _MASS_FILES[0]), _MASS_FILES[1]
        ):
            self.mass_change = MassChange(lost, self._first_lost_us, self._window_us)

    def problems(self) -> Iterator[FilesProblem]:
        """Yield the problems that the administrator cannot accept: a failure, an empty bucket, and unreadable files.

        gaps.py has the others.
        """
        if self.failure:
            yield self.failure
        if self.is_empty_bucket:
            yield FilesProblem(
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
            yield FilesProblem(
                FilesProblemKind.UNREADABLE,
                f"not protected, because {cause}: {shown(path) or self._location} ({reason}){more}",
                f"{remedy}, or add the path to `exclude`",
            )
