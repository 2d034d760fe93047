"""Examines stored sets of files for the damage of ransomware. It changes nothing in the stores.

The journal comes first. Content is read only after a run of replacements: a sample, and the rest if that is doubtful.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.progress import Progress
from threefold.protect.applications.acceptance import is_accepted
from threefold.recover.damage.file_damage import (
    ChangedFile,
    Circumstances,
    FileDamage,
    SetChanges,
    changed_files,
    file_damage,
)
from threefold.recover.damage.good_versions import GoodVersions, good_versions
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import NO_LIMIT, SHORTLY_US, Chooser, Moment
from threefold.storage.files.content import Outcome
from threefold.storage.files.content_reader import ContentReader
from threefold.storage.files.file_version import KIND_AT, Kind, Version, decode, microseconds
from threefold.storage.files.replacements import RUN_US, FileReplacement, identity_of, judged
from threefold.storage.files.set_objects import CHANGES_TO_ACCEPT, JournalSummary, NoticeKind

_SAMPLED: Final = 12  # of the newest replacements, and as many of all others
_MAX_STEPS: Final = 32  # in which one file was rewritten


class SetExamination:
    """Finds the damage that a recovery of ``moment`` would give a set, with the option --file-versions ``rule``.

    ``accept`` is the setting that accepts changes.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        moment: Moment,
        rule: FileVersions | None,
        progress: Progress,
        accept: Sequence[str] = (),
    ) -> None:
        self._accept = accept
        self.damage: FileDamage | None = None
        self._catalogue = catalogue
        self._moment = moment
        self._moment_us = microseconds(moment.at) if moment.at else NO_LIMIT
        self._rule = rule
        self._progress = progress
        self._chooser = Chooser(catalogue.summary.branches, moment)
        self._reader = ContentReader(catalogue.stores, catalogue.places, progress.advance)
        self._changes: SetChanges | None = None

    async def examine(self, attacked_us: int | None) -> None:
        """Set ``damage``. ``attacked_us`` is the time of an attack that is known from elsewhere. Raises Unavailable."""
        if self._changes is None:
            self._changes = await asyncio.to_thread(self._read_changes)
        changes = self._changes
        summary = self._catalogue.summary
        name = self._catalogue.stores.name
        wanted = changes.in_runs()
        if attacked_us is not None:
            recent = (each for each in changes.replacements if each.after.changed_us >= attacked_us - RUN_US)
            wanted += [each for each in recent if changes.lasts(*each)]
        elif not has_open_notice(summary):
            sample = await self._judge(changes, _sample(wanted))
            if not any(each.outcome is Outcome.DAMAGED or each.may_be_ciphertext for each in sample):
                return
        if wanted:
            total = len({version.data for each in wanted for version in each} - self._reader.contents.keys())
            self._progress.step("files-judge", f"{name}: comparing the rewritten files", total=total, unit="files")
        changed = await self._judge(changes, wanted)
        is_reported = any(each.kind == NoticeKind.ENCRYPTED and not each.until_us for each in summary.notices.values())
        newest_us = await asyncio.to_thread(self._newest_us) if changed else 0
        known = Circumstances(self._accepted_periods(), attacked_us, is_reported, newest_us)
        self.damage = file_damage(name, changes, changed, known)

    def good_versions(self) -> GoodVersions | None:
        """Choose the versions that take the place of the damaged ones, or return None if there are none. Blocks."""
        if self.damage is None:
            return None
        return good_versions(self.damage, self._catalogue.table, self._chooser, self._moment, self._rule)

    async def _judge(self, changes: SetChanges, wanted: Sequence[FileReplacement]) -> list[ChangedFile]:
        """Read the versions of these replacements, and the earlier ones of each file back to one that has a type."""
        by_result = {identity_of(each.after): each for each in changes.replacements}
        contents = self._reader.contents
        taken: set[FileReplacement] = set()
        for _ in range(_MAX_STEPS):
            if not wanted:
                break
            taken.update(wanted)
            await self._reader.read(version for each in wanted for version in each)
            untyped = (each.before for each in wanted if each.before.data in contents)
            untyped = (each for each in untyped if contents[each.data].is_opaque)
            earlier = (by_result.get(identity_of(each)) for each in untyped)
            wanted = [each for each in earlier if each and each not in taken]
        in_order = [each for each in changes.replacements if each in taken]
        return changed_files(changes, judged(in_order, contents), contents)

    def _paths(self, is_wanted: Callable[[list[bytes]], bool] = bool) -> Iterator[list[Version]]:
        """Yield the versions of each path whose records are wanted, in tree order."""
        for _, records in self._catalogue.table.walk():
            if is_wanted(records):
                yield list(map(decode, records))

    def _read_changes(self) -> SetChanges:
        """Collect the paths whose content has changed, and those that have appeared around a deletion. Blocks."""
        histories: dict[bytes, list[Version]] = {}
        at_moment: dict[bytes, Version] = {}
        files = 0

        def add(versions: list[Version], history: list[Version]) -> None:
            histories[history[0].path] = history
            if (chosen := self._chooser.choose(versions)) and chosen.version.kind is Kind.FILE:
                at_moment[history[0].path] = chosen.version

        def has_several(records: list[bytes]) -> bool:
            nonlocal files
            files += records[-1][KIND_AT] == Kind.FILE
            return len(records) > 1

        for versions in self._paths(has_several):
            history = self._history(versions)
            if len({(each.kind, each.data) for each in history}) > 1:
                add(versions, history)
        deletions = sorted(each.changed_us for history in histories.values() for each in history if not each.kind)
        for versions in self._paths() if deletions else ():
            is_new = versions[0].path not in histories and _is_near(versions[0].changed_us, deletions)
            if is_new and (history := self._history(versions)):
                add(versions, history)
        return SetChanges(histories, at_moment, self._moment_us, files)

    def _newest_us(self) -> int:
        """Return the time of the set's last change up to the moment. Blocks."""
        times = (each.changed_us for versions in self._paths() for each in self._history(versions))
        return max((each for each in times if each <= self._moment_us), default=0)

    def _accepted_periods(self) -> list[tuple[int, int]]:
        """Return the periods of the reported changes that a person has accepted.

        An attack is a mass change too. Accepting only that covers nothing of the encryption that was reported with it.
        """
        patterns = [each for each in self._accept if each.startswith(f"{NoticeKind.ENCRYPTED}:")]
        if is_accepted(f"{NoticeKind.ENCRYPTED}:{self._catalogue.stores.name}@", patterns):  # at any time
            return [(0, NO_LIMIT)]
        notices = [each for each in self._catalogue.summary.notices.values() if each.kind in CHANGES_TO_ACCEPT]
        doubted = [each for each in notices if each.kind == NoticeKind.ENCRYPTED and not each.until_us]
        last_us = min((each.since_us - SHORTLY_US for each in doubted), default=NO_LIMIT)
        accepted = [each for each in notices if each.until_us >= each.since_us]
        return [(each.since_us - SHORTLY_US, min(each.until_us, last_us)) for each in accepted]

    def _history(self, versions: Sequence[Version]) -> list[Version]:
        """Return those of a path's versions that the recovery can use."""
        goes_on = self._rule in {FileVersions.GOOD, FileVersions.UNCLEAR}
        until_us = NO_LIMIT if goes_on else self._moment_us + SHORTLY_US
        return [each for each in self._chooser.lineage.visible(versions) if each.changed_us <= until_us]


async def examine_sets(sets: Sequence[SetExamination], attacked_us: int | None) -> int | None:
    """Examine these sets, and return the time of the attack, if there is one. Raises Unavailable.

    After damage to one set, a few damaged files count in the others too.
    """
    for each in sets:
        await each.examine(attacked_us)
    found = [each.damage.since_us for each in sets if each.damage]
    if attacked_us is not None or not found:
        return attacked_us
    for each in sets:
        if each.damage is None:
            await each.examine(min(found))
    return min(found)


def has_open_notice(summary: JournalSummary) -> bool:
    """Decide whether the files agent has reported a change of many files that no person has accepted."""
    return any(each.kind in CHANGES_TO_ACCEPT and not each.until_us for each in summary.notices.values())


def _sample(found: Sequence[FileReplacement]) -> list[FileReplacement]:
    older = found[:-_SAMPLED]
    return [*older[:: len(older) // _SAMPLED + 1], *found[-_SAMPLED:]]


def _is_near(at_us: int, times: Sequence[int]) -> bool:
    """Decide whether one of the sorted ``times`` is within a run's pause of ``at_us``."""
    first = bisect_left(times, at_us - RUN_US)
    return first < len(times) and times[first] <= at_us + RUN_US
