"""Decides from a set's judged replacements whether ransomware has damaged it, which files, and from when on. Pure.

Damage counts only in a *run*, because a person can encrypt a few files too. It also counts only while it lasts: a
file that has got its content back is left out, and so is a change that a person has accepted.

Where the content cannot tell, a change is *unclear*. It counts with certain damage, after an attack on the stores,
or if a good part of the set has changed in that way.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Final, NamedTuple

from threefold.storage.files.choice import NO_LIMIT
from threefold.storage.files.content import FileContent, Outcome, fits_ciphertext
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.replacements import (
    AT_ONCE_US,
    MIN_DAMAGED_FILES,
    RUN_US,
    FileChange,
    FileReplacement,
    JudgedReplacement,
    Pairing,
    identity_of,
)

_MIN_FILES_OF_SMALL_SET: Final = 3
_UNCLEAR_PAUSE_US: Final = 600_000_000  # a longer pause ends a run of unclear changes
_MASS_FILES: Final = (20, 10_000)  # a good part of a set is a quarter, kept between these numbers

State = Mapping[bytes, Version]  # the version of each path that has a file


class ChangedFile(NamedTuple):
    """A file that was damaged, or changed in an unclear way, at ``at_us``. ``before`` is an earlier version.

    ``later`` has the versions from then on, and is empty if the file was only deleted. ``is_opaque`` is that of the
    last one's content. ``may_be_ciphertext`` adds that it is empty, an archive, or has a size that a cipher gives.
    """

    before: Version
    at_us: int
    outcome: Outcome
    later: tuple[Version, ...] = ()
    is_opaque: bool = False
    may_be_ciphertext: bool = False


class Circumstances(NamedTuple):
    """What is known about a set's changes apart from their content.

    ``accepted`` has the periods whose changes a person has accepted. ``attacked_us`` is the time of an attack that is
    known from elsewhere. ``is_reported`` says that the files agent has an open alert. ``newest_us`` is the time of the
    set's last change.
    """

    accepted: Sequence[tuple[int, int]]
    attacked_us: int | None
    is_reported: bool
    newest_us: int


@dataclass(frozen=True, slots=True)
class FileDamage:
    """The damage to one set. ``files`` is sorted by time, and ``moves`` has all moves of the set's files."""

    name: str
    files: Sequence[ChangedFile]
    moves: Sequence[FileReplacement]

    @property
    def since_us(self) -> int:
        """Return the time of the first change that may belong to the attack."""
        return self.files[0].at_us

    def with_outcome(self, outcome: Outcome) -> list[ChangedFile]:
        """Return the damaged files, or the unclear ones."""
        return [each for each in self.files if each.outcome is outcome]


