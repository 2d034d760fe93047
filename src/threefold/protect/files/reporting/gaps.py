"""Describes the gaps in the protection of a set, for `threefold status` and for a later recovery. Pure.

Both get their text from the same `ProtectionGap`, so they say the same. The agent's beacon has the present gaps as
problems. The journal has each as a notice with its period.
"""

from __future__ import annotations

import glob
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, islice
from math import inf
from typing import Final, NamedTuple

from threefold.kernel.output.finding import Finding
from threefold.kernel.output.remedy import Command, ManualPage, Remedy
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso
from threefold.protect.applications.acceptance import accept_hint, is_accepted, quoted
from threefold.protect.files.rows.lacking_files import Lacking
from threefold.protect.reports.files_beacon import FilesProblemKind, files_problem
from threefold.protect.reports.suspected_attack import attack_remedy
from threefold.storage.files.file_version import Version, shown, time_of
from threefold.storage.files.replacements import AT_ONCE_US
from threefold.storage.files.set_objects import (
    CHANGES_TO_ACCEPT,
    JournalEntry,
    JournalSummary,
    NoticeKind,
    SetNotice,
    Volume,
)
from threefold.storage.files.unsaved_uploads import unsaved_notice, unsaved_notices
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.stores.keeping import ATTACK_PAGE

_MAX_NOTICES: Final = 20  # of one kind at a time
_MAX_NAMED: Final = 3
_SQLITE_SIDE_FILE: Final = re.compile(r"(?<=[^/])-(wal|shm|journal)$")
_PROBLEMS: Final = {
    NoticeKind.MISSING: FilesProblemKind.ROOT_MISSING,
    NoticeKind.MASS_CHANGE: FilesProblemKind.MASS_CHANGE,
    NoticeKind.ENCRYPTED: FilesProblemKind.ENCRYPTED,
    NoticeKind.LINK: FilesProblemKind.LINK_OUT,
    NoticeKind.BUSY: FilesProblemKind.BUSY_FILE,
    NoticeKind.UNWATCHED: FilesProblemKind.TOO_FEW_WATCHES,
}
_WHAT_CHANGED: Final = {
    NoticeKind.MASS_CHANGE: "{files} were deleted or rewritten from {since} on",
    NoticeKind.ENCRYPTED: "suspected attack: ransomware may have encrypted at least {files} from {since} on",
}


class Missing(NamedTuple):
    """A place of the set whose missing files are kept in the stores instead of being deleted (absent_files.py).

    ``files`` counts them, ``first`` is one of them, and ``since_us`` is the start of the hold. ``is_absent`` says that
    nothing at all is at the place's path.
    """

    path: bytes
    files: int
    first: bytes | None
    since_us: int
    is_absent: bool


class MassChange(NamedTuple):
    """So many files were deleted, rewritten or encrypted from ``since_us`` on. ``found_us`` identifies the event.

    With 0 files, it has turned out to be a move.
    """

    files: int
    since_us: int
    found_us: int


@dataclass(frozen=True, slots=True)
class ObservedSet:
    """The facts about a set from which its gaps are derived.

    ``links`` has the links out of the set with their targets. ``deferred`` has the busy files that commits do not wait
    for (set_observations.py).
    """

    volumes: tuple[Volume, ...] = ()
    missing: tuple[Missing, ...] = ()
    mass_change: MassChange | None = None
    encrypted: MassChange | None = None
    links: Mapping[bytes, bytes] = field(default_factory=dict)
    deferred: frozenset[bytes] = frozenset()
    is_scanned: bool = False
    more_watches: str = ""  # how to get them, if commits do not wait for the folders that have none


class ProtectionGap(NamedTuple):
    """One limit of a set's protection, with the ``text`` and the ``hint`` for people.

    ``key`` is the value of the setting `accept` that accepts it, or "" if it cannot be accepted. ``since_us`` is 0 if
    it has just begun.
    """

    kind: NoticeKind
    path: str
    text: str
    hint: str = ""
    key: str = ""
    since_us: int = 0


