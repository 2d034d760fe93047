"""Finds in the changes of a set which content has replaced which, and judges that by the content. Pure.

A file is replaced in place, or by a *successor* under another name, such as ``offer.pdf.locked``. Content that only
gets another path has *moved*, and replaces nothing. The files agent and a recovery use the same rules.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from threefold.storage.files.content import Content, Outcome, fits_ciphertext, outcome_of
from threefold.storage.files.file_version import Kind, Version

MIN_DAMAGED_FILES: Final = 5  # fewer can be a person's own encrypted files
RUN_US: Final = 86_400_000_000  # a longer pause ends a run of replacements
AT_ONCE_US: Final = 10_000_000  # between two steps of a program on one file
_MAX_CANDIDATES: Final = 200  # for the successor of one file, before its deletion and after it


class FileChange(NamedTuple):
    """A new version of a path, with the one that it follows, if there is any."""

    before: Version | None
    after: Version


class Replacement(NamedTuple):
    """Two versions of files, of which ``after`` has taken the place of ``before``. Their paths can differ."""

    before: Version
    after: Version


class JudgedReplacement(NamedTuple):
    """A replacement with its outcome. ``before`` is the last good version, also if damaged ones lie between."""

    before: Version
    after: Version
    outcome: Outcome


class _Deletion(NamedTuple):
    file: Version
    at_us: int


def identity_of(version: Version) -> bytes:
    """Return what identifies a file's content under any path. Empty files have nothing in common."""
    return version.data or b"/" + version.path


def moves(changes: Iterable[FileChange]) -> list[Replacement]:
    """Return each deleted file whose content has appeared at another path, with its version there."""
    return _Pairing(changes).moves


def replacements(changes: Iterable[FileChange]) -> list[Replacement]:
    """Return the replacements among these changes, the oldest first. The changes of each path must be in order."""
    pairing = _Pairing(changes)
    found = [*pairing.overwrites, *pairing.successors()]
    return sorted(found, key=lambda each: each.after.changed_us)


def judged(found: Iterable[Replacement], contents: Mapping[bytes, Content]) -> list[JudgedReplacement]:
    """Judge replacements, which are in order, by the ``contents`` of their versions' ``data``.

    A program can empty a file, and then write it in steps. So a version that soon follows a doubtful one without a
    type is compared with the last good one. A replacement whose content is unknown is left out.
    """
    originals: dict[bytes, Version] = {}
    results = []
    for before, after in found:
        is_next_step = after.changed_us - before.changed_us < RUN_US
        original = originals.get(identity_of(before), before) if is_next_step else before
        if original.data not in contents or after.data not in contents:
            continue
        outcome = Outcome.GOOD
        if original.data != after.data:
            outcome = outcome_of(contents[original.data], contents[after.data])
        if outcome is Outcome.GOOD or contents[after.data].type:
            originals.pop(identity_of(after), None)
        else:
            originals[identity_of(after)] = original
        results.append(JudgedReplacement(original, after, outcome))
    return results


def _is_file(version: Version | None) -> bool:
    return version is not None and version.kind is Kind.FILE


