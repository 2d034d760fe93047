"""Decides from the changes of a set whether its files are being encrypted. Pure.

The caller repeats these steps, and reads the content that they ask for:

1. `add` takes the new versions.
2. `sample` chooses replacements, whose new files the caller reads at the site.
3. `sift` keeps those whose new file can be a ciphertext. Ordinary work mostly ends here.
4. `wanted` names the earlier versions to read from the stores, but only if there are enough such suspects.
5. `judge` compares the two contents, and sets ``found``.

Each collection has a limit, so a flood of changes is judged by a sample.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeVar

from threefold.protect.files.reporting.gaps import MassChange
from threefold.storage.files.content import FileContent, Outcome, outcome_of
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.replacements import (
    AT_ONCE_US,
    MIN_DAMAGED_FILES,
    RUN_US,
    FileChange,
    FileReplacement,
    replacements,
)

T = TypeVar("T")

_MAX_KEPT: Final = 1000
_SAMPLE_FILES: Final = 64
_WANTED_FILES: Final = 16


class EncryptionDetector:
    """``found`` counts the files that were seen damaged in the newest run of such changes, once they are enough.

    That is `MIN_DAMAGED_FILES`, or all ``files`` of a smaller set. Contents are given by their versions' ``data``.
    """

    def __init__(self) -> None:
        self.found: MassChange | None = None
        self._created: dict[bytes, FileChange] = {}  # these four are by path
        self._deleted: dict[bytes, FileChange] = {}
        self._replaced: dict[bytes, FileReplacement] = {}
        self._suspects: dict[bytes, tuple[FileReplacement, FileContent]] = {}
        self._damaged_us: dict[bytes, int] = {}  # by the earlier path
        self._may_pair = False
        self._last_deletion_us = 0
        self._run = MassChange(0, 0, 0)

    def add(self, changes: Iterable[FileChange]) -> None:
        """Take new versions, in their order."""
        for change in changes:
            before, after = change
            if before is None or before.kind is not Kind.FILE:
                self._add_created(after)
            elif after.kind is not Kind.FILE:
                _keep(self._deleted, after.path, change)
                self._created.pop(after.path, None)
                self._last_deletion_us = max(self._last_deletion_us, after.changed_us)
                self._may_pair = True
            elif after.data != before.data:
                self._add_overwritten(before, after)

    def _add_created(self, version: Version) -> None:
        if version.kind is Kind.FILE:
            _keep(self._created, version.path, FileChange(None, version))
            self._may_pair |= version.changed_us < self._last_deletion_us + AT_ONCE_US

    def _add_overwritten(self, before: Version, after: Version) -> None:
        """Keep the version before the first step, because a program can empty a file and then write it."""
        if after.path in self._created:
            self._add_created(after)
        original = self._replaced[after.path].before if after.path in self._replaced else before
        if original.size:
            _keep(self._replaced, after.path, FileReplacement(original, after))

    def sample(self) -> list[FileReplacement]:
        """Remove and return replacements to look at. A new file that has moved since has its present path."""
        if self._may_pair:
            deleted = _both_ends(list(self._deleted.values()), _SAMPLE_FILES)
            paired = replacements([*deleted, *self._created.values()])
            self._may_pair = bool(paired)
            for each in paired:
                del self._deleted[each.before.path]
                del self._created[each.after.path]
                _keep(self._replaced, each.after.path, each)
        paths = _both_ends([path for path, each in self._replaced.items() if each.after.size], _SAMPLE_FILES)
        taken = [self._replaced.pop(path) for path in paths]
        arrived = {after.data: after for _, after in self._created.values()} if taken else {}
        return [FileReplacement(before, arrived.get(after.data, after)) for before, after in taken]

    def sift(self, sample: Iterable[FileReplacement], contents: Mapping[bytes, FileContent]) -> None:
        """Keep the replacements whose new content would be damage if the earlier one was not random."""
        for each in sample:
            after = contents.get(each.after.data)
            if after and outcome_of(FileContent(each.before.size, after.type or b"any"), after) is Outcome.DAMAGED:
                first, _ = self._suspects.get(each.before.path, (each, after))
                _keep(self._suspects, each.before.path, (first._replace(after=each.after), after))

    def wanted(self, files: int) -> list[Version]:
        """Return the earlier versions whose content `judge` needs next."""
        if len(self._suspects.keys() | self._damaged_us.keys()) < _needed(files):
            return []
        return _both_ends([each.before for each, _ in self._suspects.values()], _WANTED_FILES)

    def judge(self, wanted: Iterable[Version], contents: Mapping[bytes, FileContent], files: int) -> None:
        """Decide on the suspects with these earlier versions. One whose content is lost shows nothing."""
        for before in wanted:
            replacement, after = self._suspects.pop(before.path)
            if before.data in contents and outcome_of(contents[before.data], after) is Outcome.DAMAGED:
                self._count(before.path, replacement.after.changed_us)
        if self._run.files >= _needed(files):
            self.found = self._run

    def _count(self, path: bytes, at_us: int) -> None:
        """Add a damaged file to the run. Until there are enough, only those within `RUN_US` count."""
        recent = {each: time_us for each, time_us in self._damaged_us.items() if abs(at_us - time_us) <= RUN_US}
        is_found = self.found is not None and self.found.found_us == self._run.found_us
        if is_found and recent:
            files = self._run.files + (path not in recent)
            self._run = MassChange(files, min(self._run.since_us, at_us), self._run.found_us)
            _keep(recent, path, at_us)
        else:
            _keep(recent, path, at_us)
            self._run = MassChange(len(recent), min(recent.values()), at_us)
        self._damaged_us = recent


def _needed(files: int) -> int:
    return max(min(files, MIN_DAMAGED_FILES), 1)


def _keep(known: dict[bytes, T], path: bytes, value: T) -> None:
    """Add a value, and forget the oldest one if there are too many."""
    known[path] = value
    if len(known) > _MAX_KEPT:
        del known[next(iter(known))]


def _both_ends(waiting: list[T], count: int) -> list[T]:
    """Choose the oldest ones, which date an attack, and the newest ones, which must not wait behind a flood."""
    half = count // 2
    return [*waiting[:half], *waiting[half:][-half:]]
