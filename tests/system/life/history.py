"""Models what clients wrote and were told, and judges a recovery by that."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime


@dataclass(frozen=True)
class Content:
    """The application's data: the numbers of its commits, and the text of each document in its row and in its file."""

    commits: frozenset[int] = frozenset()
    rows: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)


@dataclass(eq=False)
class Point:
    """A site's content after a change.

    ``returned``: the client was told that its commit is saved. ``promised``: it must survive the loss of the site,
    because it returned under protection, or `status` said "protected" while it was the newest point.
    """

    content: Content
    returned: bool = False
    promised: bool = False


@dataclass(eq=False)
class History:
    """The points of one server, including those before its recovery or image.

    ``strays`` are files without a row that a recovery may add, such as those from just after an earlier target.
    Those in ``optional`` may be part of the site by now: a recovery that was to bring them has not ended. Such a
    recovery also leaves ``alternatives`` open: a path, the text that the points assume, and another that it may have.
    """

    host: str
    points: list[Point]
    strays: frozenset[tuple[str, str]] = frozenset()
    optional: frozenset[str] = frozenset()
    alternatives: frozenset[tuple[str, str | None, str | None]] = frozenset()

    @property
    def content(self) -> Content:
        return self.points[-1].content

    def versions(self) -> frozenset[tuple[str, str]]:
        return self.strays.union(*(point.content.files.items() for point in self.points))

    def branch(self, host: str, length: int | None = None) -> History:
        return History(host, self.points[:length], self.versions(), self.optional, self.alternatives)


@dataclass
class Moment:
    """What a person wants back: the first ``length`` points of a history. Without a time, that is its end.

    ``protected``: `status` said so at that time. ``expired``: a prune may have deleted it.
    """

    history: History
    length: int
    time: datetime | None = None
    protected: bool = False
    expired: bool = False

    @property
    def points(self) -> list[Point]:
        return self.history.points[: self.length]

    @property
    def may_be_refused(self) -> bool:
        """A time after the log's last commit can be refused too."""
        commits = self.points[-1].content.commits
        is_inside = any(each.promised and each.content.commits > commits for each in self.history.points)
        return self.time is not None and (self.expired or not (self.protected and is_inside))


@dataclass(frozen=True)
class Recovered:
    """The outcome of a recovery.

    ``warns``: it said that changes may be missing. ``named``: the files that it listed as extra or doubtful.
    ``unfinished``: it said that files are still to come.
    """

    content: Content
    warns: bool = False
    named: frozenset[str] = frozenset()
    unfinished: bool = False


def reached(moment: Moment, found: Content) -> int:
    """Returns how many of the moment's points lead to these rows, or 0 if none has them."""
    rows = [(point.content.commits, point.content.rows) for point in moment.points]
    return max((length for length, each in enumerate(rows, 1) if each == (found.commits, found.rows)), default=0)


def faults_of(moment: Moment, recovered: Recovered) -> Iterator[str]:
    """Describes how a recovery differs from the moment without saying so. No warning excuses a promised commit."""
    found, wanted = recovered.content, moment.points[-1].content
    missing = sorted(wanted.commits - found.commits)
    length = reached(moment, found)
    if not length:
        foreign = sorted(found.commits - wanted.commits)
        yield f"the rows are of no moment of {moment.history.host}: commits {missing} are missing, {foreign} are extra"
        return
    lost = moment.points[length:]
    if any(point.promised for point in lost):
        yield f"protected commits are lost: {missing}"
    elif any(point.returned for point in lost) and not recovered.warns:
        yield f"commits are missing without a warning: {missing}"
    if wrong := sorted(_wrong_files(moment, recovered, length)):
        examples = {path: f"{found.files.get(path)} instead of {wanted.files.get(path)}" for path in wrong[:4]}
        yield f"{len(wrong)} of {len(wanted.files)} files are wrong, such as {examples}"


def allowed_files(moment: Moment, recovered: Recovered, length: int) -> list[Mapping[str, str]]:
    """Each file must be that of the last certain point, or of a later one up to the moment."""
    points = moment.points
    certain = [
        index for index in range(length) if points[index].promised or (points[index].returned and not recovered.warns)
    ]
    return [point.content.files for point in points[max(certain, default=0) :]]


def _wrong_files(moment: Moment, recovered: Recovered, length: int) -> Iterator[str]:
    allowed = allowed_files(moment, recovered, length)
    found, versions = recovered.content.files, moment.history.versions()
    for path in set(found).union(*allowed):
        text = found.get(path)
        texts = {files.get(path) for files in allowed}
        texts |= {other for name, assumed, other in moment.history.alternatives if name == path and assumed in texts}
        is_to_come = text is None and recovered.unfinished
        is_named = path in recovered.named or path in moment.history.optional or recovered.unfinished
        is_extra = None in texts and (path, text) in versions and is_named
        is_doubtful = path in recovered.named and moment.time is not None and not moment.protected
        if not (text in texts or is_to_come or is_extra or is_doubtful):
            yield path
