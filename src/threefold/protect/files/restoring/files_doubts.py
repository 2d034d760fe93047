"""Says how the files of a moment may differ from those that the application had. It sends no request."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from typing import Any, Final

from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso
from threefold.protect.files.restoring.browse import full_name, milliseconds, stored_path
from threefold.protect.files.restoring.restore_result import PathTally
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import NO_LIMIT, Lineage, Moment, Why
from threefold.storage.files.file_version import Kind, Version, decode, microseconds, origin_of, shown, time_of
from threefold.storage.files.set_objects import CHANGES_TO_ACCEPT, NoticeKind, SetNotice
from threefold.storage.quorum.log_parts import part_of

_NOTICE_LAG_US: Final = 1_000_000  # a notice can begin a little after its cause
_REVIEW_US: Final = 10_000_000  # the first scan of a run begins with the volumes
_MOVE_US: Final = 3_600_000_000  # moving a folder to another disk can take this long
_SHORTLY_US: Final = 86_400_000_000
_FAR_FEWER: Final = (10, 10_000)  # "far fewer" is a loss of a quarter of the files, kept between these numbers


@dataclass(slots=True)
class Doubts:
    """The ways in which the stored files of a moment may differ from those that the application had.

    ``notes`` are sentences for people. ``files`` lists those that changed around the moment while no agent watched.
    ``fuller_at`` is an earlier time at which the set had far more files. ``gaps`` has the paths at and below
    which a saved file may not have been stored; "" is the whole set.
    """

    notes: list[str] = field(default_factory=list)
    files: PathTally = field(default_factory=PathTally)
    fuller_at: datetime | None = None
    gaps: list[str] = field(default_factory=list)

    def facts(self) -> dict[str, Any]:
        """Return the doubts for a command's JSON output, without the notes, which are among those of the result."""
        return {"in_doubt": self.files.facts(), "more_files_at": self.fuller_at}


def doubts_of(
    catalogue: Catalogue, moment: Moment, under: bytes = b"", *, restored: int | None = None, is_judged: bool = False
) -> Doubts:
    """Find the reasons why the stored files of a moment, at and below ``under``, may not be the application's.

    ``restored`` is the number of files of a whole set's recovery, which is compared with earlier moments.
    ``is_judged`` says that the recovery has found damage, and reports the changes of many files itself. Blocks.
    """
    found = Doubts()
    notices = [each for each in _notices_at(catalogue, moment) if not (is_judged and each.kind in CHANGES_TO_ACCEPT)]
    found.gaps = [each.path for each in notices if each.kind not in CHANGES_TO_ACCEPT]
    if restored is not None and not is_judged and (fuller := _fuller_moment(catalogue, moment, restored)):
        files, found.fuller_at = fuller
        at = milliseconds(found.fuller_at)
        found.notes.append(
            f"at least {plural(files - restored, 'file')} were deleted shortly before this moment: at {at} the set "
            f"had {files:,}. To get them:  threefold files restore {catalogue.stores.name} --at '{at}' --into DIR"
        )
    named = {each.path for each in catalogue.unstored(moment)}
    for each in notices:
        if each.kind != NoticeKind.UNSEEN and _applies(each, under) and each.path not in named:
            found.notes.append(f"{_sentence(each)}{_before_the_link(catalogue, each)}")
    if unseen := [each for each in notices if each.kind == NoticeKind.UNSEEN]:
        found.notes.append(_unseen(catalogue, moment, under, unseen, found.files))
        holds = (each for each in _holds_after(catalogue, unseen) if _applies(each, under))
        found.notes += [f"at this moment, or soon after: {each.text}" for each in holds if each not in notices]
    summary = catalogue.summary
    if moment.diverged and all(part_of(line) != moment.part for line in summary.branches):
        found.notes.append(
            "no files agent had run since this server took over, so files may be missing, or be those of the other "
            "history, such as a clone's"
        )
    if summary.stopped and summary.known_us and (moment.at is None or microseconds(moment.at) > summary.known_us):
        found.notes.append(
            f"the files agent stopped storing the set at {_second(summary.known_us)}, so later changes may be missing"
        )
    return found


