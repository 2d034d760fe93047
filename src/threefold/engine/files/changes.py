"""The changes that the agent has noticed and not yet read. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from threefold.engine.files.source import Stat

# Commits wait for this much at a time. What is above it goes to the backlog.
WAIT_FILE_BYTES: Final = 64_000_000
WAIT_BYTES: Final = 128_000_000
WAIT_FILES: Final = 5000
UNREADABLE_MAX: Final = 10_000  # paths that are remembered; the hourly scan finds the others
_NOTICED_MAX: Final = 50_000  # beyond it, a scan needs less memory


class Stamp(NamedTuple):
    """Says when a change happened. ``after`` and ``watched`` are as in `Version`, the times by the primary's clock.

    ``at_us``: when it was noticed. ``since_us``, unless it was watched: the earliest possible time; 0 for any.
    """

    after: int
    at_us: int
    watched: bool = True
    since_us: int = 0

    @property
    def earliest_us(self) -> int:
        return self.at_us if self.watched else self.since_us

    def unwatched(self) -> Stamp:
        """The stamp for a watched change that is read later, when the file may have changed again."""
        return Stamp(self.after, self.at_us, False, self.earliest_us)


class Change(NamedTuple):
    """A path to read. ``size`` is -1 if it seems to be deleted."""

    path: bytes
    stamp: Stamp
    size: int
    ctime_ns: int = 0

    @classmethod
    def of(cls, path: bytes, stamp: Stamp, found: Stat | None) -> Change:
        return cls(path, stamp, found.size, found.ctime_ns) if found else cls(path, stamp, -1)


class Noticed:
    """Paths to read again, and trees to compare. Each keeps the stamp of its first change."""

    def __init__(self) -> None:
        self.paths: dict[bytes, Stamp] = {}
        self.trees: dict[bytes, Stamp] = {}
        self.created: set[bytes] = set()  # of ``paths``: those with no event but their creation

    def __bool__(self) -> bool:
        return bool(self.paths or self.trees)

    @property
    def has_closed(self) -> bool:
        return len(self.paths) > len(self.created)

    def stamps(self) -> Iterable[Stamp]:
        return (*self.paths.values(), *self.trees.values())

    def add(self, path: bytes, stamp: Stamp, *, created: bool = False) -> None:
        if created and path not in self.paths:
            self.created.add(path)
        else:
            self.created.discard(path)
        self.paths[path] = min(stamp, self.paths.get(path, stamp))
        self._limit()

    def add_tree(self, path: bytes, stamp: Stamp) -> None:
        self.trees[path] = min(stamp, self.trees.get(path, stamp))
        self._limit()

    def note_write(self, path: bytes) -> None:
        """A file that was written to after its creation counts when it is closed."""
        if path in self.created:
            self.created.remove(path)
            del self.paths[path]

    def outermost_trees(self) -> dict[bytes, Stamp]:
        """The trees that are not inside another one, each with the earliest stamp inside it."""
        found: dict[bytes, Stamp] = {}
        for path, stamp in sorted(self.trees.items()):
            top = next((each for each in ancestors(path) if each in found), path)
            found[top] = min(stamp, found.get(top, stamp))
        return found

    def _limit(self) -> None:
        if len(self.paths) + len(self.trees) > _NOTICED_MAX:
            self.trees = {b"": min(self.stamps())}
            self.paths, self.created = {}, set()


def ancestors(path: bytes) -> Iterable[bytes]:
    """The folders above a path, up to the root."""
    while path:
        path = path.rpartition(b"/")[0]
        yield path


def is_within(path: bytes, trees: Container[bytes]) -> bool:
    return path in trees or any(each in trees for each in ancestors(path))
