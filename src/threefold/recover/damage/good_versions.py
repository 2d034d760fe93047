"""Chooses the last good version of each path of a damaged set. It sends no request.

A file that the attacker has renamed, or has replaced by one with another name, gets its own name back. One that was
deleted during the attack comes back too. A version that is not used stays in the stores.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from posixpath import dirname, splitext
from typing import Any

from threefold.kernel.file_versions import FileVersions
from threefold.protect.files.restoring.restore_result import PathTally
from threefold.recover.damage.file_damage import FileDamage
from threefold.storage.files.choice import NO_LIMIT, Chooser, Chosen, Moment, Why
from threefold.storage.files.content import Outcome
from threefold.storage.files.file_version import Kind, Version, decode, microseconds, time_of
from threefold.storage.files.replacements import AT_ONCE_US, MIN_DAMAGED_FILES, RUN_US, FileReplacement
from threefold.storage.files.version_table import VersionTable


@dataclass(slots=True)
class GoodVersions:
    """How a recovery of a damaged set differs from the stored state of its moment.

    ``corrections`` has the choice for each path that differs; None leaves the path out. ``unclear_versions`` are the
    later versions of the ``unclear`` files. ``newer`` counts the files that were written after the attack had begun.
    """

    since_us: int
    until_us: int
    rule: FileVersions
    corrections: dict[bytes, Chosen | None] = field(default_factory=dict)
    damaged: PathTally = field(default_factory=PathTally)
    unclear: PathTally = field(default_factory=PathTally)
    unclear_versions: list[Chosen] = field(default_factory=list)
    newer: PathTally = field(default_factory=PathTally)

    def facts(self) -> dict[str, Any]:
        """Return the JSON fields of a set's damage."""
        counted = {"damaged": self.damaged, "unclear": self.unclear, "newer": self.newer}
        return {"since": time_of(self.since_us), "file_versions": self.rule} | {
            name: each.facts() for name, each in counted.items()
        }


def good_versions(
    damage: FileDamage, table: VersionTable, chooser: Chooser, moment: Moment, rule: FileVersions | None
) -> GoodVersions | None:
    """Choose the versions of all paths in a set's ``table``. Returns None if the moment has no damage.

    With a ``rule`` other than STORED, versions from after the moment count too.
    """
    goes_on = rule in {FileVersions.GOOD, FileVersions.UNCLEAR}
    until_us = NO_LIMIT if goes_on or moment.at is None else microseconds(moment.at)
    last_us = max(version.changed_us for each in damage.files for version in each.later or [each.before])
    result = GoodVersions(damage.since_us, max(last_us, damage.files[-1].at_us), rule or FileVersions.GOOD)
    rules = _Rules(damage, table, takes_unclear=rule is FileVersions.UNCLEAR)
    for _, records in table.walk():
        versions = list(map(decode, records))
        stored = chooser.choose(versions)
        history = _up_to(chooser.lineage.visible(versions), until_us, stored)
        if not history:
            continue
        good = rules.choose(history, is_needed=stored is not None)
        if good and good.kind is Kind.FILE and good.changed_us >= damage.since_us:
            result.newer.add(good.path)
        if good != (stored and stored.version) or (stored and stored.why is not Why.CURRENT and rules.is_hit(history)):
            result.corrections[history[0].path] = good and Chosen(good, Why.CURRENT)
        if rules.is_unclear(history[-1]) and history[-1] != good:
            result.unclear_versions.append(Chosen(history[-1], Why.CURRENT))

    for each in damage.files:
        if each.at_us <= until_us:
            (result.damaged if each.outcome is Outcome.DAMAGED else result.unclear).add(each.before.path)
    if rule is FileVersions.STORED:
        result.corrections.clear()
        result.unclear_versions.clear()
    return result if result.corrections or result.damaged.count or result.unclear.count else None


def _up_to(history: Sequence[Version], until_us: int, stored: Chosen | None) -> Sequence[Version]:
    """Return a path's versions up to a time, and at least up to the ``stored`` choice for the moment."""
    if stored and stored.version not in history:  # it has appeared shortly after the moment, in an abandoned history
        return [*history, stored.version]
    counted = [at for at, each in enumerate(history) if each.changed_us <= until_us or (stored and each == stored[0])]
    return history[: counted[-1] + 1] if counted else ()