class _Pairing:
    """Sorts changes into overwrites and moves, and keeps the other deletions and new files for `successors`."""

    def __init__(self, changes: Iterable[FileChange]) -> None:
        self.overwrites: list[Replacement] = []
        self.moves: list[Replacement] = []
        self._deletions: list[_Deletion] = []
        self._created: list[Version] = []
        self._last_sizes: dict[bytes, int] = {}
        arrivals: defaultdict[bytes, deque[Version]] = defaultdict(deque)
        deletions = []
        for before, after in changes:
            if _is_file(after):
                self._add_file(before, after, arrivals)
            elif before and before.kind is Kind.FILE and before.size:
                deletions.append(_Deletion(before, after.changed_us))
        for deletion in sorted(deletions, key=lambda each: each.at_us):
            if moved := _take_copy(arrivals[deletion.file.data], deletion):
                self.moves.append(Replacement(deletion.file, moved))
            else:
                self._deletions.append(deletion)
        moved_here = {each.after for each in self.moves}
        self._created = [each for each in self._created if each not in moved_here]

    def _add_file(self, before: Version | None, after: Version, arrivals: Mapping[bytes, deque[Version]]) -> None:
        self._last_sizes[after.path] = after.size
        if before is None or before.kind is not Kind.FILE:
            self._created.append(after)
        elif before.data != after.data:
            self.overwrites.append(Replacement(before, after))
        else:
            return
        arrivals[after.data].append(after)

    def successors(self) -> Iterator[Replacement]:
        """Pair deleted files with new ones: first by their names, and then by their folders, times and sizes."""
        by_stem: defaultdict[bytes, list[Version]] = defaultdict(list)
        for each in self._created:
            for stem in _stems(each.path):
                by_stem[stem].append(each)
        taken: set[Version] = set()
        unpaired = []
        for deletion in self._deletions:
            named = (each for stem in _stems(deletion.file.path)[:2] for each in by_stem.get(stem, ()))
            if found := next((each for each in named if each not in taken and self._is_named(each, deletion)), None):
                taken.add(found)
                yield Replacement(deletion.file, found)
            else:
                unpaired.append(deletion)

        by_folder: defaultdict[bytes, list[Version]] = defaultdict(list)
        for each in sorted(self._created, key=lambda each: each.changed_us):
            if each not in taken:
                by_folder[_folder(each.path)].append(each)
        # A cipher adds the same number of bytes to each file, and an upload that fits by chance does not.
        added = Counter(more for each in unpaired for more, _ in self._fitting(by_folder, each))
        for deletion in unpaired:
            if fitting := [each for each in self._fitting(by_folder, deletion) if each[1] not in taken]:
                _, found = max(fitting, key=lambda each: (added[each[0]], -each[0]))
                taken.add(found)
                yield Replacement(deletion.file, found)

    def _is_named(self, new: Version, deletion: _Deletion) -> bool:
        """Decide whether a new file succeeds a deleted one by its name, as ``a.pdf.x`` and ``a.x`` do ``a.pdf``."""
        old = deletion.file
        if new == old or new.changed_us < old.changed_us:
            return False
        if not -RUN_US < new.changed_us - deletion.at_us < AT_ONCE_US:
            return False
        if new.path == old.path:
            return new.changed_us >= deletion.at_us
        return new.path.startswith(old.path) or fits_ciphertext(old.size, self._last_sizes[new.path])

    def _fitting(self, by_folder: Mapping[bytes, list[Version]], deletion: _Deletion) -> Iterator[tuple[int, Version]]:
        """Yield the new files that have appeared with a deletion and can be its ciphertext, with the added bytes."""
        old = deletion.file
        in_folder = by_folder.get(_folder(old.path), [])
        at = bisect_left(in_folder, deletion.at_us, key=lambda each: each.changed_us)
        for each in in_folder[max(at - _MAX_CANDIDATES, 0) : at + _MAX_CANDIDATES]:
            size = self._last_sizes[each.path]
            is_near = old.changed_us < each.changed_us and abs(each.changed_us - deletion.at_us) < AT_ONCE_US
            if is_near and each.path != old.path and fits_ciphertext(old.size, size):
                yield size - old.size, each


def _take_copy(copies: deque[Version], deletion: _Deletion) -> Version | None:
    """Remove and return the first version with a deleted file's content that is no older than that file."""
    old = deletion.file
    for each in copies:
        is_newer = each.changed_us >= old.changed_us and each != old
        if is_newer and abs(each.changed_us - deletion.at_us) < RUN_US:
            copies.remove(each)
            return each
    return None


def _stems(path: bytes) -> Sequence[bytes]:
    """Return a path, and the path without one, two and all further extensions of its name."""
    stems = [path]
    name_at = path.rfind(b"/") + 1
    while (dot := stems[-1].rfind(b".")) > name_at:
        stems.append(stems[-1][:dot])
    return stems


def _folder(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]
