"""Counts the deleted and the rewritten files of a set, to find a mass change. Pure.

A deleted file whose content appears at another path has moved, whichever of the two the agent stores first. Temporary
files that follow each other count as one, and accepted deletions not at all.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from threefold.kernel.output.words import plural
from threefold.protect.files.reporting.gaps import MassChange
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.replacements import FileChange

_WINDOW_US: Final = 600_000_000
_MASS_FILES: Final = (20, 10_000)  # a mass change is a quarter of the set's files, kept between these numbers
_MAX_COUNTED: Final = 100_000


class LostFiles:
    """``mass_change`` is the newest one, as of the last `review`. ``move_note`` names a move of as many files."""

    def __init__(self) -> None:
        self.mass_change: MassChange | None = None
        self.move_note = ""
        self._accepted = self._pending = 0
        self._begin_window(0, 0)

    def _begin_window(self, now_us: int, files: int) -> None:
        self._window_us = now_us
        self._files = files
        self._first_lost_us = self._moved = self._known = self._deletions = 0
        self._moved_before = 0  # when the mass change was last counted
        self._short_lived = 0  # new files that were deleted again, less those that have come since
        self._rewritten: set[bytes] = set()
        self._deleted: Counter[int] = Counter()  # by the hash of their content
        self._deleted_new: set[int] = set()  # likewise, the short-lived ones
        self._arrived: dict[int, bytes] = {}  # likewise, the paths of new files that no deletion explains yet

    def accept_deletions(self, files: int) -> None:
        """Note that the administrator has accepted the loss of this many files, so their deletion is no mass change."""
        self._accepted += files

    def add(self, change: FileChange, now_us: int, files: int, *, is_known: bool) -> None:
        """Count a stored version. The set has ``files`` with it. ``is_known`` says that the stores had its content."""
        previous, version = change
        if now_us - self._window_us > _WINDOW_US and not self._pending:
            self._begin_window(now_us, files)
        self._files = max(self._files, files)
        if previous is None or previous.kind is not Kind.FILE:
            if version.kind is Kind.FILE:
                self._add_new(version, is_known=is_known)
        elif version.kind is not Kind.FILE:
            self._add_deleted(version, previous, now_us)
        elif version.data != previous.data and len(self._rewritten) < _MAX_COUNTED:
            was_unfinished = previous.is_open or (self._is_new(previous, now_us) and not previous.size)
            if not was_unfinished:
                self._note_loss(version, now_us)
                self._rewritten.add(version.path)

    def _add_new(self, version: Version, *, is_known: bool) -> None:
        content = _content_of(version)
        if self._deleted[content]:
            self._deleted[content] -= 1
            self._deletions -= 1
            self._moved += 1
            return
        self._short_lived = max(self._short_lived - 1, 0)
        if content in self._deleted_new:
            self._deleted_new.remove(content)
            self._moved += 1
        elif is_known:
            self._known += 1
        elif len(self._arrived) < _MAX_COUNTED:
            self._arrived[content] = version.path

    def _add_deleted(self, version: Version, previous: Version, now_us: int) -> None:
        content = _content_of(previous)
        if self._accepted:
            self._accepted -= 1
        elif self._arrived.pop(content, version.path) != version.path:
            self._moved += 1
        elif self._known:
            self._known -= 1
            self._moved += 1
        elif self._is_new(previous, now_us):
            self._note_loss(version, now_us)
            self._short_lived += 1
            if len(self._deleted_new) < _MAX_COUNTED:
                self._deleted_new.add(content)
        elif self._deletions < _MAX_COUNTED:
            self._note_loss(version, now_us)
            self._deleted[content] += 1
            self._deletions += 1
            self._rewritten.discard(version.path)

    def _is_new(self, previous: Version, now_us: int) -> bool:
        is_recent = (previous.watched or previous.is_open) and now_us - previous.changed_us < _WINDOW_US
        return is_recent and previous.path not in self._rewritten

    def _note_loss(self, version: Version, now_us: int) -> None:
        """Let the window begin with its first loss."""
        if not (self._rewritten or self._deletions or self._short_lived):
            self._window_us = self._first_lost_us = now_us
        self._first_lost_us = min(self._first_lost_us, version.changed_us)

    def review(self, pending: int) -> None:
        """Decide whether too many files were lost. Each of the ``pending`` changes may show that one has only moved."""
        self._pending = pending
        enough = min(max(self._files // 4, _MASS_FILES[0]), _MASS_FILES[1])
        deleted = self._deletions + self._short_lived
        self.move_note = f"{plural(self._moved, 'file')} were moved" if self._moved >= enough else ""
        if len(self._rewritten) + max(deleted - pending, 0) >= enough:
            self.mass_change = MassChange(len(self._rewritten) + deleted, self._first_lost_us, self._window_us)
            self._moved_before = self._moved
        elif (found := self.mass_change) and found.found_us == self._window_us:
            has_only_moved = found.files - (self._moved - self._moved_before) < enough
            self.mass_change = found._replace(files=0) if has_only_moved else found


def _content_of(version: Version) -> int:
    """Return the hash by which a moved file is recognised. Empty files differ only by their inodes and times."""
    return hash(version.data or (version.inode, version.mtime_ns))