class GapBook:
    """Keeps the gaps of a set during one run, for the agent's beacon and for the journal.

    ``accept`` is the setting that lists the accepted gaps. ``problems`` has the other gaps, which are reasons in the
    state. ``accepted`` has a sentence for each kind of accepted gaps. ``lacking`` has the notices of the uploads
    that had never returned at a recovery.
    """

    def __init__(
        self, name: str, location: str, accept: Sequence[str], summary: JournalSummary, run: int, line: int
    ) -> None:
        """Start the run ``run`` of the set ``name`` with the gaps that the journal's ``summary`` has as open."""
        self.accepted: tuple[str, ...] = ()
        self.lacking = unsaved_notices(summary.notices.values())
        self._name = name
        self._location = location
        self._accept = accept
        self._run, self._line = run, line
        self._lasting = {(each.kind, each.path): each for each in summary.notices.values() if not each.until_us}
        self._unsent: dict[object, SetNotice] = {}
        self._sent_volumes = summary.volumes
        self._known_us = summary.known_us
        self._recoveries = {each.line: each.recovery or "" for each in summary.branches.values()}
        changes = (each for each in summary.notices.values() if each.kind in CHANGES_TO_ACCEPT)
        self._doubtful_from_us = min((each.since_us for each in changes if each.until_us < each.since_us), default=inf)
        self._observed: ObservedSet | None = None
        encrypted = self._change(NoticeKind.ENCRYPTED, None)  # reported before the first scan too
        self.problems: tuple[Finding, ...] = tuple(files_problem(gap.kind, gap.text, gap.hint) for gap in encrypted)

    @property
    def has_news(self) -> bool:
        """Return whether the journal lacks a notice or a change of the volumes, so that an entry is needed."""
        return bool(self._unsent) or (self._observed is not None and self._observed.volumes != self._sent_volumes)

    def accepts(self, missing: Missing) -> bool:
        """Return whether the settings accept that the missing files of this place count as deleted."""
        return self._is_accepted(self._key(NoticeKind.MISSING, missing.path, missing.since_us))

    def may_be_left_out(self, version: Version) -> bool:
        """Decide whether a recovery may have left out this version, because it followed an unaccepted change."""
        is_inherited = self._recoveries.get(version.line, "") != self._recoveries.get(self._line, "")
        return is_inherited and version.changed_us >= self._doubtful_from_us - AT_ONCE_US

    def unseen(self, since_us: int, until_us: int) -> None:
        """Record the period in which no agent watched the set, whose changes the first scan of this run finds."""
        self._record(SetNotice(NoticeKind.UNSEEN, "", self._run, since_us, until_us, self._line))

    def add_lacking(self, lacking: Lacking) -> None:
        """Record those of a recovery's lacking files that the journal does not have yet."""
        for path in set(lacking).difference(self.lacking):
            self.lacking[path] = unsaved_notice(path, self._run, self._line)
            self._record(self.lacking[path])

    def update(self, observed: ObservedSet, began_us: int, now_us: int) -> None:
        """Derive the gaps from the set's present state, and update the beacon's sentences and the journal's notices.

        ``began_us`` is the time of the changes that have led to this state, at which a new gap begins.
        """
        if observed == self._observed:
            return
        self._observed, noticed, problems, accepted = observed, list[ProtectionGap](), [], []
        for kind, of_kind in groupby(self._gaps(observed), lambda gap: gap.kind):
            gaps = list(of_kind)
            left = [each for each in gaps if each.key and self._is_accepted(each.key)]
            keys = {each.key for each in left}
            reasons = [each for each in gaps if each.key not in keys]
            noticed += _limited([*reasons, *left])
            accepted += [_summary(left)] if left else []
            if reasons and kind in _PROBLEMS:
                problems.append(files_problem(_PROBLEMS[kind], _summary(reasons), reasons[0].hint, count=len(reasons)))
        self.problems, self.accepted = tuple(problems), tuple(accepted)
        self._keep_lasting(noticed, began_us, now_us)

    def added_to(self, entry: JournalEntry) -> JournalEntry:
        """Return an entry that is about to be sent with the notices and volumes that the journal lacks, only once."""
        if not self.has_news:
            return entry
        volumes = self._observed.volumes if self._observed else self._sent_volumes
        notices, changed = tuple(self._unsent.values()), volumes != self._sent_volumes
        self._unsent, self._sent_volumes = {}, volumes
        return replace(entry, notices=notices, volumes=volumes if changed else None)

    def _keep_lasting(self, gaps: Iterable[ProtectionGap], began_us: int, now_us: int) -> None:
        """Bring the lasting notices in line with the present ``gaps``, and queue each change for the journal.

        A new gap begins a notice, by default at ``began_us``. A notice whose gap is gone ends at ``now_us``.
        """
        ended, self._lasting = self._lasting, {}
        for gap in gaps:
            old = ended.get((gap.kind, gap.path))
            old = ended.pop((gap.kind, gap.path)) if old and self._goes_on_in(old, gap) else None
            new = old or SetNotice(gap.kind, gap.path, self._run, gap.since_us or began_us, 0, self._line)
            text = old.text if old and gap.kind == NoticeKind.MISSING else gap.text  # a recovery gives its time too
            new = self._lasting[gap.kind, gap.path] = new._replace(text=text, key=gap.key)
            if new != old:
                self._record(new)
        for each in ended.values():
            self._record(each._replace(until_us=self._end_us(each, now_us)))

    def _goes_on_in(self, notice: SetNotice, gap: ProtectionGap) -> bool:
        """Decide whether a gap continues a notice. A change does not if it is a new one, or has begun earlier."""
        if notice.kind in CHANGES_TO_ACCEPT and (self._is_accepted(notice.key) or gap.since_us != notice.since_us):
            return False
        return self._continues(notice)

    def _is_accepted(self, key: str) -> bool:
        """Decide whether the setting `accept` covers the gap with this key.

        Accepting an event (missing or changed files) leaves no line in the status, so a value with ``*`` has to
        name its kind for that.
        """
        kind = key.partition(":")[0]
        is_event = kind == NoticeKind.MISSING or kind in CHANGES_TO_ACCEPT
        return is_accepted(key, (each for each in self._accept if not is_event or each.startswith(f"{kind}:")))

    def _continues(self, notice: SetNotice) -> bool:
        """Decide whether a notice belongs to this run's history, so that its gap can go on.

        A recovery to an earlier moment begins a new part of the log, and with it another history. A change
        that a person has to accept outlasts a new part, but no recovery, which judges the files itself.
        """
        if notice.kind in CHANGES_TO_ACCEPT:
            return self._recoveries.get(notice.line, "") == self._recoveries.get(self._line, "")
        return part_of(notice.line) == part_of(self._line)

    def _record(self, notice: SetNotice) -> None:
        """Queue a new or changed notice for the next entry of the journal."""
        self._unsent[notice.identity] = notice

    def _gaps(self, observed: ObservedSet) -> Iterator[ProtectionGap]:
        """Yield all gaps that follow from the set's state, those of one kind together."""
        yield from map(self._missing, observed.missing)
        yield from self._change(NoticeKind.ENCRYPTED, observed.encrypted)
        yield from self._change(NoticeKind.MASS_CHANGE, observed.mass_change)
        links = sorted(observed.links.items())
        names = (shown(path) for path, _ in links if not self._is_accepted(self._key(NoticeKind.LINK, path)))
        to_follow = ", ".join(map(quoted, islice(names, _MAX_NOTICES)))
        yield from (self._link(path, target, to_follow) for path, target in links)
        yield from map(self._busy, sorted(observed.deferred))
        if observed.more_watches:
            text = (
                "the kernel has too few inotify watches, so some folders are only scanned: saves do not wait for "
                "them, and their changes since a scan may be missing"
            )
            yield ProtectionGap(NoticeKind.UNWATCHED, "", text, observed.more_watches)
        if observed.is_scanned:
            yield ProtectionGap(
                NoticeKind.SCANNED, "", "the set is scanned, so the changes since a scan may be missing"
            )

    def _missing(self, missing: Missing) -> ProtectionGap:
        """Describe the gap of a place that is absent, or has changed to a volume that lacks stored files."""
        path, kept = shown(missing.path), plural(missing.files, "stored file")
        place = f"{self._location}/{path}" if path else self._location
        if missing.is_absent:
            text = f"{place} is missing" + (f"; the stores keep its {kept}" if missing.files else "")
            hint = "is its volume mounted, and is `path` in [[files]] right?"
            return ProtectionGap(NoticeKind.MISSING, path, text, hint, "", missing.since_us)
        key = self._key(NoticeKind.MISSING, missing.path, missing.since_us)
        text = (
            f"{place} has changed to another volume or folder, where {kept} {'is' if missing.files == 1 else 'are'} "
            f"missing ({shown(missing.first or b'') or place}{', ...' * (missing.files > 1)}); the stores keep them"
        )
        hint = Remedy(
            "if that is the wrong volume, mount the right one. To bring the files here: ",
            Command("files restore", self._name, "--in-place"),
            f". To count them as deleted, {accept_hint(key)}",
        )
        return ProtectionGap(NoticeKind.MISSING, path, text, hint, key, missing.since_us)

    def _change(self, kind: NoticeKind, found: MassChange | None) -> Iterator[ProtectionGap]:
        """Yield the gap of the newest mass change or encryption, unless it is accepted.

        That of an earlier run lasts until it is accepted, or a recovery has followed it.
        """
        old = self._lasting.get((kind, ""))
        if old is not None and (not self._continues(old) or self._is_accepted(old.key)):
            old = None
        if found is not None and found.files:
            key = self._key(kind, b"", found.found_us)
            since_us = min(found.since_us, old.since_us) if old else found.since_us
            text = _WHAT_CHANGED[kind].format(files=plural(found.files, "file"), since=_second(found.since_us))
            if _second(since_us) < _second(found.since_us):
                text += f", and others from {_second(since_us)} on"
        elif old is not None and not self._was_a_move(old, found):
            key, since_us, text = old.key, old.since_us, old.text
        else:
            return
        if self._is_accepted(key):
            return
        hint: str = Remedy(
            "this can be ransomware (",
            ManualPage(ATTACK_PAGE),
            "). Prune keeps the earlier versions: ",
            Command("files restore", self._name, "--at", _second(since_us), "--into", "DIR"),
            f"; if the change was intended, {accept_hint(key)}",
        )
        yield ProtectionGap(kind, "", text, attack_remedy(key) if kind is NoticeKind.ENCRYPTED else hint, key, since_us)

    def _was_a_move(self, notice: SetNotice, found: MassChange | None) -> bool:
        """Decide whether all of a notice is about deleted files that have appeared at other paths since."""
        return found is not None and notice.run == self._run and notice.since_us >= found.since_us

    def _end_us(self, notice: SetNotice, now_us: int) -> int:
        """Return the end of a notice whose gap is gone. That of an accepted change covers no change of this run."""
        if notice.kind not in CHANGES_TO_ACCEPT:
            return now_us
        if not self._is_accepted(notice.key):
            return notice.since_us - 1
        return max(self._known_us, notice.since_us)

    def _link(self, path: bytes, target: bytes, to_follow: str) -> ProtectionGap:
        """Describe the gap of a link that leads out of the set.

        ``to_follow`` lists the links for the hint's setting.
        """
        key, name = self._key(NoticeKind.LINK, path), shown(path)
        text = f"the link {name} leads out of the set, to {shown(target)}, which is not protected"
        hint = f"to protect it, add follow = [{to_follow}] to the set in [[files]]; or {accept_hint(key)}"
        return ProtectionGap(NoticeKind.LINK, name, text, hint, key)

    def _busy(self, path: bytes) -> ProtectionGap:
        """Describe the gap of a large file that changes all the time, and that commits do not wait for."""
        key, name = self._key(NoticeKind.BUSY, path), shown(path)
        text = f"{name} is large and changes all the time, so it is stored in the background, after its saves"
        hint = (
            f"{_exclude_hint(path)}; if saves must wait for it, also give it a "
            f"[[files]] table of its own; or {accept_hint(key)}"
        )
        return ProtectionGap(NoticeKind.BUSY, name, text, hint, key)

    def _key(self, kind: NoticeKind, path: bytes, event_us: int = 0) -> str:
        """Return the value with which the setting `accept` accepts a gap, such as ``link:uploads/old``.

        The key of an event also has its time, so that accepting it does not accept the next one.
        """
        return f"{kind}:{self._name}{'/' * bool(path)}{shown(path)}" + (f"@{_second(event_us)}" if event_us else "")