class _Rules:
    """Knows the versions and the names that an attack has made, and chooses a path's version without them."""

    def __init__(self, damage: FileDamage, table: VersionTable, *, takes_unclear: bool) -> None:
        hit = [each for each in damage.files if each.outcome is Outcome.DAMAGED or not takes_unclear]
        self._since_us = hit[0].at_us if hit else NO_LIMIT
        self._bad = {version for each in hit for version in each.later}
        self._bad_data = {each.data for each in self._bad if each.size}
        self._unclear_data = {each.later[-1].data for each in damage.with_outcome(Outcome.UNCLEAR) if each.later}

        # The attacker's names end alike, such as in ".locked". An upload's temporary name does not show that ending.
        bad_paths = {each.path for each in self._bad}
        moves = [each for each in damage.moves if each.after.changed_us >= self._since_us - RUN_US]
        renamed = [each for each in moves if each.after.path in bad_paths or each.after.data in self._bad_data]
        lasting = [each for each in renamed if not _is_temporary(each) or each.after.data in self._bad_data]
        succeeded = [FileReplacement(each.before, each.later[-1]) for each in hit if each.later]
        endings = Counter(filter(None, map(_added_ending, (*lasting, *succeeded))))
        self._endings = tuple(ending for ending, count in endings.items() if count > 1 or len(endings) == 1)
        hostile = [each for each in moves if _added_ending(each) in self._endings]
        in_own_folder = [each for each in lasting if dirname(each.before.path) == dirname(each.after.path)]
        self._renamed = {each.before.path for each in (*hostile, *in_own_folder)}
        self._new_names = {each.after.path for each in hostile}
        self._table = table

        # If no earlier file has the extension of the attacker's files, any new file with it is the attacker's.
        extensions = Counter(splitext(each.after.path)[1] for each in succeeded if each.after.path != each.before.path)
        self._extensions = {each for each, count in extensions.items() if each and count >= MIN_DAMAGED_FILES}
        for key, records in table.walk() if self._extensions else ():
            if key.endswith(tuple(self._extensions)) and decode(records[0]).changed_us < self._since_us - AT_ONCE_US:
                self._extensions.discard(splitext(bytes(key))[1])
        self._moved = {each.before.path for each in moves} - {each.before.path for each in hit}

    def is_unclear(self, version: Version) -> bool:
        """Decide whether a version has the content of an unclear change."""
        return version.changed_us >= self._since_us and bool(version.size) and version.data in self._unclear_data

    def is_hit(self, history: Sequence[Version]) -> bool:
        """Decide whether a path has changed during the attack."""
        return history[-1].changed_us >= self._since_us

    def choose(self, history: Sequence[Version], *, is_needed: bool) -> Version | None:
        """Return the last good one of a path's versions, or None. ``is_needed``: the path exists at the moment."""
        first, last = history[0], history[-1]
        if self._is_attackers_name(first):
            return None
        if last.kind is Kind.DELETED and not (is_needed or self._returns(first, last)):
            return None
        has_bad_successor = False
        for each in reversed(history):
            is_emptied = has_bad_successor and each.kind is Kind.FILE and not each.size
            if self._is_bad(each) or is_emptied:
                has_bad_successor = True
            elif each.kind is not Kind.DELETED:
                return each
        return None

    def _is_attackers_name(self, first: Version) -> bool:
        """Decide whether the attacker has made a path. Its ending alone does not show that, if uploads have it too."""
        if first.path in self._new_names:
            return True
        if first.changed_us < self._since_us - AT_ONCE_US:
            return False
        stems = (first.path.removesuffix(each) for each in self._endings if first.path.endswith(each))
        return splitext(first.path)[1] in self._extensions or any(map(self._table.records, stems))

    def _is_bad(self, version: Version) -> bool:
        has_bad_data = version.changed_us >= self._since_us - AT_ONCE_US and version.data in self._bad_data
        return has_bad_data or version in self._bad

    def _returns(self, first: Version, deletion: Version) -> bool:
        """Decide whether a deleted path comes back. One that an upload has only passed through does not."""
        if deletion.path in self._renamed:
            return True
        is_passed_through = deletion.path in self._moved and deletion.changed_us - first.changed_us < AT_ONCE_US
        return deletion.changed_us >= self._since_us - AT_ONCE_US and not is_passed_through


def _is_temporary(move: FileReplacement) -> bool:
    return move.after.changed_us - move.before.changed_us < AT_ONCE_US


def _added_ending(change: FileReplacement) -> bytes:
    """Return what the new path adds to the old one's name, or b"" if it is another name."""
    ending = change.after.path.removeprefix(change.before.path)
    return b"" if ending == change.after.path or b"/" in ending else ending