def gap_notes(catalogue: Catalogue, moment: Moment) -> list[str]:
    """Return the sentences for the gaps of a moment, except a time without an agent and a set that is scanned.

    This is for work that follows a planned stop of the agent, or repeats regularly, such as a drill.
    """
    gaps = (each for each in _notices_at(catalogue, moment) if each.kind not in {NoticeKind.UNSEEN, NoticeKind.SCANNED})
    return [each.text for each in gaps]


def _sentence(notice: SetNotice) -> str:
    """Describe a gap of the moment for the user of a recovery.

    The numbers in the text of a mass change or of missing files are those of another time, and the sentence says so.
    """
    if notice.kind in CHANGES_TO_ACCEPT:
        return f"this moment may have a part of a mass change, or all of it: {notice.text}"
    found = f", as found at {_second(notice.since_us)}" if notice.kind == NoticeKind.MISSING else ""
    return f"at this moment{found}: {notice.text}"


def _applies(notice: SetNotice, under: bytes) -> bool:
    """Decide whether a notice concerns the path ``under``, something below it, or a folder above it."""
    own, other = f"{notice.path}/", f"{shown(under)}/"
    return not (notice.path and under) or own.startswith(other) or other.startswith(own)


def _before_the_link(catalogue: Catalogue, notice: SetNotice) -> str:
    """Say how to get the files of a folder that was moved away shortly before a link took its place."""
    if notice.kind != NoticeKind.LINK or not notice.path:
        return ""
    path = stored_path(catalogue, notice.path.encode())
    last = (decode(records[-1]) for _, records in catalogue.table.walk(path))
    times = (each.changed_us for each in last if not each.kind and each.changed_us > notice.since_us - _MOVE_US)
    if (first_us := min(times, default=None)) is None:
        return ""
    name, at = shlex.quote(full_name(catalogue.stores.name, path)), milliseconds(_just_before(first_us))
    return f". For the files that were there before:  threefold files restore {name} --at '{at}' --into DIR"


