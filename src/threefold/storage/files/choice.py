"""Chooses the version of each path for a recovery, and the versions that prune keeps. Pure.

**The promise**: a recovery has every file that was closed before a confirmed commit that it replays.

**Positions.** The agent empties the kernel's queue each time it has received WAL, and stamps the changes that it finds
with ``after``: the position that it had received when the queue was last empty. It confirms a position only when all
changes found up to then are on two stores. Take a file that was closed before the commit that ends at c. Its event was
queued before the agent received c, so its version has ``after < c``, and is stored before c is confirmed. Take a change
that was made after c was confirmed. The queue was empty after c had arrived, so it has ``after >= c``. So the last
version with ``after < c`` is the content at c. A change that overlaps the commit can be on either side.

A scan finds changes that the queue missed, and stamps them with the last position before which nothing was missed. That
keeps ``after < c``, but can be long before the change. So the version of a scan does not *replace* another before
the estimated time of its change, and a recovery names it as in doubt. It still counts for a path that would be missing
otherwise, and for the end of the log. Apart from this, times only add files: those that the application deletes before
their row, or writes after it.

**Open files.** A file that is still open at a commit is stored with what it has, and the version is flagged. A recovery
gives such a version only if it replays a commit that has counted on the open file, and the agent has not marked the
version as partial. Otherwise the path has what it had before, which is usually nothing.

**Histories.** Positions are comparable only within one history. Each line (part and timeline) on which an agent has run
is a `Branch`. It inherits only versions of earlier runs, so what it inherits never changes. Its first scan compares the
folder with exactly these versions, and stores the difference.

The branch of a recovered server inherits the files that its `RecoveryRecord` gave. A position cannot describe these,
because files also change while no WAL is written. A scan cannot correct them either while `recover --files-later` has
yet to bring them. Any other branch, as after a fail-over, inherits its parent's versions up to the position where the
histories separate. Its folder is complete, so a wrong parent costs uploads but no file.

Moments and recoveries have a JSON form, for the journal, a recovery's marker and a timeline's history file.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

from threefold.kernel.output.json_value import json_value
from threefold.kernel.parsing.json_records import Mandatory, from_json
from threefold.storage.files.file_version import Kind, Version, microseconds
from threefold.storage.quorum.log_parts import line_of, part_of, timeline_of

NO_LIMIT: Final = 2**63 - 1
SHORTLY_US: Final = 60_000_000  # how long before its row a file may be deleted, or after its row be written
_CLOCK_ERROR_US: Final = 100_000  # of the agent's estimate of the primary's clock, and of concurrent commits' order

Forks = Sequence[tuple[int, int]]  # each ancestor of a timeline, with the position at which it was left
# The lines of a history, each with three limits. A version of that line is visible if its ``after`` is at most the
# first, its run is below the second, and, if a scan found it, its ``before`` is at most the third.
Limits = Mapping[int, tuple[int, int, int]]


@dataclass(frozen=True, slots=True)
class Branch:
    """A line (part and timeline) of the database's history on which an agent has run.

    The branch inherits the versions of the line ``parent``, up to the WAL position ``limit``. ``parent`` is 0 if it
    inherits nothing. With an ``origin``, it inherits the files of that moment instead.

    ``recovery`` is the server's id from the last recovery in its history, or "" if there is none. It tells apart two
    servers with the same timeline number. It is None if an earlier build has written the branch.
    """

    line: int
    first_run: int
    parent: int
    limit: int
    began_us: int  # by the primary's clock
    origin: Moment | None = None
    recovery: str | None = None


@dataclass(frozen=True, slots=True)
class Moment:
    """The target of a recovery. The WAL is replayed up to ``end``, and its last transaction ends at ``committed``.

    ``committed_at`` is the time of that transaction, or of the snapshot if that is later. If it is None, no files are
    added that were deleted shortly before or appeared shortly after. ``at`` is the target's time, or None for the end
    of the log. ``recoveries`` has those that have begun this timeline or an ancestor, oldest first. ``diverged`` says
    that the part before ends with another history of the same server, such as a clone's. ``recovered_at`` is set in
    the origin of a branch, and is the `RecoveryRecord.made_at` of its server.
    """

    part: int
    timeline: int
    forks: Mandatory[Forks] = ()
    end: int = NO_LIMIT
    committed: int = 0
    committed_at: datetime | None = None
    at: datetime | None = None
    recoveries: tuple[RecoveryRecord, ...] = ()
    diverged: bool = False
    recovered_at: datetime | None = None

    @property
    def line(self) -> int:
        """Return the moment's part and timeline as one number, its *line* (storage/quorum/log_parts.py)."""
        return line_of(self.part, self.timeline)