class SetChanges:
    """What a set's journal shows without any content: its replacements, moves and deletions.

    ``histories`` has the versions of the paths that matter, ``at_moment`` those that a recovery would give them, and
    ``files`` counts all files of the set. ``moment_us`` is the time of that recovery's moment.
    """

    def __init__(
        self, histories: Mapping[bytes, Sequence[Version]], at_moment: State, moment_us: int, files: int
    ) -> None:
        changes = [FileChange(*pair) for each in histories.values() for pair in _with_predecessors(each)]
        pairing = Pairing(changes)
        self.replacements = pairing.replacements()
        self.moves = pairing.moves
        self.files = files
        self._histories = histories
        at_end = {path: each[-1] for path, each in histories.items() if each[-1].kind is Kind.FILE}
        self._states = [
            (state, set(map(identity_of, state.values())), until_us)
            for state, until_us in ((at_end, NO_LIMIT), (at_moment, moment_us))
        ]
        self._copies: defaultdict[tuple[bytes, bytes], list[Version]] = defaultdict(list)
        for _, version in changes:
            self._copies[version.path, version.data].append(version)
        self._last_files = {last for each in histories.values() if (last := _last_file(each))}

    @property
    def min_damaged(self) -> int:
        """Return how many damaged files make a run in this set."""
        return min(MIN_DAMAGED_FILES, max(self.files, _MIN_FILES_OF_SMALL_SET))

    @property
    def min_unclear(self) -> int:
        """Return how many files are a good part of this set."""
        return min(max(self.files // 4, _MASS_FILES[0]), _MASS_FILES[1])

    def lasts(self, before: Version, after: Version) -> bool:
        """Decide whether ``after`` is still in the place of ``before``, at the journal's end or at the moment."""
        repairs = self._copies[before.path, before.data]
        for state, contents, until_us in self._states:
            present = state.get(before.path)
            is_repaired = any(after.changed_us < each.changed_us <= until_us and each != before for each in repairs)
            if is_repaired or (present and present.data == before.data):
                continue
            is_deleted_since = after in self._last_files and not present and before.data not in contents
            if identity_of(after) in contents or is_deleted_since:
                return True
        return False

    def in_runs(self) -> list[FileReplacement]:
        """Return the lasting replacements that belong to a run. Without any, no content has to be read."""
        lasting = [each for each in self.replacements if self.lasts(*each)]
        times = [each.after.changed_us for each in lasting]
        return [each for run in _runs(times, RUN_US) if len(run) >= self.min_damaged for each in lasting[_slice(run)]]

    def deletions(self) -> Iterator[ChangedFile]:
        """Yield the files that are deleted, and have neither moved nor got a successor."""
        followed = {each.before for each in (*self.replacements, *self.moves)}
        for history in self._histories.values():
            last = _last_file(history)
            if last and history[-1].kind is Kind.DELETED and last not in followed:
                is_temporary = history[-1].changed_us - history[0].changed_us < AT_ONCE_US
                if not is_temporary:
                    yield ChangedFile(last, history[-1].changed_us, Outcome.UNCLEAR)


def changed_files(
    changes: SetChanges, results: Iterable[JudgedReplacement], contents: Mapping[bytes, FileContent]
) -> list[ChangedFile]:
    """Join the judged steps of each file, and return the files that are not known to be good, the oldest first."""
    steps_of: defaultdict[Version, list[JudgedReplacement]] = defaultdict(list)
    for each in results:
        steps_of[each.before].append(each)
    found = []
    for before, steps in steps_of.items():
        lasting = [at for at, each in enumerate(steps) if _is_doubted(each, contents) and changes.lasts(*each[:2])]
        if lasting:
            found.append(_joined(before, steps[: lasting[-1] + 1], contents))
    return sorted(found, key=lambda each: each.at_us)


def _is_doubted(step: JudgedReplacement, contents: Mapping[bytes, FileContent]) -> bool:
    """Decide whether a step is not known to be good. A typed file under an unrelated name is an upload."""
    is_upload = not contents[step.after.data].is_opaque and not step.after.path.startswith(step.before.path)
    return step.outcome is Outcome.DAMAGED or (step.outcome is Outcome.UNCLEAR and not is_upload)


def _joined(before: Version, steps: Sequence[JudgedReplacement], contents: Mapping[bytes, FileContent]) -> ChangedFile:
    """Describe a file by its first damaged step, or else by its last one, with the steps that have led to that."""
    first = next((at for at, each in enumerate(steps) if each.outcome is Outcome.DAMAGED), len(steps) - 1)
    outcome = steps[first].outcome
    while first and not contents[steps[first - 1].after.data].type:
        if steps[first].after.changed_us - steps[first - 1].after.changed_us > AT_ONCE_US:
            break
        first -= 1
    later = tuple(each.after for each in steps[first:])
    if first:
        before = steps[first - 1].after
    last = contents[later[-1].data]
    has_size = bool(last.type) or not last.size or fits_ciphertext(before.size, last.size)
    return ChangedFile(before, later[0].changed_us, outcome, later, last.is_opaque, last.is_opaque and has_size)


def file_damage(
    name: str, changes: SetChanges, changed: Sequence[ChangedFile], known: Circumstances
) -> FileDamage | None:
    """Return the damage among the ``changed`` files, or None if they are ordinary work.

    An attacker can accept changes too, so near a known attack no acceptance counts. If people have gone on storing
    files for a day, damage counts only if it was reported, or has hit a good part of the set.
    """
    attacked_us = known.attacked_us
    accepted_until_us = NO_LIMIT if attacked_us is None else attacked_us - RUN_US

    def unaccepted(files: Iterable[ChangedFile]) -> list[ChangedFile]:
        periods = [(first, min(last, accepted_until_us)) for first, last in known.accepted]
        return [each for each in files if not any(first <= each.at_us <= last for first, last in periods)]

    changed = unaccepted(changed)
    damaged = [each.at_us for each in changed if each.outcome is Outcome.DAMAGED]
    unclear = [each.at_us for each in changed if each.is_opaque]
    like_ciphertext = [each.at_us for each in changed if each.may_be_ciphertext]
    recent_us = known.newest_us - RUN_US
    starts = [
        *_dense_starts(damaged, changes.min_damaged, ending_after=0 if known.is_reported else recent_us),
        *_dense_starts(damaged, changes.min_unclear),
        *_starts(like_ciphertext, _UNCLEAR_PAUSE_US, changes.min_unclear, ending_after=recent_us),
    ]
    if attacked_us is not None:
        starts += [each for each in damaged if each >= attacked_us - RUN_US]
        starts += _starts(unclear, _UNCLEAR_PAUSE_US, changes.min_damaged, ending_after=attacked_us - RUN_US)
    files = []
    if starts:
        since_us = _with_lead_in(min(starts), damaged, unclear)
        files = [each for each in changed if each.at_us >= since_us]

    # An application's clean-up looks like an attacker's deletions, so these count only with other signs.
    known_us = files[0].at_us - _UNCLEAR_PAUSE_US if files else attacked_us and attacked_us - RUN_US
    if known_us:
        deleted = sorted(unaccepted(changes.deletions()), key=lambda each: each.at_us)
        times = [each.at_us for each in deleted]
        if wipes := _starts(times, _UNCLEAR_PAUSE_US, changes.min_unclear, ending_after=known_us):
            files += [each for each in deleted if each.at_us >= wipes[0]]
    return FileDamage(name, sorted(files, key=lambda each: each.at_us), changes.moves) if files else None


def _with_lead_in(since_us: int, damaged: Sequence[int], unclear: Sequence[int]) -> int:
    """Move the start of a run back over the unclear changes that precede it at about the attack's own pace."""
    pauses = [later - earlier for earlier, later in pairwise(damaged) if earlier >= since_us]
    max_pause_us = max(_UNCLEAR_PAUSE_US, min(3 * max(pauses, default=0), RUN_US))
    for at_us in reversed(unclear):
        if since_us - max_pause_us <= at_us < since_us:
            since_us = at_us
    return since_us


def _dense_starts(times: Sequence[int], count: int, *, ending_after: int = 0) -> list[int]:
    """Return in each run that ends late enough the first time with ``count`` events within a day, as the agent does."""
    starts: list[int] = []
    for run in _runs(times, RUN_US):
        dense = (times[at] for at in run[: max(len(run) - count + 1, 0)] if times[at + count - 1] - times[at] <= RUN_US)
        if times[run[-1]] >= ending_after:
            starts += islice(dense, 1)
    return starts


def _starts(times: Sequence[int], max_pause_us: int, min_length: int, *, ending_after: int = 0) -> list[int]:
    """Return the first time of each run that is long enough, and ends late enough."""
    runs = _runs(times, max_pause_us)
    return [times[run[0]] for run in runs if len(run) >= min_length and times[run[-1]] >= ending_after]


def _runs(times: Sequence[int], max_pause_us: int) -> list[range]:
    """Divide sorted times at each longer pause, and return the indexes of each part."""
    borders = [at for at in range(1, len(times)) if times[at] - times[at - 1] > max_pause_us]
    return [range(first, end) for first, end in pairwise([0, *borders, len(times)]) if end > first]


def _slice(indexes: range) -> slice:
    return slice(indexes.start, indexes.stop)


def _with_predecessors(history: Sequence[Version]) -> Iterator[tuple[Version | None, Version]]:
    return zip([None, *history], history, strict=False)


def _last_file(history: Sequence[Version]) -> Version | None:
    return next((each for each in reversed(history) if each.kind is Kind.FILE), None)
