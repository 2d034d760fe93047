"""What an agent has observed about a set, and which problems it reports for that. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final

from threefold.engine.files.changes import UNREADABLE_MAX, Change, is_within
from threefold.engine.files.unstored import HAS_KEY
from threefold.engine.health.files_beacon import FilesProblem, FilesProblemKind
from threefold.kernel import words
from threefold.kernel.time_text import iso
from threefold.storage.files.version import Kind, Version, shown, time_of

_MASS_WINDOW_US: Final = 600_000_000
_MASS_SHOWN_US: Final = 86_400_000_000
_MASS_FILES: Final = (20, 10_000)  # between these, a quarter of the set


class Condition:
    """Times are those of the primary's clock."""

    def __init__(self, name: str, location: str) -> None:
        self.files = self.size = 0
        self.root_missing = False
        self.blind_folders = 0
        self.failure: FilesProblem | None = None
        self.unreadable: dict[bytes, tuple[Change, str]] = {}
        self._name = name
        self._location = location
        self._window_us = self._window_files = self._moved = self._first_lost_us = 0
        self._lost: set[bytes] = set()
        self._mass: tuple[int, int, int] | None = None  # when it began, when it was found, and the number of files

    def cannot_read(self, change: Change, error: OSError) -> None:
        if len(self.unreadable) < UNREADABLE_MAX:
            self.unreadable.setdefault(change.path, (change, error.strerror or str(error)))

    def forget_unreadable(self, trees: Container[bytes]) -> None:
        """A scan of these trees has found them again."""
        for path in [path for path in self.unreadable if is_within(path, trees)]:
            del self.unreadable[path]

    def stored(self, version: Version, previous: Version | None, now_us: int, *, moved: bool) -> None:
        """``moved``: another path had this content."""
        if now_us - self._window_us > _MASS_WINDOW_US:
            self._window_us, self._window_files, self._moved, self._lost = now_us, self.files, 0, set()
        if version.kind is Kind.FILE:
            self.files, self.size = self.files + 1, self.size + version.size
            self._window_files = max(self._window_files, self.files)
            self._moved += moved and previous is None
        if previous is not None and previous.kind is Kind.FILE:
            self.files, self.size = self.files - 1, self.size - previous.size
            if version.data != previous.data and len(self._lost) < 10 * _MASS_FILES[1]:
                self._count_lost(version, now_us)
            if version.kind is Kind.FILE and version.data == previous.data and previous.run < version.run:
                self.root_missing = False  # the files are copied back, which starts no scan

    def _count_lost(self, version: Version, now_us: int) -> None:
        if version.kind is Kind.DELETED and self._moved:
            self._moved -= 1
            return
        if not self._lost:
            self._window_us = self._first_lost_us = now_us
        self._first_lost_us = min(self._first_lost_us, version.changed_us)
        self._lost.add(version.path)
        if len(self._lost) >= min(max(self._window_files // 4, _MASS_FILES[0]), _MASS_FILES[1]):
            self._mass = self._first_lost_us, self._window_us, len(self._lost)

    def problems(self, now_us: int) -> Iterator[FilesProblem]:
        if self.failure:
            yield self.failure
        if self.root_missing:
            yield FilesProblem(
                FilesProblemKind.ROOT_MISSING,
                f"{self._location} is missing or empty; the stored files are kept",
                "is its volume mounted, and is `path` in [[files]] right?",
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
        if self.blind_folders:
            yield FilesProblem(
                FilesProblemKind.TOO_FEW_WATCHES,
                f"the kernel has no watch left for {words.plural(self.blind_folders, 'folder')}, so each commit waits "
                "for a scan of them",
                "raise the sysctl fs.inotify.max_user_watches",
            )
        if self._mass and now_us - self._mass[1] < _MASS_SHOWN_US:
            since = iso(time_of(self._mass[0]).replace(microsecond=0))
            yield FilesProblem(
                FilesProblemKind.MASS_CHANGE,
                f"{words.plural(self._mass[2], 'file')} were deleted or rewritten from {since} on",
                f"the earlier versions are kept: threefold files restore {self._name} --at TIME --into DIR",
            )