@dataclass(frozen=True, slots=True)
class RecoveryRecord:
    """The record of a recovery that gave the files of ``moment``, and whose server began ``timeline``.

    The moment has no forks and no recoveries, because the history that has this record has them too. ``made_at`` is by
    the clock of the recovering machine. ``confirmed_early`` says that commits of the old server may have returned
    without waiting for the stores.
    """

    server: str  # the id of the recovered server (protect/production/origin.py)
    timeline: int
    made_at: datetime
    moment: Moment
    confirmed_early: Mandatory[bool] = False


@dataclass(frozen=True, slots=True)
class RecoveryGap:
    """A period of one line without a recovery point, as between two old copies.

    Each kept point is at most at ``after`` and ``since``, or else at least at ``before`` and ``until``. The latter are
    on the ``later_lines``.
    """

    line: int
    after: int
    since: datetime
    before: int
    until: datetime
    later_lines: frozenset[int]


@dataclass(frozen=True, slots=True)
class Horizon:
    """The oldest point that can still be recovered: no kept one has a lower line or position, or an earlier time."""

    line: int
    lsn: int
    time: datetime
    gaps: tuple[RecoveryGap, ...] = ()


class Why(Enum):
    """The reason why a version of a path was chosen for a moment."""

    CURRENT = "current"
    CHANGED_AFTER_LAST_COMMIT = "changed-after-last-commit"  # current, but the rows may describe the version before
    DELETED_SHORTLY_BEFORE = "deleted-shortly-before"
    APPEARED_SHORTLY_AFTER = "appeared-shortly-after"
    DELETED = "deleted"


class Chosen(NamedTuple):
    """The version of a path that a restore uses, and the reason for the choice."""

    version: Version
    why: Why


def new_branch(branches: Mapping[int, Branch], moment: Moment, run: int = NO_LIMIT, began_us: int = 0) -> Branch:
    """Decide what the moment's line inherits, and return the branch that an agent begins there with this run.

    The parent is the highest earlier line that the server's history has had since its last recovery. Without one, the
    branch inherits what that recovery gave. If no recovery is recorded either, the parent is the highest earlier line.
    """
    left_at = {**dict(moment.forks), moment.timeline: moment.end}
    last = moment.recoveries[-1] if moment.recoveries else None
    recovery = last.server if last else ""
    timelines = {each for each in left_at if last is None or each >= last.timeline}
    earlier = [line for line in branches if line < moment.line]
    # A branch of an earlier build may be another server's. That matters only if the recovery can be used instead.
    related = {recovery} if last and last.timeline == moment.timeline else {recovery, None}
    ancestors = [line for line in earlier if timeline_of(line) in timelines and branches[line].recovery in related]
    if ancestors or last is None:
        parent = max(ancestors or earlier, default=0)
        limit = left_at.get(timeline_of(parent), min(left_at.values()))
        return Branch(moment.line, run, parent, limit, began_us, recovery=recovery)
    return _branch_of_recovery(branches, moment, last, run, began_us)


