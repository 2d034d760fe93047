"""Finds in the changes of a set which content has replaced which, and judges that by the content. Pure.

A file is replaced in place, or by a *successor* under another name, such as ``offer.pdf.locked``. Content that only
gets another path has *moved*, and replaces nothing. The files agent and a recovery use the same rules.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from threefold.storage.files.content import FileContent, Outcome, fits_ciphertext, outcome_of
from threefold.storage.files.file_version import Kind, Version

MIN_DAMAGED_FILES: Final = 5  # fewer can be a person's own encrypted files
RUN_US: Final = 86_400_000_000  # a longer pause ends a run of replacements
AT_ONCE_US: Final = 10_000_000  # between two steps of a program on one file
_MAX_CANDIDATES: Final = 1000  # for the successor of one file, before its deletion and after it
_SAMPLED_DELETIONS: Final = 200
_USUAL_ADDITIONS: Final = 64
_PADDING_BYTES: Final = 16  # by which the additions of one cipher differ
_MIN_ALIKE: Final = 3


class FileChange(NamedTuple):
    """A new version of a path, with the one that it follows, if there is any."""

    before: Version | None
    after: Version


class FileReplacement(NamedTuple):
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


def replacements(changes: Iterable[FileChange]) -> list[FileReplacement]:
    """Return the replacements among these changes, the oldest first. The changes of each path must be in order."""
    return Pairing(changes).replacements()


def judged(found: Iterable[FileReplacement], contents: Mapping[bytes, FileContent]) -> list[JudgedReplacement]:
    """Judge replacements, which are in order, by the ``contents`` of their versions' ``data``.

    A program can empty a file, and then write it in steps. So a version that soon follows a doubtful one without a
    type is compared with the last good one. A replacement whose content is unknown is left out.
    """
    doubtful: dict[bytes, JudgedReplacement] = {}  # by their results
    results = []
    for before, after in found:
        step = doubtful.get(identity_of(before))
        original = step.before if step and after.changed_us - step.after.changed_us < RUN_US else before
        if original.data not in contents or after.data not in contents:
            continue
        outcome = Outcome.GOOD
        if original.data != after.data:
            outcome = outcome_of(contents[original.data], contents[after.data])
        results.append(JudgedReplacement(original, after, outcome))
        if outcome is Outcome.GOOD or not contents[after.data].is_opaque:
            doubtful.pop(identity_of(after), None)
        else:
            doubtful[identity_of(after)] = results[-1]
    return results


def _is_file(version: Version | None) -> bool:
    return version is not None and version.kind is Kind.FILE


class Pairing:
    """Finds the replacements among changes. ``moves`` has each deleted file with its version at another path."""

    def __init__(self, changes: Iterable[FileChange]) -> None:
        self._overwrites: list[FileReplacement] = []
        self.moves: list[FileReplacement] = []
        self._deletions: list[_Deletion] = []
        self._created: list[Version] = []
        self._last_sizes: dict[bytes, int] = {}
        arrivals: defaultdict[bytes, list[Version]] = defaultdict(list)
        deletions = []
        for before, after in changes:
            if _is_file(after):
                self._add_file(before, after, arrivals)
            elif before and before.kind is Kind.FILE and before.size:
                deletions.append(_Deletion(before, after.changed_us))
        for copies in arrivals.values():
            copies.sort(key=_time)
        for deletion in sorted(deletions, key=lambda each: each.at_us):
            if moved := _take_copy(arrivals[deletion.file.data], deletion):
                self.moves.append(FileReplacement(deletion.file, moved))
            else:
                self._deletions.append(deletion)
        moved_here = {each.after for each in self.moves}
        self._created = [each for each in self._created if each not in moved_here]

    def _add_file(self, before: Version | None, after: Version, arrivals: Mapping[bytes, list[Version]]) -> None:
        self._last_sizes[after.path] = after.size
        if before is None or before.kind is not Kind.FILE:
            self._created.append(after)
        elif before.data != after.data:
            self._overwrites.append(FileReplacement(before, after))
        else:
            return
        arrivals[after.data].append(after)

    def replacements(self) -> list[FileReplacement]:
        """Return the overwrites, and the deleted files with their successors, the oldest first."""
        return sorted([*self._overwrites, *self._successors()], key=lambda each: each.after.changed_us)

    def _successors(self) -> Iterator[FileReplacement]:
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
                yield FileReplacement(deletion.file, found)
            else:
                unpaired.append(deletion)

        yield from self._nameless(unpaired, [each for each in self._created if each not in taken])

    def _nameless(self, deletions: Sequence[_Deletion], created: Sequence[Version]) -> list[FileReplacement]:
        """Pair deleted files with new ones of any name that have appeared with them in the same folder.

        An upload can fit a deleted file by chance. But a cipher adds about the same number of bytes to each file, and
        makes about as many files as it deletes.
        """
        by_folder: defaultdict[bytes, list[Version]] = defaultdict(list)
        by_size: defaultdict[tuple[bytes, int], list[Version]] = defaultdict(list)
        for each in sorted(created, key=_time):
            by_folder[_folder(each.path)].append(each)
            by_size[_folder(each.path), self._last_sizes[each.path]].append(each)
        deletions = _without_clean_ups(deletions, by_folder)
        added = Counter(
            self._last_sizes[each.path] - deletion.file.size
            for deletion in deletions[:: len(deletions) // _SAMPLED_DELETIONS + 1]
            for each in _near(by_folder[_folder(deletion.file.path)], deletion)
            if fits_ciphertext(deletion.file.size, self._last_sizes[each.path])
        )
        pairs: dict[int, list[FileReplacement]] = {more: [] for more, _ in added.most_common(_USUAL_ADDITIONS)}
        for deletion in deletions:
            old = deletion.file
            for more, alike in pairs.items():
                fitting = by_size.get((_folder(old.path), old.size + more), [])
                if found := next(_near(fitting, deletion), None):
                    fitting.remove(found)
                    alike.append(FileReplacement(old, found))
                    break

        def is_usual(more: int) -> bool:
            return sum(len(pairs[other]) for other in pairs if abs(other - more) < _PADDING_BYTES) >= _MIN_ALIKE

        return [each for more in filter(is_usual, pairs) for each in pairs[more]]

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


def _without_clean_ups(deletions: Sequence[_Deletion], created: Mapping[bytes, list[Version]]) -> list[_Deletion]:
    """Leave out the deletions around which a folder has lost over twice as many files as it has gained."""
    times: defaultdict[bytes, list[int]] = defaultdict(list)
    for each in deletions:
        times[_folder(each.file.path)].append(each.at_us)
    kept = []
    for each in deletions:
        folder = _folder(each.file.path)
        first_us, end_us = each.at_us - AT_ONCE_US, each.at_us + AT_ONCE_US
        lost = bisect_left(times[folder], end_us) - bisect_left(times[folder], first_us)
        gained = bisect_left(created[folder], end_us, key=_time) - bisect_left(created[folder], first_us, key=_time)
        if lost <= 2 * gained:
            kept.append(each)
    return kept


def _near(created: Sequence[Version], deletion: _Deletion) -> Iterator[Version]:
    """Yield those of the new files, which are sorted by time, that have appeared at about the time of a deletion."""
    old = deletion.file
    at = bisect_left(created, deletion.at_us, key=_time)
    first = bisect_left(created, deletion.at_us - AT_ONCE_US, key=_time)
    end = bisect_left(created, deletion.at_us + AT_ONCE_US, key=_time)
    for each in created[max(first, at - _MAX_CANDIDATES) : min(end, at + _MAX_CANDIDATES)]:
        if each.changed_us > old.changed_us and each.path != old.path:
            yield each


def _time(version: Version) -> int:
    return version.changed_us


def _take_copy(copies: list[Version], deletion: _Deletion) -> Version | None:
    """Remove and return the copy of a deleted file that has appeared nearest to its deletion. They are in order."""
    old = deletion.file
    at = bisect_left(copies, deletion.at_us, key=_time)
    nearest = [
        (abs(copies[index].changed_us - deletion.at_us), index)
        for index in range(max(at - 2, 0), min(at + 1, len(copies)))
        if copies[index].changed_us >= old.changed_us and copies[index] != old
    ]
    if not nearest or min(nearest)[0] >= RUN_US:
        return None
    return copies.pop(min(nearest)[1])


def _stems(path: bytes) -> Sequence[bytes]:
    """Return a path, and the path without one, two and all further extensions of its name."""
    stems = [path]
    name_at = path.rfind(b"/") + 1
    while (dot := stems[-1].rfind(b".")) > name_at:
        stems.append(stems[-1][:dot])
    return stems


def _folder(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]
