"""The changes that the agent has noticed and not yet read. Pure.

`unstored_paths` lists the paths whose current state the stores lack, so that a recovery can name them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from threefold.protect.files.sources.file_source import Stat
from threefold.storage.files.file_version import shown, sort_key
from threefold.storage.files.set_objects import Unstored

ENTRY_FILES: Final = 5000  # changes in one entry of the journal
UNREADABLE_MAX: Final = 10_000  # paths that are remembered; the hourly scan finds the others
_NOTICED_MAX: Final = 50_000  # noticed paths; for more, one scan of the whole set needs less memory

MAX_NAMED: Final = 20  # pending paths, and as many others; the limit is low because each entry has the list
SPECIAL: Final = "a socket, a pipe or a device"
WITHHELD: Final = "it has Threefold's own secrets"
HAS_KEY: Final = "it contains the secret key of store"
PARTIAL: Final = "only a part of it had reached the stores"
_WAITING: Final = "saves did not wait for it: the line was too slow, or it belongs to a first copy"
STILL_OPEN: Final = "it was still open, and can lack what was written after the last save"


class Stamp(NamedTuple):
    """Says when a change happened, as a WAL position and by the primary's clock.

    The change happened after the agent had received the WAL up to ``after``, and was noticed at ``at_us``. ``watched``
    says that the kernel reported it directly, as in `Version`. Otherwise ``since_us`` is its earliest possible time, or
    0 if any time is possible.
    """

    after: int
    at_us: int
    watched: bool = True
    since_us: int = 0

    @property
    def earliest_us(self) -> int:
        """Return the earliest time at which the change can have happened."""
        return self.at_us if self.watched else self.since_us

    def unwatched(self) -> Stamp:
        """Return the stamp for a watched change that is read later, when the file may have changed again.

        The time of the event is then only the earliest possible time of the content that is read.
        """
        return Stamp(self.after, self.at_us, False, self.earliest_us)


class PathChange(NamedTuple):
    """A path to read. ``size`` is -1 if it seems to be deleted."""

    path: bytes
    stamp: Stamp
    size: int
    ctime_ns: int = 0
    mtime_ns: int = 0  # a queue does not keep it

    @classmethod
    def of(cls, path: bytes, stamp: Stamp, found: Stat | None) -> PathChange:
        """Create the change for a path from its status, which is None if the path seems to be deleted."""
        return cls(path, stamp, found.size, found.ctime_ns, found.mtime_ns) if found else cls(path, stamp, -1)


class Noticed:
    """Paths to read again, and trees to compare. Each keeps the stamp of its first change."""

    def __init__(self) -> None:
        self.paths: dict[bytes, Stamp] = {}
        self.trees: dict[bytes, Stamp] = {}
        self.created: set[bytes] = set()  # of ``paths``: those with no event but their creation

    def __bool__(self) -> bool:
        """Return whether any path has to be read again or any tree has to be compared."""
        return bool(self.paths or self.trees)

    @property
    def has_closed(self) -> bool:
        """Return whether a path has an event beyond its mere creation, such as a close, and so is worth reading now."""
        return len(self.paths) > len(self.created)

    def stamps(self) -> Iterable[Stamp]:
        """Return the stamps of all noticed paths and trees."""
        return (*self.paths.values(), *self.trees.values())

    def add(self, path: bytes, stamp: Stamp, *, created: bool = False) -> None:
        """Note a path to read again, and keep its earliest stamp. ``created`` says that the event is its creation."""
        if created and path not in self.paths:
            self.created.add(path)
        else:
            self.created.discard(path)
        self.paths[path] = min(stamp, self.paths.get(path, stamp))
        self._limit()

    def add_tree(self, path: bytes, stamp: Stamp) -> None:
        """Note that everything at and below a path has to be compared, and keep the earliest stamp for it."""
        self.trees[path] = min(stamp, self.trees.get(path, stamp))
        self._limit()

    def note_write(self, path: bytes) -> None:
        """Forget a path that was only created and is now written to, because such a file counts when it is closed."""
        if path in self.created:
            self.created.remove(path)
            del self.paths[path]

    def outermost_trees(self) -> dict[bytes, Stamp]:
        """Return the trees that are not inside another one, each with the earliest stamp of the trees inside it."""
        found: dict[bytes, Stamp] = {}
        top = b""
        for path in sorted(self.trees, key=sort_key):
            if not (found and is_within(path, {top})):
                top = path
            found[top] = min(self.trees[path], found.get(top, self.trees[path]))
        return found

    def _limit(self) -> None:
        """Replace the noticed changes by one scan of the whole set if they exceed `_NOTICED_MAX`, to save memory."""
        if len(self.paths) + len(self.trees) > _NOTICED_MAX:
            self.trees = {b"": min(self.stamps())}
            self.paths, self.created = {}, set()


def ancestors(path: bytes) -> Iterable[bytes]:
    """Yield the folders above a path, up to the root: b"a/b/c" gives b"a/b", b"a" and b""."""
    while path:
        path = path.rpartition(b"/")[0]
        yield path


def is_within(path: bytes, trees: Collection[bytes]) -> bool:
    """Return whether a path is one of ``trees``, or is below one of them. It tries whichever are fewer."""
    if len(trees) < path.count(b"/"):
        return any(not tree or path == tree or path.startswith(tree + b"/") for tree in tuple(trees))
    return path in trees or any(each in trees for each in ancestors(path))


def unstored_paths(
    location: str,
    *,
    unreadable: Mapping[bytes, str],
    waiting: Iterable[bytes],
    partial: Iterable[bytes],
    still_open: Iterable[bytes],
    left_out: Mapping[bytes, str],
) -> tuple[Unstored, ...]:
    """List the first paths whose current state the stores lack, each with the reason, for an entry of the journal.

    The ``unreadable`` paths and those ``waiting`` in the backlog count as pending. The two mappings have the reasons.
    ``location`` is the name that the set's root gets.
    """
    pending = [*sorted(unreadable.items()), *((path, _WAITING) for path in sorted(waiting))]
    others = [(path, PARTIAL) for path in sorted(partial)]
    others += [*((path, STILL_OPEN) for path in sorted(still_open)), *sorted(left_out.items())]
    named: dict[bytes, Unstored] = {}
    for paths in (pending, others):
        for path, reason in paths[:MAX_NAMED]:
            named.setdefault(path, Unstored(shown(path) or location, reason, paths is pending))
    return tuple(named.values())