def _branch_of_recovery(
    branches: Mapping[int, Branch], moment: Moment, last: RecoveryRecord, run: int, began_us: int
) -> Branch:
    """Return the branch of a server on which no agent has run since its ``last`` recovery: it has that one's files."""
    forks = [(timeline, int(at)) for timeline, at in moment.forks if timeline < last.timeline]
    origin = replace(last.moment, recovered_at=last.made_at)
    if origin.line not in branches:  # no agent ran there, so its own history decides what it had
        older = tuple(each for each in forks if each[0] < origin.timeline)
        origin = replace(origin, forks=older, recoveries=moment.recoveries[:-1])
    parent = next(iter(Lineage(branches, origin).lines), 0)
    _, fork = forks[-1]
    return Branch(
        line=moment.line,
        first_run=run,
        parent=parent,
        limit=fork,
        began_us=began_us,
        origin=origin,
        recovery=last.server,
    )


def is_visible(limits: Limits, run: int, line: int, after: int, before: int, watched: bool) -> bool:
    """Decide whether a version with these fields of `Version` is on one of the lines, and within its ``limits``."""
    ends = limits.get(line)
    if ends is None:
        return False
    max_after, hidden_run, max_scanned_before = ends
    return after <= max_after and run < hidden_run and (watched or before <= max_scanned_before)


class Lineage:
    """Selects the versions that belong to the history of a moment.

    ``lines`` has all lines of that history, newest first, and ``limits`` those since its last recovery. For example, if
    a fail-over left timeline 1 at position 500, a moment on timeline 2 sees all versions of timeline 2, and those of
    timeline 1 with ``after`` up to 500 that earlier runs have stored.
    """

    def __init__(self, branches: Mapping[int, Branch], moment: Moment) -> None:
        """Follow the parents of the moment's branch, back to the first branch or to one that a recovery began."""
        own = branches.get(moment.line)
        self.limits = {own.line: (NO_LIMIT, NO_LIMIT, NO_LIMIT)} if own else {}
        child = own or new_branch(branches, moment)
        limit = hidden = scanned = NO_LIMIT
        while child.origin is None and child.parent in branches:
            branch = branches[child.parent]
            limit = min(limit, child.limit)
            hidden = min(hidden, child.first_run)
            if part_of(branch.line) < part_of(child.line) and timeline_of(branch.line) != timeline_of(child.line):
                # That history was abandoned after the last common commit, and so was what its scans found later.
                limit = min(limit, child.limit - 1)
                scanned = min(scanned, child.limit)
            self.limits[branch.line] = limit, hidden, scanned
            child = branch
        self._oldest = child
        earlier = {line: each for line, each in branches.items() if each.first_run < child.first_run}
        self._recovered = Chooser(earlier, child.origin) if child.origin else None
        self.lines: list[int] = list(self.limits)
        if self._recovered is not None:
            self.lines += self._recovered.lineage.lines

    @property
    def has_recovery(self) -> bool:
        """Tell whether a recovery has given this history versions, which ``limits`` do not describe."""
        return self._recovered is not None

    def visible(self, versions: Sequence[Version]) -> list[Version]:
        """Return those of one path's versions that belong to this history, oldest first."""
        own = [v for v in versions if is_visible(self.limits, v.run, v.line, v.after, v.before, v.watched)]
        if self._recovered is None:
            return own
        given = self._recovered.history([each for each in versions if each.run < self._oldest.first_run])
        # A file that appeared just after the moment has a position of the abandoned history. Here it precedes the fork.
        fork = self._oldest.limit
        return [each if each.after <= fork else each._replace(after=fork) for each in given] + own

    def inherits_deleted(self, versions: Sequence[Version]) -> bool:
        """Decide whether a path exists in this history only because it was deleted just before its last recovery."""
        if self._recovered is None or any(version.line in self.limits for version in versions):
            return False
        chosen = self._recovered.choose(versions)
        return chosen is not None and chosen.why is Why.DELETED_SHORTLY_BEFORE

    def surely_inherits(self, run: int, line: int, after: int, before: int, watched: bool) -> bool:
        """Decide quickly whether the last recovery gave a path's only version. After False, `visible` has to decide."""
        origin = self._oldest.origin
        if self._recovered is None or origin is None or origin.committed_at is None:
            return False
        is_earlier = run < self._oldest.first_run and after < min(origin.committed, self._oldest.limit)
        is_seen_in_time = watched or before <= origin.end
        return (
            is_earlier
            and is_seen_in_time
            and is_visible(self._recovered.lineage.limits, run, line, after, before, watched)
        )


