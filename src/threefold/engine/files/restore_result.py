"""What a restore of files has done, and the sentences that report it. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from threefold.kernel.words import plural
from threefold.storage.files.choice import Why
from threefold.storage.files.version import shown, time_of

MAX_LISTED: Final = 100
_MAX_IN_NOTE: Final = 3
_MAX_PROBLEM_LINES: Final = 20
_EXTRA: Final = {
    Why.DELETED_SHORTLY_BEFORE: "deleted shortly before this moment, and included because rows may refer to them",
    Why.APPEARED_SHORTLY_AFTER: "written shortly after this moment, and included because rows may refer to them",
    Why.CHANGED_AFTER_LAST_COMMIT: "overwritten after the last commit, so rows may describe the version before",
    Why.DELETED: "deleted, and restored with their last content",
}


@dataclass(slots=True)
class Listing:
    """A number of paths. ``first``: up to `MAX_LISTED` of them, each with a reason."""

    count: int = 0
    first: list[tuple[bytes, str]] = field(default_factory=list)

    def add(self, path: bytes, reason: str = "") -> None:
        self.count += 1
        if len(self.first) < MAX_LISTED:
            self.first.append((path, reason))

    def names(self) -> str:
        """``a, b, c and 4 more``."""
        more = f" and {self.count - _MAX_IN_NOTE:,} more" if self.count > _MAX_IN_NOTE else ""
        return ", ".join(shown(path) for path, _ in self.first[:_MAX_IN_NOTE]) + more

    def facts(self) -> dict[str, Any]:
        return {"count": self.count, "first": [{"path": shown(path), "reason": why} for path, why in self.first]}


@dataclass(slots=True)
class Restored:
    """``files``, ``folders``, ``links`` and ``size`` count what was selected, including what has failed.

    ``unchanged``: files and links that were there already. ``conflicts``: paths at which something else was kept.
    ``wrong_owners``: entries whose owner the process could not set. ``unknown_owners``: names that this machine
    lacks. The paths are relative to the set; a set's only file has the name of the target.
    """

    files: int = 0
    folders: int = 0
    links: int = 0
    size: int = 0
    fetched: int = 0
    written: int = 0  # files and links
    unchanged: int = 0
    removed: int = 0
    seconds: float = 0.0
    newest_us: int = 0  # the time of the last change among the files
    failed: Listing = field(default_factory=Listing)
    conflicts: Listing = field(default_factory=Listing)
    extra: dict[Why, Listing] = field(default_factory=dict)
    wrong_owners: int = 0
    without_set_id: int = 0
    unknown_owners: list[str] = field(default_factory=list)

    @property
    def complete(self) -> bool:
        return not self.failed.count and not self.conflicts.count

    def notes(self) -> list[str]:
        """Sentences on extra files and on owners."""
        notes = [f"{plural(each.count, 'file')} {_EXTRA[why]}: {each.names()}" for why, each in self.extra.items()]
        if self.wrong_owners:
            notes.append(
                f"the owner or group of {plural(self.wrong_owners, 'entry', 'entries')} was not restored, because this "
                "user may not set it: use chown, or restore as root"
            )
        elif self.unknown_owners:
            notes.append(f"this machine has no {', no '.join(self.unknown_owners)}: the stored numbers are used")
        if self.without_set_id:
            notes.append(
                f"the setuid or setgid bit of {plural(self.without_set_id, 'entry', 'entries')} was left out, because "
                "its user or group has no name here, or this process may not set it: use chmod"
            )
        return notes

    def problems(self) -> list[str]:
        """One line for each of the first paths that were not restored."""
        listed = [*self.failed.first, *self.conflicts.first][:_MAX_PROBLEM_LINES]
        more = self.failed.count + self.conflicts.count - len(listed)
        return [f"{shown(path)}: {why}" for path, why in listed] + ([f"and {more:,} more"] if more else [])

    def facts(self) -> dict[str, Any]:
        """The JSON form."""
        return {
            "files": self.files,
            "folders": self.folders,
            "links": self.links,
            "bytes": self.size,
            "bytes_fetched": self.fetched,
            "unchanged": self.unchanged,
            "last_change": time_of(self.newest_us) if self.newest_us else None,
            "seconds": self.seconds,
            "failed": self.failed.facts(),
            "conflicts": self.conflicts.facts(),
            "extra": {why.value: each.facts() for why, each in self.extra.items()},
        }