def _summary(gaps: Sequence[ProtectionGap]) -> str:
    """Describe several gaps of one kind in a sentence: the text of the first, and the paths of the next ones."""
    others = [each.path for each in gaps[1:]]
    more = f" and {len(others) - _MAX_NAMED:,} more" if len(others) > _MAX_NAMED else ""
    return gaps[0].text + (f" (also {', '.join(others[:_MAX_NAMED])}{more})" if others else "")


def _limited(gaps: Sequence[ProtectionGap]) -> Sequence[ProtectionGap]:
    """Limit the gaps of one kind for the journal. The last one represents all further ones, and so the whole set."""
    if len(gaps) <= _MAX_NOTICES:
        return gaps
    rest = gaps[_MAX_NOTICES - 1 :]
    return [*gaps[: _MAX_NOTICES - 1], rest[0]._replace(path="", text=_summary(rest))]


def exclusion_of(path: bytes) -> tuple[tuple[str, ...], str]:
    """Return the patterns of `exclude` that leave a file out, and the condition under which that does no harm.

    A SQLite database is incomplete without its side files, so it goes with them.
    """
    name = shown(path)
    database = _SQLITE_SIDE_FILE.sub("", name)
    pattern = f"/{glob.escape(database)}"
    if database == name:
        return (pattern,), "if it is a log or a cache"
    return (pattern, f"{pattern}-*"), f"the database {database} needs this file; only if all of it is a cache"


def _exclude_hint(path: bytes) -> str:
    """Say how to exclude a file."""
    patterns, condition = exclusion_of(path)
    return f"{condition}, add exclude = [{', '.join(map(quoted, patterns))}] to the set in [[files]]"


def _second(time_us: int) -> str:
    """Format a time in microseconds as ISO 8601, to the whole second."""
    return iso(time_of(time_us).replace(microsecond=0))