class Chooser:
    """Chooses the version of each path that a restore of one moment uses."""

    def __init__(self, branches: Mapping[int, Branch], moment: Moment) -> None:
        """Work out which of the journal's ``branches`` lead to ``moment``, to choose versions from them."""
        self._moment = moment
        self._branches = branches
        self.lineage: Lineage = Lineage(branches, moment)
        self._own_line = next(iter(self.lineage.limits), 0)
        self._at = NO_LIMIT if moment.at is None else microseconds(moment.at)
        self._committed_at = None if moment.committed_at is None else microseconds(moment.committed_at)

    def choose(self, versions: Sequence[Version], *, deleted: bool = False) -> Chosen | None:
        """Choose the version of one path that a restore uses, or return None if the path is not restored.

        ``versions`` are the path's, in the order of the journal. The choice is the last version before the moment. A
        path that does not exist then is still restored if it was deleted shortly before or appeared shortly after,
        because a row may refer to it. With ``deleted``, any deleted path gets its last content.
        """
        history = self.lineage.visible(versions)
        return self._choose(history, self._count_happened(history), versions, deleted=deleted)

    def history(self, versions: Sequence[Version]) -> list[Version]:
        """Return a path's versions up to the moment. The last is the one that `choose` gives, or else a deletion."""
        versions = [each for each in versions if not self._is_after_recovery(each)]
        history = self.lineage.visible(versions)
        count = self._count_happened(history)
        chosen = self._choose(history, count, versions, deleted=False)
        past = history[:count]
        if chosen and chosen.why is Why.APPEARED_SHORTLY_AFTER:
            return [*past, chosen.version]
        while chosen and past[-1] is not chosen.version:
            past.pop()
        return past

    def _is_after_recovery(self, version: Version) -> bool:
        """Decide whether the old server has made this change only after the moment was recovered.

        The recovered server never got such a version. The times are those of two machines, so they do not decide about
        a version that a replayed commit may need. A recovery that seems to precede its moment had a wrong clock.
        """
        moment = self._moment
        if moment.recovered_at is None or self._committed_at is None:
            return False
        is_needed = version.after < moment.committed and (version.watched or version.before <= moment.end)
        if is_needed:
            return False
        return self._committed_at < microseconds(moment.recovered_at) < version.changed_us

    def _count_happened(self, history: Sequence[Version]) -> int:
        """Count a path's visible versions up to the last one that was made before the moment, and is no mere part."""
        count = len(history)
        while count and not self._has_happened(history[count - 1]):
            count -= 1
        finished = count
        while finished and history[finished - 1].is_open:
            finished -= 1
        if finished == count or history[count - 1].is_partial:
            return finished
        committed = self._moment.committed
        is_counted = not committed or history[finished].after < committed
        return count if is_counted else finished

    def _choose(
        self, history: Sequence[Version], count: int, versions: Sequence[Version], *, deleted: bool
    ) -> Chosen | None:
        """Choose as `choose` does, given the path's visible ``history``, of which ``count`` versions have happened."""
        contents = [each for each in history[:count] if each.kind]
        if contents and contents[-1] is history[count - 1]:
            return Chosen(contents[-1], self._why_current(contents))
        if contents and not self._may_have_counted(contents[-1], history[count - 1]):
            contents = _finished(contents)
        later = history[count:]
        if any(version.is_partial for version in later):
            later = _finished(later)
        if contents and self._is_recent(history[count - 1], contents[-1]):
            return Chosen(contents[-1], Why.DELETED_SHORTLY_BEFORE)
        if late := self._appeared(later, _finished(versions)):
            return Chosen(late, Why.APPEARED_SHORTLY_AFTER)
        if contents and deleted:
            return Chosen(contents[-1], Why.DELETED)
        return None

    def _may_have_counted(self, content: Version, deletion: Version) -> bool:
        """Decide whether the last commit may have found this content, although its file is deleted at the moment."""
        committed = self._moment.committed
        is_deleted_later = deletion.after >= committed or not deletion.watched
        return content.after < committed and is_deleted_later and not content.is_partial

    def _has_happened(self, version: Version) -> bool:
        """Decide whether the change that a version records was made before the moment, by its position and its time."""
        if version.after < self._moment.committed:
            # A scan's position can be long before the change, so its estimated time has to agree.
            return version.watched or version.changed_us - _CLOCK_ERROR_US <= self._at
        margin = _CLOCK_ERROR_US if self._moment.committed else 0
        return version.after <= self._moment.end and version.changed_us + margin <= self._at

    def _why_current(self, contents: Sequence[Version]) -> Why:
        """Return the reason for choosing the last of ``contents``, which are a path's versions up to the moment.

        It is CHANGED_AFTER_LAST_COMMIT if other content was replaced after the last replayed commit, and otherwise
        CURRENT.
        """
        last = contents[-1]
        committed = self._moment.committed
        if committed and last.after >= committed:
            before = [each for each in contents if each.after < committed]
            if before and before[-1].data != last.data:
                return Why.CHANGED_AFTER_LAST_COMMIT
        return Why.CURRENT

    def _is_recent(self, deletion: Version, content: Version) -> bool:
        """Decide whether a file was deleted so shortly before the moment that a row may still refer to it.

        The time of a deletion that a scan found is that of the scan. That time does not count if the file's last
        ``content`` is from an earlier part of the log: only another server, such as a clone, may have had that file.
        """
        if self._committed_at is None:
            return False
        if deletion.before >= self._moment.committed:
            return True
        is_of_other_part = part_of(content.line) != part_of(deletion.line)
        if is_of_other_part and not deletion.watched and self._branches[deletion.line].origin is None:
            return False
        return deletion.changed_us >= self._committed_at - SHORTLY_US

    def _appeared(self, later: Sequence[Version], versions: Sequence[Version]) -> Version | None:
        """Find a version for a path that does not exist at the moment, but to which a recovered row may refer.

        An example is a file that the application wrote just after it committed the row. ``later`` are the path's
        visible versions after the moment, and ``versions`` are all of its versions. Returns None if there is no such
        version.
        """
        if self._committed_at is None:
            return None
        if possible := [each for each in later if each.kind and each.after < self._moment.committed]:
            return possible[0]
        limit, _, scanned = self.lineage.limits.get(self._own_line, (0, 0, 0))
        if scanned != NO_LIMIT:  # no agent has run since a recovery to an earlier point, which gave these files too
            found = [v for v in versions if v.line == self._own_line and v.after <= limit < v.before]
            return next((each for each in found[:1] if each.kind and not each.watched), None)
        target_us = self._committed_at if self._moment.at is None else self._at
        until = target_us + SHORTLY_US
        # Beyond the position where the line was left, too: the agent may have received more WAL than the stores.
        own = [each for each in versions if each.line == self._own_line and each.after >= self._moment.committed]
        return next((each for each in reversed(own) if each.kind and each.changed_us <= until), None)