def _just_before(time_us: int) -> datetime:
    """Return the last whole millisecond before a time, at which a restore still gives the earlier state."""
    return time_of((time_us - 1) // 1000 * 1000)


def _notices_at(catalogue: Catalogue, moment: Moment) -> Iterator[SetNotice]:
    """Yield the journal's notices that belong to the moment's history, and whose period contains the moment.

    The time before a set's first scan is left to `Catalogue.incomplete`.
    """
    lines = Lineage(catalogue.summary.branches, moment).lines
    at_us = None if moment.at is None else microseconds(moment.at)
    for each in catalogue.summary.notices.values():
        lag_us = 0 if each.kind == NoticeKind.UNSEEN else _NOTICE_LAG_US
        has_begun = at_us is None or each.since_us - lag_us <= at_us
        lasts = not each.until_us or (at_us is not None and at_us < each.until_us)
        if each.line in lines and each.since_us and has_begun and lasts:
            yield each


def _holds_after(catalogue: Catalogue, periods: Sequence[SetNotice]) -> Iterator[SetNotice]:
    """Yield the notices of the volumes that were found absent right after these periods without an agent.

    Such a volume may have gone at any time in the period, and its files have no version that shows it.
    """
    for each in catalogue.summary.notices.values():
        starts = (period.until_us for period in periods if period.run == each.run)
        if each.kind == NoticeKind.MISSING and any(each.since_us - at_us < _REVIEW_US for at_us in starts):
            yield each


def _unseen(catalogue: Catalogue, moment: Moment, under: bytes, periods: Sequence[SetNotice], files: PathTally) -> str:
    """Describe the periods without an agent, and add to ``files`` those whose content the next scan found changed."""
    lineage, until = Lineage(catalogue.summary.branches, moment), {each.run: each.until_us for each in periods}
    for _, records in catalogue.table.walk(under):
        if any(run in until and not watched for run, *_, watched in map(origin_of, records)):
            history = lineage.visible(list(map(decode, records)))
            for before, version in zip([Version(b""), *history], history, strict=False):
                is_of_scan = not version.watched and version.changed_us <= until.get(version.run, -1)
                if is_of_scan and (change := _change(before, version)):
                    files.add(version.path, change)
                    break
    first, last = min(each.since_us for each in periods), max(until.values())
    period = f"the files agent has no record from {_second(first)} to {_second(last)}"
    if not files.count:
        return f"{period}; it then found no changed file"
    names = files.names() or catalogue.stores.name
    return f"{period}; {plural(files.count, 'file')} changed in that time, before or after this moment: {names}"


def _change(before: Version, after: Version) -> str:
    """Say what has happened to a path's content between two versions: "created", "changed", "deleted" or "".

    A folder has no content.
    """
    had, has = (each.kind in {Kind.FILE, Kind.LINK} for each in (before, after))
    if had and has:
        return "" if (before.kind, before.data) == (after.kind, after.data) else "changed"
    return "deleted" if had else "created" if has else ""


def _fuller_moment(catalogue: Catalogue, moment: Moment, restored: int) -> tuple[int, datetime] | None:
    """Find out whether the set had far more than ``restored`` files in the day before the moment.

    Returns the largest number of files and the last time at which the set had them, or None if that is not far more.
    """
    far_fewer = min(max(restored // 3, _FAR_FEWER[0]), _FAR_FEWER[1]) if restored else 2
    if (end := moment.at or moment.committed_at) is None or catalogue.table.deletions() < far_fewer:
        return None
    steps = _steps(catalogue, moment, microseconds(end) - _SHORTLY_US)
    files, most, at_us = restored, restored, 0
    for changed_us, step in sorted(steps.items(), reverse=True):
        if (files := files - step) > most:
            most, at_us = files, changed_us
    return (most, _just_before(at_us)) if most - restored >= far_fewer else None


def _steps(catalogue: Catalogue, moment: Moment, since_us: int) -> Counter[int]:
    """Count by how much the number of files changed at each time between ``since_us`` and the moment.

    A deletion is left out if the moment's recovery gives that file anyway. A file that has moved never counts twice,
    also if a scan has found its deletion long after its arrival.
    """
    given = {version.path for version, why in catalogue.select(moment) if why is not Why.CURRENT}
    lineage = Lineage(catalogue.summary.branches, moment)
    end_us = microseconds(moment.at) if moment.at else NO_LIMIT
    steps = Counter[int]()
    arrivals = defaultdict[int, list[int]](list)  # of the files that are still there, by the hash of their content
    deletions = []
    for _, records in catalogue.table.walk():
        history = [version for version in lineage.visible(list(map(decode, records))) if version.changed_us <= end_us]
        for before, version in pairwise([Version(b""), *history]):
            if version.changed_us <= since_us or (before.kind is Kind.FILE) == (version.kind is Kind.FILE):
                continue
            if version.kind is Kind.FILE:
                steps[version.changed_us] += 1
                if history[-1].kind and history[-1].data == version.data:
                    arrivals[hash(version.data)].append(version.changed_us)
            elif version is not history[-1] or version.path not in given:
                deletions.append((version.changed_us, hash(before.data)))
    for deleted_us, content in deletions:
        arrived_us = arrivals[content].pop() if arrivals[content] else deleted_us
        steps[min(arrived_us, deleted_us)] -= 1
    return steps


def _second(time_us: int) -> str:
    """Format a time in microseconds as ISO 8601, to the whole second."""
    return iso(time_of(time_us).replace(microsecond=0))