def _finished(versions: Iterable[Version]) -> list[Version]:
    """Leave out the versions that were read while their file was still being written."""
    return [version for version in versions if not version.is_open]


def as_tree(chosen: Iterable[Chosen]) -> Iterator[Chosen]:
    """Yield the chosen versions, which are in tree order, without those below a path that is a file or a link.

    Such a version is an extra file of a folder that was replaced: if the folder ``a`` has become a file, a recently
    deleted ``a/b`` cannot be restored as well.
    """
    leaf: bytes | None = None  # the prefix of all paths below the last version, unless that is a folder
    for each in chosen:
        path = each.version.path
        if leaf is not None and path.startswith(leaf):
            continue
        below = path + b"/" if path else b""
        leaf = None if each.version.kind is Kind.FOLDER else below
        yield each


class VersionRetention:
    """Decides which versions a moment from the horizon on can choose. Without a horizon, all are kept.

    For each branch that the log had not left at the horizon, these are its visible versions from the last *old* one on:
    one that has happened for every such moment. That includes the current versions of the agent's branch. A version
    that was made and replaced within one of the ``gaps`` is left out.
    """

    def __init__(self, branches: Mapping[int, Branch], horizon: Horizon | None) -> None:
        """Work out the lineage of each branch that a restore from ``horizon`` on can still ask for."""
        self._lsn = horizon.lsn if horizon else 0
        self._time = microseconds(horizon.time) - SHORTLY_US if horizon else 0
        first = max((line for line in branches if horizon and line <= horizon.line), default=0)
        moments = [Moment(part_of(line), timeline_of(line)) for line in branches if line >= first]
        self._lineages = [Lineage(branches, moment) for moment in moments]
        # A line on which no agent has run has no lineage here, and may inherit versions from within a gap.
        gaps = horizon.gaps if horizon else ()
        self.gaps = [each for each in gaps if each.later_lines <= branches.keys()]

    def kept(self, versions: Sequence[Version]) -> list[Version]:
        """Return those of one path's ``versions``, in the order of the journal, that a kept recovery point can need."""
        histories = [self._from_horizon(lineage.visible(versions)) for lineage in self._lineages]
        needed = {_identity(each) for history in histories for each in history}
        found = [each for each in versions if _identity(each) in needed]
        drops_some = len(found) < len(versions)
        if drops_some and not all(map(partial(_still_gives, found), self._lineages, histories)):
            found = list(versions)
        while found and not found[0].kind:  # a deletion with nothing before it hides nothing
            del found[0]
        return found

    def _from_horizon(self, history: list[Version]) -> list[Version]:
        """Return a path's versions in one history, from the last one that is older than the horizon on."""
        old = (at for at, each in enumerate(history) if each.before < self._lsn and each.changed_us < self._time)
        history = history[max(old, default=0) :]
        if len(history) > 1:
            for gap in self.gaps:
                history = _without_gap(history, gap)
        return history


def _without_gap(history: list[Version], gap: RecoveryGap) -> list[Version]:
    """Return a path's versions without those that were made and replaced within a gap, clear of both its ends."""
    since = microseconds(gap.since) + SHORTLY_US
    until = microseconds(gap.until) - SHORTLY_US

    def is_inside(version: Version) -> bool:
        """Decide whether both the position and the time of a version are within the gap."""
        is_between_positions = gap.after < version.after and version.before < gap.before
        return version.line == gap.line and is_between_positions and since < version.changed_us < until

    inside = [at for at, each in enumerate(history) if is_inside(each)]
    replaced = set(inside[:-1])
    # A deleted path can be restored with its last content. That of an old copy must not be taken for it.
    contents = [at for at in range(max(inside, default=-1) + 1) if history[at].kind]
    if not replaced.issuperset(contents):
        replaced.discard(contents[-1])
    return [each for at, each in enumerate(history) if at not in replaced]


def _identity(version: Version) -> tuple[object, ...]:
    """Return what identifies a version of a path in every history. `Lineage.visible` can lower its ``after``."""
    return version.run, version.before, version.changed_us, version.ctime_ns, version.kind, version.data


def _still_gives(kept: Sequence[Version], lineage: Lineage, needed: Sequence[Version]) -> bool:
    """Decide whether a history still ends with its ``needed`` versions if only the ``kept`` ones remain.

    A recovery's choice also depends on versions that it does not give. For example, it gives a file that appeared just
    after its moment only because of the deletion before it.
    """
    return not lineage.has_recovery or lineage.visible(kept)[-len(needed) :] == needed


def moment_json(moment: Moment) -> Any:
    """Convert a moment to a JSON value."""
    return json_value(asdict(moment))


def parse_moment(saved: Mapping[str, Any]) -> Moment:
    """Read a moment from the JSON value that `moment_json` has made of it."""
    return from_json(Moment, saved)
